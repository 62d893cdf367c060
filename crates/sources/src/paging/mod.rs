//! Finds the next page of an HTTP response, for flows and for the lists of catalogs.

mod link_header;
mod signs;

use std::fmt;

use serde_json::{Value, value::RawValue};
use tenure_document::{
    flow::spec::{CountedUnit, ListedLink, NextPage, PageCounter},
    list::{at_pointer, elements, members},
    moment::Rng,
    percent,
};
pub use tenure_flow_rules::visited_pages::VisitedPages;
use url::Url;

pub use self::{
    link_header::{UnreadableLink, next_link},
    signs::{PagingField, PagingInfo, incomplete_list_error, within_origin},
};

/// Maximum number of elements of an array of links that are inspected.
const MAX_LINKS: usize = 100;
/// The previous page may not have been full, so it must be read again if the requested one has records.
const MAY_GROW: &str = "short";
/// The requested page cannot gain records, because the next one has some.
const IS_FINAL: &str = "final";

/// One complete response.
pub struct ReceivedPage<'p> {
    /// The URL of the first page.
    pub first: &'p Url,
    /// The URL that was requested. With a counter, its fragment describes the earlier pages.
    pub requested: &'p Url,
    /// The URL that has responded, after any redirects.
    pub base: &'p Url,
    /// The paging fields of the headers and the body.
    pub signs: &'p PagingInfo,
    /// The body.
    pub body: &'p RawValue,
    /// The JSON pointer to the records.
    pub items: &'p str,
    /// Whether a later poll continues where this one ends, and never returns to the earlier pages.
    pub is_resumed: bool,
}

/// What the request for a counted page knows about the earlier pages.
#[derive(Default)]
struct EarlierPages<'u> {
    /// A hash of the previous page's records.
    hash: &'u str,
    /// The largest number of records in a page.
    largest: usize,
    /// [`MAY_GROW`], [`IS_FINAL`] or nothing.
    state: &'u str,
}

impl<'u> EarlierPages<'u> {
    fn of(url: &'u Url) -> Option<EarlierPages<'u>> {
        let mut parts = url.fragment()?.split('.');
        Some(EarlierPages { hash: parts.next()?, largest: parts.next()?.parse().ok()?, state: parts.next()? })
    }

    fn fragment(&self) -> String {
        format!("{}.{}.{}", self.hash, self.largest, self.state)
    }
}

/// What follows a page.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Sequel {
    /// This page follows at once.
    Page(Url),
    /// The page is the last one.
    End {
        /// Where a later poll finds new records, unless that is the same page.
        next_poll: Option<Url>,
        /// Whether the API has returned its last page again, in place of an empty one.
        is_repeat: bool,
    },
}

/// The reason why the next page is unknown. The text continues a sentence that starts with the page's URL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PagingError {
    /// The `Link` header cannot be parsed.
    InvalidHeader,
    /// The value at this pointer is not a URL.
    NoUrl(String),
    /// The value of this query parameter is not a number.
    NoNumber(String),
    /// The second page equals the first, although this query parameter has changed.
    IgnoredParameter(String),
}

impl Sequel {
    const END: Sequel = Sequel::End { next_poll: None, is_repeat: false };
}

impl<'p> ReceivedPage<'p> {
    /// Returns the value that holds the records, and their number. Returns `None` if the page has no such value.
    pub fn records(&self) -> Option<(&'p RawValue, usize)> {
        let all = at_pointer(self.body, self.items)?;
        let count = elements(all.get(), usize::MAX).map(|all| all.len()).or_else(|| Some(members(all)?.len()));
        Some((all, count.or((all.get() == "null").then_some(0))?))
    }

    /// Applies the setting `next`.
    ///
    /// # Errors
    /// Fails if the page does not fit the setting.
    pub fn sequel(&self, next: &NextPage) -> Result<Sequel, PagingError> {
        let link = match next {
            NextPage::Link(_) if next.is_header() => {
                self.signs.header_link.clone().transpose().map_err(|_| PagingError::InvalidHeader)?
            }
            NextPage::Link(pointer) => self.link_at(self.body, pointer)?,
            NextPage::Listed(listed) => self.listed_link(listed)?,
            NextPage::Counted(counter) => return self.count(counter),
        };
        Ok(link.map_or(Sequel::END, |mut link| {
            link.set_fragment(None);
            Sequel::Page(link)
        }))
    }

