//! Builds the URL that the gateway fetches from an asset's URL and a consumer's path and query.
//!
//! The consumer's spelling is kept, because servers give escapes such as `%2F` their own meaning. They also differ in
//! how they resolve a path, so a path is refused if any known reading of it leads upwards.

use axum::http::{HeaderValue, Uri};
use percent_encoding::percent_decode;

/// Maximum number of times that a path may have been percent-encoded. Each proxy behind the gateway may decode it once.
const MAX_ENCODINGS: usize = 4;
/// The characters that Unicode normalisation, or the conversion to a Windows code page, turns into slashes.
const SLASHES: [char; 7] = ['/', '\\', '\u{ff0f}', '\u{ff3c}', '\u{fe68}', '\u{2215}', '\u{2216}'];

/// The URL of an asset.
#[derive(Debug)]
pub(super) struct BaseUrl {
    uri: Uri,
    /// The scheme, the server and the path, without a slash at the end.
    directory: String,
}

/// The reason why a consumer's URL is refused.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum TargetError {
    #[error("the path must not have a `..` segment in any spelling, a backslash or a control character")]
    UnsafePath,
    #[error("the query must not have the parameter {0:?}, because the asset sets it")]
    FixedParameter(String),
    #[error("the URL is too long")]
    TooLong,
}

impl BaseUrl {
    pub(super) fn new(uri: Uri) -> BaseUrl {
        let (scheme, server) = (uri.scheme_str().unwrap_or_default(), uri.authority().map_or("", |it| it.as_str()));
        BaseUrl { directory: format!("{scheme}://{server}{}", uri.path().trim_end_matches('/')), uri }
    }

    /// Appends a consumer's path and query, either of which may be empty. `path` has no slash at its start.
    pub(super) fn join(&self, path: &str, query: &str) -> Result<Uri, TargetError> {
        if path.is_empty() && query.is_empty() {
            return Ok(self.uri.clone());
        }
        if !stays_below(path) {
            return Err(TargetError::UnsafePath);
        }
        let own_query = self.uri.query().unwrap_or_default();
        if let Some(name) = self.fixed_parameter(query) {
            return Err(TargetError::FixedParameter(name));
        }
        let slash = if !path.is_empty() || self.uri.path().ends_with('/') { "/" } else { "" };
        let mark = if own_query.is_empty() && query.is_empty() { "" } else { "?" };
        let and = if own_query.is_empty() || query.is_empty() { "" } else { "&" };
        let url = [&self.directory, slash, path, mark, own_query, and, query].concat();
        Uri::try_from(url).map_err(|_| TargetError::TooLong)
    }

    /// Returns a parameter in `query` that the asset sets too. Servers disagree on which of the two counts, so it could
    /// replace the asset's.
    fn fixed_parameter(&self, query: &str) -> Option<String> {
        // PHP reads dots, spaces and an unmatched bracket as underscores, and several servers read `a[]` as `a`.
        let plain = |name: &str| name.to_ascii_lowercase().replace(['.', ' ', '['], "_");
        let readings = |name: &str| [plain(name), plain(name.split('[').next().unwrap_or_default())];
        let own: Vec<_> = parameters(self.uri.query()?).map(|name| readings(&name)).collect();
        parameters(query).find(|name| {
            let [complete, stem] = readings(name);
            own.iter().any(|[own_complete, own_stem]| {
                complete == *own_complete || stem == *own_complete || complete == *own_stem
            })
        })
    }

    /// Removes the asset's query, which may have a key, from a header such as `Link`.
    pub(super) fn hide_query(&self, value: &mut HeaderValue) {
        let Some(query) = self.uri.query().filter(|query| !query.is_empty()) else { return };
        let text = String::from_utf8_lossy(value.as_bytes());
        if text.contains(query) {
            let hidden = text.replace(&format!("{query}&"), "").replace(query, "");
            *value = HeaderValue::from_bytes(hidden.as_bytes()).unwrap_or(HeaderValue::from_static(""));
        }
    }

