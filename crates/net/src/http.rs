//! The HTTP/1.1 client of the connectors and the data plane. It resolves the host, checks that the address is allowed,
//! connects to exactly that address, sets up TLS, and keeps the connection for further requests.
//!
//! It follows no redirects, because a redirect would lead to an address that has not been checked. It uses a proxy only
//! if the caller passes one, and never because of an environment variable.
//!
//! The pool of `hyper-util` is not used, because it has no limit across servers and no maximum age, cannot repeat a
//! request on a new connection, and finishes connecting in the background even if the flow has stopped meanwhile.

mod body;
mod client;
mod connection;
mod destination;
mod idle;
mod request_body;
mod route;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use encoding_rs::{Encoding, UTF_8};
use hyper::{
    HeaderMap, Method, Uri,
    header::{CONTENT_ENCODING, HeaderName, HeaderValue},
};
use percent_encoding::percent_decode_str;
use tenure_document::flow::{Reason, reason::Code, spec::Compression};

pub use self::{
    body::{BodyCutOff, HttpBody},
    client::{ConnectionPool, HttpClient, Repeatable, Timeouts},
    connection::Connection,
    destination::{DEFAULT_USER_AGENT, Destination, take_destination},
    idle::IDLE_TIMEOUT,
    request_body::{BoxError, RequestBody},
    route::Route,
};

/// Returns the request method that a validated document names in any letter case, or `default` if it names none.
pub fn method(name: Option<&str>, default: Method) -> Method {
    name.and_then(|name| name.to_ascii_uppercase().parse().ok()).unwrap_or(default)
}

/// Builds a header map from name-value pairs. If a name occurs more than once, the last value wins.
pub fn header_map(all: impl Iterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Result<HeaderMap, Reason> {
    let mut headers = HeaderMap::new();
    for (name, value) in all {
        let (name, value) = (name.as_ref(), HeaderValue::from_bytes(value.as_ref().as_bytes()));
        let unfit = || Reason::new(Code::SourceFailed, format!("the header {name} would contain a control character"));
        headers.insert(HeaderName::try_from(name).map_err(|_| unfit())?, value.map_err(|_| unfit())?);
    }
    Ok(headers)
}

/// Returns the character encoding declared in a `Content-Type`, or `None` if it is UTF-8 or unknown.
pub fn charset(content_type: &str) -> Option<&'static Encoding> {
    let mut parameters = content_type.split(';').skip(1).filter_map(|parameter| parameter.split_once('='));
    let (_, label) = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("charset"))?;
    Encoding::for_label_no_replacement(label.trim().trim_matches('"').as_bytes()).filter(|it| *it != UTF_8)
}

/// Returns the first `Content-Encoding` of a body, if it has one.
pub fn content_coding(headers: &HeaderMap) -> Option<String> {
    content_codings(headers).next()
}

/// A body has several encodings, or one that is not supported. The field lists them.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the encoding {0} is not supported")]
pub struct UnsupportedEncoding(pub String);

/// Returns the compression that a body's `Content-Encoding` declares, if any.
///
/// # Errors
/// Fails if there are several encodings, or if the encoding is not supported.
pub fn content_compression(headers: &HeaderMap) -> Result<Option<Compression>, UnsupportedEncoding> {
    match &content_codings(headers).collect::<Vec<_>>()[..] {
        [] => Ok(None),
        [coding] => {
            Compression::from_content_coding(coding).map(Some).ok_or_else(|| UnsupportedEncoding(coding.clone()))
        }
        several => Err(UnsupportedEncoding(several.join(", "))),
    }
}

fn content_codings(headers: &HeaderMap) -> impl Iterator<Item = String> {
    let values = headers.get_all(CONTENT_ENCODING).into_iter().filter_map(|value| value.to_str().ok());
    let codings = values.flat_map(|value| value.split(',')).map(|coding| coding.trim().to_ascii_lowercase());
    // Ignore values that do not mean compression. Some servers use this header to say that there is no encoding, and
    // others put a character set in it.
    codings.filter(|coding| !["", "identity", "none", "utf-8", "utf8"].contains(&coding.as_str()))
}

/// Returns the `Authorization` header value for the `user:password@` part of a URL, if it has one.
pub fn basic_auth(uri: &Uri) -> Option<String> {
    let (user, _) = uri.authority()?.as_str().rsplit_once('@')?;
    let pair: Vec<u8> = percent_decode_str(user).chain((!user.contains(':')).then_some(b':')).collect();
    Some(format!("Basic {}", BASE64_STANDARD.encode(pair)))
}

/// Returns a URL for display, without its credentials and query string.
pub fn shown(url: &str) -> String {
    let url = url.split("{position?").next().unwrap_or_default();
    let url = url.split(['?', '#']).next().unwrap_or_default().trim();
    let Some((scheme, place)) = url.split_once("://") else { return url.to_owned() };
    let (host, path) = place.split_at(place.find('/').unwrap_or(place.len()));
    format!("{scheme}://{}{path}", host.rsplit_once('@').map_or(host, |(_, host)| host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_displayed_url_omits_credentials_and_the_query() {
        assert_eq!(shown("wss://me:geheim@h:1/{key}/x?token=geheim"), "wss://h:1/{key}/x");
        assert_eq!(shown("ws://h?token={key}"), "ws://h");
        assert_eq!(shown("ws://h/a{position??from=$}"), "ws://h/a");
    }
}
