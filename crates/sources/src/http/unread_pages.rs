//! Warns about a next page that the flow does not request.

use hyper::{HeaderMap, Uri, header::LINK};
use serde_json::value::RawValue;
use tenure_document::{
    flow::{
        guarantees::sends_position,
        reason::Code,
        spec::{Document, HttpSource, Text},
    },
    list::{at_pointer, elements},
};
use url::Url;

use crate::paging::{PagingInfo, UnreadableLink, next_link};

/// Maximum number of characters that a reason quotes from a link.
const MAX_QUOTED_CHARS: usize = 300;
/// A value in a link's query is shown only if it is a number with at most this many digits, such as a page number.
const MAX_SHOWN_DIGITS: usize = 3;

/// The advice that follows the setting which would read all pages.
const OTHER_SETTINGS: &str = "and `rescan: true` unless the oldest records come first; or set `ignore_next_link: true` \
    to read only this page";

/// True if the flow reads only the page at its URL, and has not declared that.
fn needs_check(document: &Document, http: &HttpSource) -> bool {
    // Without `has_more`, a finite flow ends after one response, even if it sends its position.
    let continues = !document.source.finite && document.codec.position().is_some() && sends_position(document);
    // A time that is rounded or moved back can select the same full page for ever.
    let continues = continues && !document.sends_position_as_time();
    !(http.ignore_next_link || http.has_pages() || continues)
}

/// Returns the detail of a reason if the response to `uri` has a `Link` to a page that the flow will not request.
pub(super) fn unfollowed(document: &Document, http: &HttpSource, uri: &Uri, headers: &HeaderMap) -> Option<String> {
    if !needs_check(document, http) || !headers.contains_key(LINK) {
        return None;
    }
    let base = Url::parse(&uri.to_string()).ok()?;
    let link = quoted(next_link(headers, &base)?);
    // A link usually repeats the path, in spellings that redaction would not recognise.
    let may_quote = !matches!(http.path, Some(Text::Secret(_)));
    let link = if may_quote { link } else { String::new() };
    Some(format!(
        "the response has a next page that is not read, because the flow does not follow the header `Link: {link}\
         rel=\"next\"`; set `next: link` to read all pages, {OTHER_SETTINGS}"
    ))
}

/// Looks for the other signs of further pages, once a response is complete.
pub(super) struct BodyCheck {
    signs: PagingInfo,
    items: String,
    /// The kind of the warning. A finite flow may be meant to read only the first records, so it still completes.
    pub(super) code: Code,
}

impl BodyCheck {
    /// Returns `None` if the flow does not read an array of records in JSON, or cannot miss a page.
    pub(super) fn of(document: &Document, http: &HttpSource, uri: &Uri, headers: &HeaderMap) -> Option<Box<BodyCheck>> {
        let items = document.codec.each()?.steps().next().filter(|_| needs_check(document, http))?.pointer.to_owned();
        let signs = PagingInfo::of_headers(headers, &Url::parse(&uri.to_string()).ok()?);
        let code = if document.source.finite { Code::NextPageLikely } else { Code::NextPageUnread };
        Some(Box::new(BodyCheck { signs, items, code }))
    }

    /// Returns the detail of a reason if the response with this body is only one page of several.
    pub(super) fn finish(mut self, body: &[u8]) -> Option<String> {
        let root: &RawValue = serde_json::from_slice(body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body)).ok()?;
        let rows = elements(at_pointer(root, &self.items)?.get(), usize::MAX)?.len();
        self.signs.read_body(root, &self.items);
        let place = self.signs.unread_page(rows)?;
        let setting = match self.signs.link_setting().and_then(|next| serde_json::to_string(next).ok()) {
            Some(next) => format!("`next: {next}`"),
            None => "`next` or `has_more`".to_owned(),
        };
        Some(format!(
            "the response has a next page that is not read, as {place} shows; set {setting} to read all pages, \
             {OTHER_SETTINGS}"
        ))
    }
}

/// Returns the text to show before a link's relation.
fn quoted(link: Result<Url, UnreadableLink>) -> String {
    link.map(|link| format!("<{}>; ", shown(&link))).unwrap_or_default()
}

/// Returns a link without its credentials, and without the values that may be tokens.
fn shown(link: &Url) -> String {
    let is_shown = |value: &str| value.len() <= MAX_SHOWN_DIGITS && value.bytes().all(|byte| byte.is_ascii_digit());
    let mut text = link.origin().ascii_serialization();
    text.push_str(link.path().split(';').next().unwrap_or_default());
    for (at, pair) in link.query().into_iter().flat_map(|query| query.split('&')).enumerate() {
        text.push(if at == 0 { '?' } else { '&' });
        // A token without a name may end with the padding of Base64.
        match pair.trim_end_matches('=').split_once('=') {
            Some((name, value)) => text.extend([name, "=", if is_shown(value) { value } else { "..." }]),
            None => text.push_str("..."),
        }
    }
    text.chars().take(MAX_QUOTED_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_are_removed_from_the_reported_next_page_link() {
        let base = Url::parse("https://me:secret@h/v1/items?key=secret").unwrap();
        for (header, expected) in [
            (r#"<?page=2&key=secret&c2VjcmV0>; rel="next""#, Some("<https://h/v1/items?page=2&key=...&...>; ")),
            ("</a>; rel=prev, <http://u:secret@o:81/b;sid=secret#secret>; REL=Next", Some("<http://o:81/b>; ")),
            (r#"</b?c2VjcmV0cw==>; rel="last next""#, Some("<https://h/b?...>; ")),
            (r#"/b?key=secret; rel="next""#, Some("")),
            (r#"</next>; rel="prev"; title="next""#, None),
            ("</_next/a.js>; rel=preload; crossorigin", None),
        ] {
            let headers = HeaderMap::from_iter([(LINK, HeaderValue::from_static(header))]);
            assert_eq!(next_link(&headers, &base).map(quoted).as_deref(), expected, "{header}");
        }
    }

    #[test]
    fn an_unfollowed_next_page_link_is_reported_unless_it_is_explicitly_ignored() {
        let headers: HeaderMap = [(LINK, HeaderValue::from_static("</2>; rel=next"))].into_iter().collect();
        for (source, expected) in [
            (json!({ "http": { "url": "http://h/", "every": "1s" } }), true),
            (json!({ "http": { "url": "http://h/{position}", "every": "1s" } }), false),
            (json!({ "http": { "url": "http://h/", "every": "1s", "ignore_next_link": true } }), false),
            (json!({ "http": { "url": "http://h/{position}" }, "finite": true }), true),
            (json!({ "http": { "url": "http://h/{position}", "has_more": { "at": "/id" } }, "finite": true }), false),
        ] {
            let flow = json!({ "id": "a", "source": source, "codec": { "ndjson": { "position": "/id" } },
                               "sink": { "stdout": {} } });
            let document: Document = serde_json::from_value(flow).unwrap();
            let http = document.source.get::<HttpSource>().unwrap();
            let detail = unfollowed(&document, http, &Uri::from_static("http://h/"), &headers);
            assert_eq!(detail.is_some(), expected, "{source}");
        }
    }
}