    /// Makes the URLs below this one in a header such as `Link` point to the gateway, which is at `public`.
    pub(super) fn relocate(&self, value: &mut HeaderValue, public: &str) {
        let relocated = |url: &str| {
            let path = self.uri.path().trim_end_matches('/');
            let is_path = url.starts_with('/') && !url.starts_with("//");
            let rest = url.strip_prefix(if is_path { path } else { &self.directory });
            let rest = rest.filter(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#']));
            rest.map_or_else(|| url.to_owned(), |rest| format!("{public}{rest}"))
        };
        let Ok(text) = value.to_str() else { return };
        let text = match text.trim_start().starts_with('<') {
            true => {
                let link = |part: &str| part.split_once('>').map(|(url, rest)| format!("{}>{rest}", relocated(url)));
                Vec::from_iter(text.split('<').map(|part| link(part).unwrap_or_else(|| part.to_owned()))).join("<")
            }
            false => relocated(text),
        };
        *value = HeaderValue::from_bytes(text.as_bytes()).unwrap_or(HeaderValue::from_static(""));
    }

    /// Whether `uri`, such as the target of a redirect, is this URL or is below it, and keeps the asset's query.
    pub(super) fn contains(&self, uri: &Uri) -> bool {
        let keeps_query = self.uri.query().filter(|own| !own.is_empty()).is_none_or(|own| {
            let more = uri.query().unwrap_or_default().strip_prefix(own);
            more.is_some_and(|more| more.is_empty() || more.starts_with('&') && self.fixed_parameter(more).is_none())
        });
        let rest = uri.path().strip_prefix(self.uri.path().trim_end_matches('/'));
        (uri.scheme(), uri.authority()) == (self.uri.scheme(), self.uri.authority())
            && keeps_query
            && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/') && stays_below(rest))
    }
}

/// Returns the decoded names in a query. Some servers also split a query at semicolons.
fn parameters(query: &str) -> impl Iterator<Item = String> {
    let names = query.split(['&', ';']).filter_map(|pair| url::form_urlencoded::parse(pair.as_bytes()).next());
    names.map(|(name, _)| name.split('\0').next().unwrap_or_default().trim().to_owned())
}

/// Whether a path leads only downwards, however often it is decoded.
fn stays_below(path: &str) -> bool {
    if path.contains('\\') {
        return false;
    }
    let mut spelling = std::borrow::Cow::Borrowed(path.as_bytes());
    for _ in 0..=MAX_ENCODINGS {
        if leads_upwards(&spelling) {
            return false;
        }
        match percent_decode(&spelling).into() {
            std::borrow::Cow::Borrowed(_) => return true,
            std::borrow::Cow::Owned(decoded) => spelling = decoded.into(),
        }
    }
    false
}

fn leads_upwards(path: &[u8]) -> bool {
    // Old servers decode `%u002e`, and overlong UTF-8.
    let is_irregular = |bytes: &[u8]| matches!(bytes, [0xc0 | 0xc1, 0x80..=0xbf] | [0xe0 | 0xf0, 0x80]);
    let is_wide_escape =
        |bytes: &[u8]| matches!(bytes, [b'%', b'u' | b'U', digits @ ..] if digits.iter().all(u8::is_ascii_hexdigit));
    path.iter().any(u8::is_ascii_control)
        || path.windows(2).any(is_irregular)
        || path.windows(6).any(is_wide_escape)
        || String::from_utf8_lossy(path).split(SLASHES).any(is_parent)
}

/// Whether a segment can mean `..`. Java servers remove `;` and what follows it, and Windows removes spaces and further
/// dots at the end.
fn is_parent(segment: &str) -> bool {
    let name = segment.split([';', '?', '#']).next().unwrap_or_default();
    let dots = name.chars().map(|c| match c {
        '.' | '\u{ff0e}' | '\u{fe52}' | '\u{2024}' => Some(1),
        '\u{2025}' | '\u{2026}' | '\u{fe30}' => Some(2),
        c => (c.is_whitespace() || c == '+').then_some(0),
    });
    dots.sum::<Option<usize>>().is_some_and(|dots| dots >= 2)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn base(url: &str) -> BaseUrl {
        BaseUrl::new(url.parse().unwrap())
    }

    #[test]
    fn only_the_urls_below_the_assets_are_made_to_point_to_the_gateway() {
        for (header, expected) in [
            (
                "<http://b/api/a?p=2>; rel=next, </api?p=9>; rel=last",
                "<https://g/d/a?p=2>; rel=next, <https://g/d?p=9>; rel=last",
            ),
            ("http://b/api", "https://g/d"),
            ("/api/a", "https://g/d/a"),
            ("http://b/api-2/a", "http://b/api-2/a"),
            ("https://other/?from=http://b/api", "https://other/?from=http://b/api"),
        ] {
            let mut value = HeaderValue::from_static(header);
            BaseUrl::new(Uri::from_static("http://b/api/")).relocate(&mut value, "https://g/d");
            assert_eq!(value, expected);
        }
    }

    #[test]
    fn the_path_and_the_query_are_appended_in_the_consumers_spelling() {
        for (url, path, query, expected) in [
            ("http://h/api", "", "", "http://h/api"),
            ("http://h/api/", "", "a=1", "http://h/api/?a=1"),
            ("http://h/api", "", "a=1", "http://h/api?a=1"),
            ("http://h/api/", "1/", "", "http://h/api/1/"),
            ("http://h", "@evil", "", "http://h/@evil"),
            ("http://h/api", "a%2Fb//$value", "t=00%3A00&t=+&e=", "http://h/api/a%2Fb//$value?t=00%3A00&t=+&e="),
            ("http://h/api?key=1", "v1..2/a.b/%E4/100%25", "q=..", "http://h/api/v1..2/a.b/%E4/100%25?key=1&q=.."),
        ] {
            assert_eq!(base(url).join(path, query).unwrap(), expected);
        }
    }

    #[test]
    fn a_consumer_cannot_repeat_a_parameter_of_the_asset() {
        for query in ["a_b=2", "x=1&A_B=2", "x=1;a_b=2", "%61_b", "a_b[]=2", "+a_b=2", "a.b=2", "a+b=2", "a[b=2"] {
            let refusal = base("http://h/api?a_b=1").join("", query).unwrap_err();
            assert!(matches!(refusal, TargetError::FixedParameter(_)), "{query}");
        }
    }

    #[test]
    fn rare_spellings_of_the_parent_directory_are_refused() {
        for path in
            ["%c0%ae%c0%ae/a", "%u002e%u002e/a", "%EF%BC%8E%EF%BC%8E%EF%BC%8Fa", "..%20/a", "a%00", "%2525252525"]
        {
            assert_eq!(base("http://h/api").join(path, ""), Err(TargetError::UnsafePath), "{path}");
        }
    }

    #[test]
    fn a_url_is_below_the_base_only_with_the_same_server_and_complete_segments() {
        let contains = |url: &str| base("https://h/api").contains(&url.parse().unwrap());
        assert!(["https://h/api", "https://H/api/", "https://h/api/a?b"].into_iter().all(contains));
        let outside = ["https://h/api2", "https://h/", "http://h/api", "https://h:1/api", "https://h/api/..%2Fa"];
        assert!(!outside.into_iter().any(contains));
    }

    #[test]
    fn a_redirect_must_keep_the_assets_query_and_a_header_must_not_show_it() {
        let base = base("https://h/api?key=1");
        let contains = |query: &str| base.contains(&format!("https://h/api/a{query}").parse().unwrap());
        let queries = ["?key=1", "?key=1&page=2", "", "?key=12", "?key=1&key=2"];
        assert_eq!(queries.map(contains), [true, true, false, false, false]);
        let mut link = HeaderValue::from_static("</api?key=1&page=2>; rel=next, </api?key=1>; rel=first");
        base.hide_query(&mut link);
        assert_eq!(link, "</api?page=2>; rel=next, </api?>; rel=first");
    }

    /// Resolves a request's path as a server might. It decodes the path several times, may remove the parameters of the
    /// segments and merge slashes, and then follows the URL standard, which a separate library implements.
    fn resolved(path: &str, decodings: usize, strips_parameters: bool, merges_slashes: bool) -> url::Url {
        let mut path = (0..decodings).fold(path.to_owned(), |path, _| tenure_document::percent::decoded(&path));
        if strips_parameters {
            path = path.split('/').map(|it| it.split(';').next().unwrap()).collect::<Vec<_>>().join("/");
        }
        while merges_slashes && path.contains("//") {
            path = path.replace("//", "/");
        }
        url::Url::parse("http://h/").unwrap().join(&path).unwrap()
    }

    fn spellings() -> impl Strategy<Value = String> {
        let pieces = vec![
            ".", "..", "/", "//", "a", "%2e", "%2E", "%2f", "%2F", "%252e", "%252F", "%25252e", "\\", "%5c", "%255C",
            ";", "%3b", ";a=b", "%09", "%0a", "%00", "%20", "%3F", "%23", "%", "2e", "%25", "@", ":",
        ];
        prop::collection::vec(prop::sample::select(pieces), 1..10).prop_map(|pieces| pieces.concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5000))]

        #[test]
        fn no_spelling_of_a_path_leaves_the_base_url(path in spellings()) {
            let Ok(uri) = base("http://h/api/v1").join(path.trim_start_matches('/'), "") else { return Ok(()) };
            prop_assert_eq!(uri.authority().unwrap(), "h");
            for reading in 0..16 {
                let url = resolved(uri.path(), reading / 4, reading & 1 > 0, reading & 2 > 0);
                let is_below = format!("{}/", url.path()).starts_with("/api/v1/");
                prop_assert!(is_below && url.host_str() == Some("h"), "{uri} is read as {url}");
            }
        }

        #[test]
        fn an_ordinary_path_is_forwarded_unchanged(path in "([a-zA-Z0-9$_=-]{1,6}(\\.[a-z]{1,3}|%2F|%20|:a)?/?){1,5}") {
            prop_assert_eq!(base("http://h/api").join(&path, "").unwrap().to_string(), format!("http://h/api/{path}"));
        }
    }
}
