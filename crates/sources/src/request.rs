//! Builds the URL and headers of a source's request.

use std::collections::BTreeMap;

use hyper::{Uri, http::uri::InvalidUri};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tenure_connector::source::SourceSecrets;
use tenure_document::{
    flow::{
        Reason,
        reason::Code,
        spec::{Document, ITEM_SEPARATOR, Param, Text, fill, leading, placeholders, server_part},
    },
    percent,
};
use tenure_net::http::shown;

use crate::placeholders::PlaceholderValues;

/// The ASCII characters that are not allowed anywhere in a URL.
const FORBIDDEN: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'\\').add(b'^').add(b'`').add(b'{').add(b'|').add(b'}');

const DOT_SEGMENT: &str = "the position or a parameter makes a segment of the path `.` or `..`, which would request \
    another path; correct the parameter, or set another position with `tenure flow seek`";

/// Fills in the placeholders of a URL. Values are percent-encoded, except in two cases where they may contain URL
/// syntax such as `/`:
///
/// - The value is a parameter that is not a secret.
/// - The placeholder is at the very start of the URL.
///
/// The items of a list are encoded separately, so the commas between them stay.
///
/// Fails if an encoded value makes a segment of the path `.` or `..`. Servers resolve such a segment even if its dots
/// are percent-encoded.
pub(crate) fn uri(document: &Document, url: &str, value: impl Fn(&str) -> Option<String>) -> Result<Uri, String> {
    let dot_segments = |uri: &Uri| uri.path().split('/').filter(|segment| matches!(*segment, "." | "..")).count();
    let uri = filled(document, url, &value, percent::component).map_err(|error| error.to_string())?;
    let without_dots = || filled(document, url, &value, |text| percent::component(text).replace('.', "-"));
    let found = dot_segments(&uri);
    if found > 0 && without_dots().is_ok_and(|written| dot_segments(&written) < found) {
        return Err(DOT_SEGMENT.to_owned());
    }
    Ok(uri)
}

fn filled(
    document: &Document,
    url: &str,
    value: &impl Fn(&str) -> Option<String>,
    encode: fn(&str) -> String,
) -> Result<Uri, InvalidUri> {
    let encode_value = |name: &str| {
        let value = value(name)?;
        Some(match document.params.get(name).filter(|_| !matches!(name, "position" | "session")) {
            Some(Param::Text(Text::Plain(_))) => value,
            Some(Param::List(_)) => {
                Vec::from_iter(value.split(ITEM_SEPARATOR).map(encode)).join(&ITEM_SEPARATOR.to_string())
            }
            Some(Param::Text(Text::Literal { .. } | Text::Secret(_)) | Param::Login(_) | Param::Time { .. }) | None => {
                encode(&value)
            }
        })
    };
    let begun = leading(url).and_then(|(name, rest)| Some((value(name)?, rest)));
    let (beginning, rest) = begun.unwrap_or((String::new(), url));
    let (beginning, rest) = (beginning.split('#').next().unwrap_or_default(), fill(rest, encode_value));
    // The URL may start with a placeholder. If that placeholder's value and the rest of the URL both have a query
    // string, join the two query strings with `&`.
    let more = rest.strip_prefix('?').filter(|_| beginning.contains('?'));
    encoded(&more.map_or_else(|| format!("{beginning}{rest}"), |more| format!("{beginning}&{more}"))).parse()
}

/// Appends a path and a query to a URL, with exactly one `/` between the two paths. If both have a query, the queries
/// are joined with `&`. Whatever `more` contains, the URL keeps its scheme, credentials, host and port.
pub(crate) fn with_path(uri: &Uri, more: &str) -> Result<Uri, InvalidUri> {
    let (path, query) = more.split_once('?').unwrap_or((more, ""));
    let path = match path {
        "" => uri.path().to_owned(),
        _ => format!("{}/{}", uri.path().trim_end_matches('/'), path.strip_prefix('/').unwrap_or(path)),
    };
    let queries: Vec<&str> = uri.query().into_iter().chain([query]).filter(|query| !query.is_empty()).collect();
    let target = if queries.is_empty() { path } else { format!("{path}?{}", queries.join("&")) };
    let (scheme, server) = (uri.scheme_str().unwrap_or_default(), uri.authority().map_or("", |it| it.as_str()));
    format!("{scheme}://{server}{}", utf8_percent_encode(&target, FORBIDDEN).to_string().replace('#', "%23")).parse()
}

/// Returns the `host:port` of a URL, using the scheme's default port if it has none.
pub(crate) fn address(uri: &Uri) -> Option<String> {
    Some(format!("{}:{}", uri.host()?, uri.port_u16().unwrap_or(if is_secure(uri) { 443 } else { 80 })))
}

