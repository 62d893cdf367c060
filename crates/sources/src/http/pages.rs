//! Converts between the link to a next page and the flow's position, for a source with `next`.
//!
//! The position is the link's path and query. Every API user can read it, so the secrets that a link repeats are
//! replaced by their placeholders. A page is then also requested with the current access token.

use hyper::{HeaderMap, StatusCode, Uri};
use serde_json::{json, value::RawValue};
use tenure_codec::decoder::MAX_POSITION_BYTES;
use tenure_connector::source::{End, SourceSecrets};
use tenure_document::{
    flow::{
        Reason,
        reason::Code,
        spec::{HttpSource, NextPage, fill},
    },
    percent,
};
use url::Url;

use crate::{
    paging::{PagingField, PagingInfo, ReceivedPage, Sequel},
    placeholders::PlaceholderValues,
    request,
};

const SEPARATORS: [char; 4] = ['/', '?', '&', '='];
/// A shorter secret could occur in a link by chance.
const MIN_SECRET_BYTES: usize = 8;
/// A shorter segment in the path of a secret URL is assumed to be a name rather than a key.
const MIN_SECRET_SEGMENT_BYTES: usize = 20;

/// Returns the URL of the page at the flow's position. `first` is the URL of the first page.
pub(super) fn page_uri(first: &Uri, names: &PlaceholderValues) -> Result<Uri, Reason> {
    if names.position.is_empty() {
        return Ok(first.clone());
    }
    let target = fill(&names.position, |name| names.value(name).map(|value| percent::component(&value)));
    let (scheme, server) = (first.scheme_str().unwrap_or_default(), first.authority().map_or("", |it| it.as_str()));
    let uri = target.starts_with('/').then(|| request::encoded(&format!("{scheme}://{server}{target}")).parse().ok());
    uri.flatten().ok_or_else(|| {
        let detail = "the position is not the path of a page; correct it with `tenure flow seek`";
        Reason::new(Code::SourceFailed, detail)
    })
}

/// True if the flow must return to an earlier page once the requested one is empty.
fn ends_with_empty_page(http: &HttpSource, names: &PlaceholderValues) -> bool {
    (http.rescan || is_counted(http)) && http.every.is_some() && !names.position.is_empty()
}

fn is_counted(http: &HttpSource) -> bool {
    matches!(http.next.as_deref(), Some(NextPage::Counted(_)))
}

/// True if a response with this status stands for the empty page after the last one.
pub(super) fn is_absent(status: StatusCode, http: &HttpSource, names: &PlaceholderValues) -> bool {
    // Only a page that follows another one has a fragment. If that other page disappears too, the request fails.
    let follows_page = is_counted(http) && names.position.contains('#');
    ends_with_empty_page(http, names)
        && (status == StatusCode::NO_CONTENT || status == StatusCode::NOT_FOUND && follows_page)
}

/// Returns a page with an empty array at the JSON pointer `items`.
pub(super) fn empty_page(items: &str) -> Vec<u8> {
    let names = items.rsplit('/').take(items.matches('/').count());
    names.fold(json!([]), |inner, name| json!({ name.replace("~1", "/").replace("~0", "~"): inner })).to_string().into()
}

/// A response whose sequel is known once its body is complete. Errors continue a sentence that starts with the URL.
pub(super) struct LinkedPage {
    next: NextPage,
    next_poll: Option<Box<str>>,
    rescans: bool,
    is_polled: bool,
    ends_with_empty_page: bool,
    /// Whether the status has said that the page is empty, whatever its body is.
    pub(super) is_absent: bool,
    items: String,
    position: String,
    /// See [`ReceivedPage`].
    first: Url,
    requested: Url,
    base: Url,
    signs: PagingInfo,
    secrets: SourceSecrets,
    /// The name and the value of each secret that has a placeholder.
    placeholders: Vec<(String, String)>,
}

/// What a page means for the flow.
pub(super) struct PageEnd {
    /// The position to store with the page, and the kind of chunk that announces it.
    pub(super) position: Option<(String, End)>,
    /// The detail of the warning about a link that the flow does not follow.
    pub(super) warning: Option<String>,
}

impl LinkedPage {
    /// `uris` has the URL of the first page, the requested one, and the one that has responded.
    pub(super) fn new(
        (http, next): (&HttpSource, &NextPage),
        items: &str,
        headers: &HeaderMap,
        uris: [&Uri; 3],
        names: &PlaceholderValues,
        secrets: &SourceSecrets,
    ) -> Result<Box<LinkedPage>, String> {
        let [Ok(first), Ok(mut requested), Ok(base)] = uris.map(|uri| Url::parse(&uri.to_string())) else {
            return Err("is not a URL against which a link can be resolved".to_owned());
        };
        requested.set_fragment(names.position.split_once('#').map(|(_, fragment)| fragment));
        let with_placeholder = secrets.values().filter(|(name, value)| names.value(name).as_deref() == Some(value));
        Ok(Box::new(LinkedPage {
            next: next.clone(),
            next_poll: http.next_poll.clone(),
            rescans: http.rescan,
            is_polled: http.every.is_some(),
            ends_with_empty_page: ends_with_empty_page(http, names),
            is_absent: false,
            items: items.to_owned(),
            position: names.position.clone(),
            signs: PagingInfo::of_headers(headers, &base),
            first,
            requested,
            base,
            secrets: secrets.clone(),
            placeholders: with_placeholder.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        }))
    }

