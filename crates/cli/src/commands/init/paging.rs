//! Finds out how a polled API is paged. A parameter's name is only used if a request with it returns other records.

use std::time::Duration;

use reqwest::header::{HeaderMap, HeaderName};
use serde_json::value::RawValue;
use tenure_document::{
    flow::spec::{CountedUnit, NextPage, PageCounter, Span},
    list::{at_pointer, elements},
    percent,
};
use tenure_sources::paging::{PagingField, PagingInfo};
use url::Url;

use super::{
    origin::Origin,
    sample::Sample,
    shape::{MAX_RECORDS, Shape},
};

/// Timeout for each request of a second page.
const PAGE_TIMEOUT: Span = Span(Duration::from_secs(5));
/// Maximum number of parameters that are tried.
const MAX_GUESSES: usize = 6;
/// The usual name of the parameter for a page number.
pub(super) const PAGE: &str = "page";

/// How the document reads further pages.
pub(super) enum Paging {
    /// With `next`, and possibly `next_poll`.
    Next(NextPage, Option<String>),
    /// With a page number, which starts at `first`.
    Numbered { first: usize },
    /// With the position in this query parameter.
    Cursor { parameter: String, position: String, has_more: String, is_flag: bool },
    /// The response shows further pages at this place, but no request has reached them.
    Unknown(String),
}

/// Returns `None` if the response seems to be complete.
pub(super) async fn detect(origin: &Origin, sample: &Sample, shape: &Shape<'_>) -> Option<Paging> {
    let ([message], each) = (&sample.messages[..], shape.each.as_deref()?) else { return None };
    let body = serde_json::from_str::<&RawValue>(message).ok().filter(|_| sample.is_polled)?;
    let url = Url::parse(&origin.address).or_else(|_| Url::parse("http://upstream/")).ok()?;
    let header = |line: &str| {
        line.split_once(':')
            .and_then(|(name, value)| name.parse::<HeaderName>().ok().zip(value.trim().as_bytes().try_into().ok()))
    };
    let mut info = PagingInfo::of_headers(&HeaderMap::from_iter(sample.head.lines().filter_map(header)), &url);
    info.read_body(body, each);
    let sign = info.unread_page(shape.records).map(str::to_owned);
    if origin.has_position_placeholder() || sample.converter.is_some() {
        return sign.map(Paging::Unknown);
    }
    let delta = info.pointer_to(PagingField::NextPoll).map(str::to_owned);
    // A query for changes has its delta link only in the last page.
    let odata = NextPage::Link("/@odata.nextLink".into());
    match (info.link_setting(), delta) {
        (Some(next), None) if *next == odata && url.path().contains("delta") => {
            return Some(Paging::Next(odata, Some("/@odata.deltaLink".to_owned())));
        }
        (Some(next), delta) => return Some(Paging::Next(next.clone(), delta)),
        (None, Some(delta)) => return Some(Paging::Next(odata, Some(delta))),
        (None, None) => (),
    }
    let own = first_record(sample, each);
    for (parameter, value, paging) in guesses(&info, body, shape, (&url, sign.is_some())).into_iter().take(MAX_GUESSES)
    {
        let address = with_parameter(&origin.address, &parameter, &percent::component(&value));
        let second = Sample::take(&Origin { address, ..origin.clone() }, None, PAGE_TIMEOUT).await;
        if second.ok().and_then(|second| first_record(&second, each)).is_some_and(|first| Some(first) != own) {
            return Some(paging);
        }
    }
    sign.map(Paging::Unknown)
}

/// Returns the names and values of the query parameters that may select the second page.
fn guesses(
    info: &PagingInfo,
    body: &RawValue,
    shape: &Shape<'_>,
    (url, has_sign): (&Url, bool),
) -> Vec<(String, String, Paging)> {
    let flag = info.pointer_to(PagingField::HasMore);
    let text = |json: &str| serde_json::from_str(json).unwrap_or_else(|_| json.to_owned());
    let last_name = |pointer: &str| pointer.rsplit('/').next().unwrap_or_default().to_owned();
    let cursor = |parameter: String, value: String, position: String, tested: &str| {
        let has_more = flag.unwrap_or(tested).to_owned();
        (parameter.clone(), value, Paging::Cursor { parameter, position, has_more, is_flag: flag.is_some() })
    };
    if let Some((at, token)) = info.pointer_to(PagingField::Token).and_then(|at| Some((at, at_pointer(body, at)?))) {
        let name = last_name(at);
        let rest =
            name.strip_prefix("next").map(|rest| rest.trim_start_matches(['_', '-'])).filter(|rest| !rest.is_empty());
        let plain =
            rest.and_then(|rest| rest.split_at_checked(1)).map(|(first, rest)| first.to_ascii_lowercase() + rest);
        let usual = ["start_cursor", "pagination_token", "after", "page"].map(str::to_owned);
        let names = plain.into_iter().chain([name]).chain(usual);
        return names.map(|name| cursor(name, text(token.get()), format!("^{at}"), at)).collect();
    }
    let given = |name: &str| url.query_pairs().find(|(key, _)| key == name).and_then(|(_, value)| value.parse().ok());
    let offset = |name: &str| {
        let next = NextPage::Counted(PageCounter { parameter: name.to_owned(), counts: CountedUnit::Records });
        (name.to_owned(), (given(name).unwrap_or(0) + shape.records).to_string(), Paging::Next(next, None))
    };
    let numbered = |first: usize| (PAGE.to_owned(), (first + 1).to_string(), Paging::Numbered { first });
    let mut pages = Some(given(PAGE).map_or(0..=1, |first| first..=first).map(numbered));
    let mut guesses = Vec::from_iter(info.pointer_to(PagingField::Offset).map(|at| offset(&last_name(at))));
    guesses.extend(pages.take_if(|_| info.pointer_to(PagingField::PageNumber).is_some()).into_iter().flatten());
    let last_id = shape.fields.iter().find(|field| field.pointer == "/id").and_then(|field| field.values.last());
    if let Some((flag, id)) = flag.zip(last_id) {
        guesses
            .extend(["starting_after", "after"].map(|name| cursor(name.to_owned(), text(id), "/id".to_owned(), flag)));
    }
    guesses.extend([offset("offset")].into_iter().chain(pages.into_iter().flatten()).chain([offset("skip")]));
    guesses.retain(|_| has_sign);
    guesses
}

/// Returns the first record of a page, without the values that could change between two requests.
fn first_record(sample: &Sample, each: &str) -> Option<String> {
    let list = at_pointer(serde_json::from_str::<&RawValue>(sample.messages.first()?).ok()?, each)?;
    let first = *elements(list.get(), MAX_RECORDS)?.first()?;
    Some(at_pointer(first, "/id").unwrap_or(first).get().to_owned())
}

/// Returns a URL's template with the query parameter `name` set to `value`.
pub(super) fn with_parameter(address: &str, name: &str, value: &str) -> String {
    let (address, separator) = without_parameter(address, name);
    format!("{address}{separator}{name}={value}")
}

/// Returns a URL's template without the query parameter `name`, and the character that would precede another one.
pub(super) fn without_parameter(address: &str, name: &str) -> (String, char) {
    let (path, query) = address.split_once('?').unwrap_or((address, ""));
    let pairs =
        Vec::from_iter(query.split('&').filter(|pair| !pair.is_empty() && pair.split('=').next() != Some(name)));
    if pairs.is_empty() { (path.to_owned(), '?') } else { (format!("{path}?{}", pairs.join("&")), '&') }
}