/// Returns the `host:port` of a URL with placeholders, if the URL is valid.
pub(crate) fn address_of(document: &Document, url: &str, value: impl Fn(&str) -> Option<String>) -> Option<String> {
    address(&uri(document, url, value).ok()?)
}

/// Returns a URL with placeholders as error messages show it. Any API user can read those, so the query is omitted and
/// the placeholders stay unfilled. If parameters that are not secrets choose the server, only that server is shown.
pub(crate) fn place(document: &Document, url: &str) -> String {
    let (template, plain) = (server_part(url), |name: &str| Some(document.params.get(name)?.plain()?.to_owned()));
    let mut names = placeholders(template).peekable();
    if names.peek().is_some() && names.all(|name| plain(name).is_some()) {
        shown(server_part(&fill(template, plain)))
    } else {
        shown(url)
    }
}

pub(crate) fn is_secure(uri: &Uri) -> bool {
    uri.scheme_str().is_some_and(|scheme| scheme.eq_ignore_ascii_case("wss") || scheme == "https")
}

/// Returns the headers with their placeholders and secrets filled in.
pub(crate) fn headers(
    written: &BTreeMap<String, Text>,
    names: &PlaceholderValues,
    secrets: &SourceSecrets,
) -> Result<Vec<(String, String)>, Reason> {
    let header = |(name, value): (&String, &Text)| {
        let value = match value {
            Text::Plain(template) => fill(template, |name| names.value(name)),
            Text::Literal { .. } | Text::Secret(_) => secrets.resolve(value)?,
        };
        match value.contains(['\r', '\n', '\0']) {
            true => Err(Reason::new(
                Code::SourceFailed,
                format!("the value of the header {name} contains a line break or a NUL character"),
            )),
            false => Ok((name.clone(), value)),
        }
    };
    written.iter().map(header).collect()
}

/// Percent-encodes the characters that are not allowed in a URL.
pub(crate) fn encoded(url: &str) -> String {
    utf8_percent_encode(url.trim(), FORBIDDEN).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_appended_path_cannot_change_the_server() {
        for (url, path, joined) in [
            ("http://h/api/", "/a%2Fb/{x} y#z?v=1", "http://h/api/a%2Fb/%7Bx%7D%20y%23z?v=1"),
            ("http://h/api?key=k", "file?v=1", "http://h/api/file?key=k&v=1"),
            ("http://h/api", "?v=1", "http://h/api?v=1"),
            ("http://h/api", "", "http://h/api"),
            ("http://h", "@other/", "http://h/@other/"),
            ("http://h", ".other:81", "http://h/.other:81"),
        ] {
            assert_eq!(with_path(&url.parse().unwrap(), path).unwrap().to_string(), joined);
        }
    }

    #[test]
    fn a_position_in_a_url_cannot_cause_path_traversal() {
        let flow = serde_json::json!({ "id": "a", "source": { "http": { "url": "http://h/" } },
                                       "codec": { "lines": {} }, "sink": { "stdout": {} } });
        let document: Document = serde_json::from_value(flow).unwrap();
        for (url, position, expected) in [
            ("http://h/d/{position}/x", "..", None),
            ("ws://h/d/{position}", ".", None),
            ("http://h/d/.{position}/x", ".", None),
            ("http://h/d/{position}/x", "../a", Some("http://h/d/..%2Fa/x")),
            ("http://h/d/{position}.json", "..", Some("http://h/d/...json")),
            ("http://h/d/../x?after={position}", "..", Some("http://h/d/../x?after=..")),
        ] {
            let requested = uri(&document, url, |_| Some(position.to_owned())).ok().map(|uri| uri.to_string());
            assert_eq!(requested.as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn an_error_names_the_server_that_a_parameter_chooses_unless_it_is_a_secret() {
        let params = serde_json::json!({ "url": { "text": "wss://me:pw@h:1/k3y?t=k3y" }, "region": "eu",
                                         "hidden": { "env": "URL" } });
        let flow = serde_json::json!({ "id": "a", "params": params, "source": { "websocket": { "url": "{url}" } },
                                       "codec": { "lines": {} }, "sink": { "stdout": {} } });
        let document: Document = serde_json::from_value(flow).unwrap();
        for (url, expected) in [
            ("{url}?from={position|0}", "wss://h:1"),
            ("wss://{region}.h/{hidden}", "wss://eu.h"),
            ("wss://h/{region}?t=k3y", "wss://h/{region}"),
            ("{hidden}/x", "{hidden}/x"),
        ] {
            assert_eq!(place(&document, url), expected);
        }
    }

    #[test]
    fn characters_that_are_invalid_in_a_url_are_percent_encoded() {
        assert_eq!(encoded(" ws://h/a b?q=[\"ü\"]&n=1%202 "), "ws://h/a%20b?q=[%22%C3%BC%22]&n=1%202");
    }
}