    /// Returns the URL at `pointer` within `value`, if there is one.
    ///
    /// # Errors
    /// Fails if something else is there.
    pub fn link_at(&self, value: &RawValue, pointer: &str) -> Result<Option<Url>, PagingError> {
        let link = match at_pointer(value, pointer).and_then(|raw| serde_json::from_str(raw.get()).ok()) {
            None | Some(Value::Null | Value::Bool(false)) => return Ok(None),
            Some(Value::String(text)) if text.is_empty() => return Ok(None),
            // A cursor would be a valid relative URL too.
            Some(Value::String(text)) if signs::is_url(&text) => self.base.join(&text).ok(),
            Some(_) => None,
        };
        link.map(Some).ok_or_else(|| PagingError::NoUrl(pointer.to_owned()))
    }

    fn listed_link(&self, ListedLink { array, conditions, at }: &ListedLink) -> Result<Option<Url>, PagingError> {
        let links = at_pointer(self.body, array).and_then(|links| elements(links.get(), MAX_LINKS));
        let is_next = |link: &&RawValue| {
            let found = |pointer| at_pointer(link, pointer).filter(|it| it.get() != "null").and_then(signs::scalar);
            conditions.iter().all(|(pointer, values)| values.include(found(pointer).as_deref()))
        };
        let Some(link) = links.into_iter().flatten().find(is_next) else { return Ok(None) };
        self.link_at(link, at)?.map(Some).ok_or_else(|| PagingError::NoUrl(at.clone()))
    }

    fn count(&self, PageCounter { parameter, counts }: &PageCounter) -> Result<Sequel, PagingError> {
        let Some((records, count)) = self.records() else { return Ok(Sequel::END) };
        let is_offset = *counts == CountedUnit::Records;
        let value = |url: &Url| match url.query_pairs().find(|(name, _)| name == parameter) {
            Some((_, value)) => value.parse().map_err(|_| PagingError::NoNumber(parameter.clone())),
            None => Ok(u64::from(!is_offset)),
        };
        let (start, current, step) = (value(self.first)?, value(self.requested)?, if is_offset { count } else { 1 });
        let hash = format!("{:016x}", Rng::from_seed(1).fork(records.get()).next_u64());
        let earlier = EarlierPages::of(self.requested).unwrap_or_default();
        let is_repeat = earlier.hash == hash;
        if is_repeat && current.saturating_sub(step as u64) <= start {
            return Err(PagingError::IgnoredParameter(parameter.clone()));
        }
        if count == 0 || is_repeat {
            // The page before this one may not be full yet.
            let back = (!is_offset && current > start).then(|| self.with_value(parameter, current - 1, None));
            return Ok(Sequel::End { next_poll: back, is_repeat });
        }
        let largest = earlier.largest.max(count);
        if earlier.state == MAY_GROW {
            let known = EarlierPages { hash: "", largest, state: IS_FINAL };
            return Ok(Sequel::Page(self.with_value(parameter, current.saturating_sub(1), Some(&known.fragment()))));
        }
        let is_full = earlier.state == IS_FINAL || earlier.largest == count || self.signs.announces_more();
        let state = if self.is_resumed && !is_offset && !is_full { MAY_GROW } else { "" };
        let known = EarlierPages { hash: &hash, largest, state };
        let next = self.with_value(parameter, current.saturating_add(step as u64), Some(&known.fragment()));
        // Many APIs respond with an error to a request for the page after their last one.
        Ok(match self.signs.marks_last((!is_offset).then_some(current)) {
            true => Sequel::End { next_poll: is_offset.then_some(next), is_repeat: false },
            false => Sequel::Page(next),
        })
    }

    /// Returns the requested URL with another value of one parameter. The other parameters keep their spelling.
    fn with_value(&self, parameter: &str, value: u64, fragment: Option<&str>) -> Url {
        let is_other = |pair: &&str| url::form_urlencoded::parse(pair.as_bytes()).any(|(name, _)| name != parameter);
        let own = format!("{}={value}", percent::component(parameter));
        let others = self.requested.query().into_iter().flat_map(|query| query.split('&')).filter(is_other);
        let mut url = self.requested.clone();
        url.set_query(Some(&Vec::from_iter(others.chain([&*own])).join("&")));
        url.set_fragment(fragment);
        url
    }
}