    /// Reads the complete body, and prepares it for the codec.
    pub(super) fn finish(&mut self, body: &mut Vec<u8>) -> Result<PageEnd, String> {
        if std::mem::take(&mut self.is_absent) {
            *body = empty_page(&self.items);
        }
        let text = String::from_utf8_lossy(body);
        let root: &RawValue = serde_json::from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|error| format!("responded with a page that is not one JSON value: {error}"))?;
        self.signs.read_body(root, &self.items);
        // Some APIs omit an empty array. The flow would then never leave the page after the last one.
        let is_empty = !text.contains('[') && (self.signs.describes_page() || root.get() == "{}");
        if is_empty && self.ends_with_empty_page && !self.signs.announces_more() {
            *body = empty_page(&self.items);
            return self.finish(body);
        }
        let LinkedPage { first, requested, base, signs, items, .. } = &*self;
        let is_resumed = self.is_polled && !self.rescans;
        let page = ReceivedPage { first, requested, base, signs, body: root, items, is_resumed };
        let mut is_polled_link = false;
        let (next_poll, is_repeat) = match page.sequel(&self.next).map_err(|error| error.to_string())? {
            Sequel::Page(link) => {
                let position = self.position_of(&link)?;
                // Some APIs link their last page to itself, so that it can be polled.
                is_polled_link = position == self.position
                    && (self.signs.is_flagged_last || page.records().is_none_or(|(_, count)| count == 0));
                if !is_polled_link {
                    join_lines_if_invalid(body);
                    return Ok(PageEnd { position: Some((position, End::Position)), warning: None });
                }
                (None, false)
            }
            Sequel::End { next_poll, is_repeat } => (next_poll.filter(|_| !self.rescans), is_repeat),
        };
        let given = self.next_poll.as_ref().map_or(Ok(None), |pointer| page.link_at(root, pointer));
        let next_poll = given.map_err(|error| error.to_string())?.or(next_poll);
        let warning = self.warning(&page, next_poll.is_some()).filter(|_| !is_polled_link);
        if let Some((records, _)) = page.records().filter(|_| is_repeat) {
            *body = text.replacen(records.get(), "[]", 1).into_bytes();
        }
        join_lines_if_invalid(body);
        let position = next_poll.map(|link| self.position_of(&link)).transpose()?;
        Ok(PageEnd { position: position.map(|position| (position, End::PollStart)), warning })
    }

    /// Describes a link in the last page that the settings do not find.
    fn warning(&self, page: &ReceivedPage<'_>, has_next_poll: bool) -> Option<String> {
        if let Some(place) = self.signs.link_place().filter(|_| page.records().is_some_and(|(_, count)| count > 0)) {
            return Some(format!(
                "the last page that `next` finds is not the API's last, because {place} links to another"
            ));
        }
        let pointer = self.signs.pointer_to(PagingField::NextPoll);
        let pointer = pointer.filter(|_| self.is_polled && !has_next_poll && !self.rescans)?;
        Some(format!("later changes are not read, because the API links to them elsewhere; set `next_poll: {pointer}`"))
    }

    fn position_of(&self, link: &Url) -> Result<String, String> {
        // A server behind a proxy that terminates TLS often writes `http` in its links.
        let is_same_server = link.host() == self.requested.host() && link.port() == self.requested.port();
        if !(is_same_server && matches!(link.scheme(), "http" | "https")) {
            let origin = link.origin().ascii_serialization();
            return Err(format!("links to a next page on another server, {origin}; use that server in `url`"));
        }
        let target = [link.path(), if link.query().is_some() { "?" } else { "" }, link.query().unwrap_or_default()];
        let mut position: String = request::encoded(&target.concat())
            .split_inclusive(SEPARATORS)
            .map(|piece| self.with_placeholder(piece))
            .collect();
        if let (NextPage::Counted(_), Some(hash)) = (&self.next, link.fragment()) {
            position.extend(["#", hash]);
        }
        if position.len() > MAX_POSITION_BYTES {
            Err(format!("links to a next page with a URL of more than {MAX_POSITION_BYTES} bytes"))
        } else if self.has_secret(&position) {
            Err("links to a next page with a part of a secret, which cannot be stored as the position; write the URL \
                 as plain text, and give each credential in it a parameter of its own"
                .to_owned())
        } else {
            Ok(position)
        }
    }

    /// True if a position contains a credential. Redaction would also match a cursor that merely starts like a token.
    fn has_secret(&self, position: &str) -> bool {
        let decoded = percent_encoding::percent_decode_str(position).decode_utf8_lossy();
        let is_in_position =
            |part: &str, min_bytes| part.len() >= min_bytes && (decoded.contains(part) || position.contains(part));
        self.secrets.values().any(|(_, value)| match Url::parse(value).ok().filter(Url::has_host) {
            Some(url) => {
                url.query_pairs().any(|(_, value)| is_in_position(&value, MIN_SECRET_BYTES))
                    || url.path().split('/').any(|segment| is_in_position(segment, MIN_SECRET_SEGMENT_BYTES))
            }
            None => value.split(' ').any(|word| is_in_position(word, MIN_SECRET_BYTES)),
        })
    }

    /// Replaces a path segment or a query value that is a secret. `piece` includes the separator that follows it.
    fn with_placeholder(&self, piece: &str) -> String {
        let (text, separator) = piece.split_at(piece.trim_end_matches(SEPARATORS).len());
        let decoded = percent_encoding::percent_decode_str(text).decode_utf8_lossy();
        match self.placeholders.iter().find(|(_, value)| !text.is_empty() && *value == decoded) {
            Some((name, _)) => format!("{{{name}}}{separator}"),
            None => piece.to_owned(),
        }
    }
}

/// The codec would split a page that it cannot decode into lines, and one of those could take the link.
fn join_lines_if_invalid(body: &mut [u8]) {
    if std::str::from_utf8(body).is_err() {
        body.iter_mut().filter(|byte| matches!(byte, b'\n' | b'\r')).for_each(|byte| *byte = b' ');
    }
}
