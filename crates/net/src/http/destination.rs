//! Finds the server of a request, and rewrites the request into the form that is sent.

use hyper::{
    Request, Uri, Version,
    header::{HOST, HeaderValue, USER_AGENT},
};
use tenure_document::flow::{Reason, reason::Code};

/// The `User-Agent` for requests that do not set their own.
pub const DEFAULT_USER_AGENT: &str = concat!("tenure/", env!("CARGO_PKG_VERSION"));

/// The server that a request is sent to.
#[derive(Clone, PartialEq, Eq)]
pub struct Destination {
    /// The server's address as `host:port`.
    pub address: String,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
}

impl Destination {
    /// Returns the host name, or the IP address without brackets.
    pub(super) fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or(&*self.address, |(host, _)| host).trim_matches(['[', ']'])
    }
}

/// Extracts the destination from a request's absolute URL, and rewrites the request into the form that is sent: a path
/// and a `Host` header. The path and the query are not normalised.
pub fn take_destination<B>(request: &mut Request<B>) -> Result<Destination, Reason> {
    let unusable = || Reason::new(Code::SourceFailed, "the URL must start with http:// or https:// and include a host");
    let uri = std::mem::take(request.uri_mut());
    let (host, is_encrypted) = match (uri.host(), uri.scheme_str()) {
        (Some(host), Some(scheme @ ("http" | "https"))) => (host, scheme == "https"),
        _ => return Err(unusable()),
    };
    let port = uri.port_u16();
    let address = format!("{host}:{}", port.unwrap_or(if is_encrypted { 443 } else { 80 }));
    let named = HeaderValue::from_str(if port.is_some() { &address } else { host });
    request.headers_mut().insert(HOST, named.map_err(|_| unusable())?);
    request.headers_mut().entry(USER_AGENT).or_insert(HeaderValue::from_static(DEFAULT_USER_AGENT));
    *request.version_mut() = Version::HTTP_11;
    *request.uri_mut() = match (uri.path(), uri.query()) {
        // The URL's own path may be empty.
        ("/", None) => Uri::from_static("/"),
        ("/", Some(query)) => format!("/?{query}").parse().map_err(|_| unusable())?,
        _ => uri.into_parts().path_and_query.ok_or_else(unusable)?.into(),
    };
    Ok(Destination { address, is_encrypted })
}