impl fmt::Display for PagingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PagingError::InvalidHeader => f.write_str("responded with a Link header that is invalid"),
            PagingError::NoUrl(pointer) => {
                write!(f, "has no URL at {pointer}; for a cursor, use `has_more` instead of `next`")
            }
            PagingError::NoNumber(parameter) => write!(f, "has a parameter {parameter} that is not a number"),
            PagingError::IgnoredParameter(parameter) => write!(
                f,
                "responded with the first page again; check that the API has the query parameter {parameter}, and \
                 that its count does not start at 0"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sequel(next: &Value, [first, requested]: [&str; 2], body: &Value) -> Result<Sequel, PagingError> {
        let [first, requested] = [first, requested].map(|target| Url::parse("http://h").unwrap().join(target).unwrap());
        let (body, mut signs) = (serde_json::value::to_raw_value(body).unwrap(), PagingInfo::default());
        signs.read_body(&body, "/rows");
        let page = ReceivedPage {
            first: &first,
            requested: &requested,
            base: &requested,
            signs: &signs,
            body: &body,
            items: "/rows",
            is_resumed: true,
        };
        page.sequel(&serde_json::from_value(next.clone()).unwrap())
    }

    fn query(sequel: Result<Sequel, PagingError>) -> String {
        match sequel.unwrap() {
            Sequel::Page(url) => format!("page {}", url.query().unwrap()),
            Sequel::End { next_poll, .. } => format!("poll {}", next_poll.as_ref().and_then(Url::query).unwrap_or("-")),
        }
    }

    #[test]
    fn a_counter_advances_until_a_page_is_empty_or_marked_as_the_last() {
        for (counts, urls, body, expected) in [
            ("records", ["/?q=a%20b", "/?q=a%20b"], json!({ "rows": [1, 2] }), "page q=a%20b&n=2"),
            ("records", ["/", "/?n=2&q"], json!({ "rows": [3], "has_more": false }), "poll q&n=3"),
            ("records", ["/", "/?n=3"], json!({ "rows": [] }), "poll -"),
            ("pages", ["/", "/"], json!({ "rows": [1], "total_pages": 2 }), "page n=2"),
            ("pages", ["/?n=0", "/?n=0"], json!({ "rows": [1] }), "page n=1"),
            ("pages", ["/", "/?n=2"], json!({ "rows": [2], "total_pages": 2 }), "poll -"),
            ("pages", ["/", "/?n=2"], json!({ "rows": [2], "next": null }), "poll -"),
            ("pages", ["/", "/?n=3"], json!({ "rows": [] }), "poll n=2"),
            ("pages", ["/", "/"], json!({ "rows": [] }), "poll -"),
        ] {
            assert_eq!(query(sequel(&json!({ "parameter": "n", "counts": counts }), urls, &body)), expected, "{body}");
        }
    }

    #[test]
    fn a_numbered_page_that_may_have_grown_is_read_again_once_the_next_one_has_records() {
        let (next, mut url, mut read) =
            (json!({ "parameter": "n", "counts": "pages" }), "/?n=1".to_owned(), Vec::new());
        loop {
            let number = usize::from(url.split_once("n=").unwrap().1.as_bytes()[0] - b'0');
            // Two records are added after the first request for the third page.
            let total = if read.contains(&3) { 31 } else { 29 };
            read.push(number);
            let rows = Vec::from_iter((0..total).skip(10 * (number - 1)).take(10));
            let Ok(Sequel::Page(later)) = sequel(&next, ["/", &url], &json!({ "rows": rows })) else { break };
            url = later.into();
        }
        assert_eq!(read, [1, 2, 1, 2, 3, 4, 3, 4, 5]);
    }

    #[test]
    fn a_repeated_page_is_the_end_unless_the_parameter_has_never_had_an_effect() {
        let (next, body) = (json!({ "parameter": "n", "counts": "pages" }), json!({ "rows": [1] }));
        let repeated = |requested| {
            let Ok(Sequel::Page(url)) = sequel(&next, ["/", requested], &body) else { panic!("no next page") };
            sequel(&next, ["/", url.as_str()], &body)
        };
        assert_eq!(repeated("/"), Err(PagingError::IgnoredParameter("n".to_owned())));
        assert!(matches!(repeated("/?n=2"), Ok(Sequel::End { is_repeat: true, .. })));
    }

    #[test]
    fn a_listed_link_is_selected_by_its_relation() {
        let next = json!({ "in": "/link", "where": { "/relation": "next" }, "at": "/url" });
        let after = |relation| {
            let links = json!([{ "relation": "self", "url": "/?p=2" }, { "relation": relation, "url": "/?p=3" }]);
            query(sequel(&next, ["/", "/"], &json!({ "link": links })))
        };
        assert_eq!([after("next"), after("previous")], ["page p=3", "poll -"]);
    }
}
