//! The URL of a node, a director, a service or a control plane.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::parse_error::ParseError;

/// Maximum length of a [`BaseUrl`].
pub const MAX_URL_BYTES: usize = 1024;

/// An `http://` or `https://` URL with a host and an optional path. It is safe to append a path to the URL, and to use
/// the URL in an HTTP header.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct BaseUrl(String);

impl BaseUrl {
    /// Parses a URL. The scheme and host are converted to lower case, and a trailing `/` is removed.
    ///
    /// # Errors
    /// Returns a message that describes the expected form.
    pub fn new(text: &str) -> Result<BaseUrl, ParseError> {
        let (scheme, rest) = text.trim().split_once("://").unwrap_or_default();
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let scheme = scheme.to_ascii_lowercase();
        let is_plain = rest.bytes().all(|b| b.is_ascii_graphic() && !b"?#<>\"\\".contains(&b)) && !host.contains('@');
        if !matches!(&*scheme, "http" | "https") || host.is_empty() || !is_plain || text.len() > MAX_URL_BYTES {
            return Err(ParseError(format!(
                "{text:?} is not a valid URL; write https://HOST:PORT, without a user, a query or spaces"
            )));
        }
        Ok(BaseUrl(format!("{scheme}://{}{}", host.to_ascii_lowercase(), path.trim_end_matches('/'))))
    }

    /// Returns the URL as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// True if the URL has a path after the host.
    pub fn has_path(&self) -> bool {
        self.0.matches('/').count() > 2
    }

    /// Whether this URL is `other` or is below it.
    pub fn is_below(&self, other: &BaseUrl) -> bool {
        other.contains(self, self.parts().2)
    }

    /// Whether `path` at the host and port of `origin` is this URL or is below it. The schemes may differ, because a
    /// director accepts HTTP and HTTPS on one port.
    pub fn contains(&self, origin: &BaseUrl, path: &str) -> bool {
        let ((host, port, base), (other_host, other_port, _)) = (self.parts(), origin.parts());
        (host, port) == (other_host, other_port) && is_below(path, base)
    }

    /// Returns the host, the port (which may be the scheme's default) and the path.
    fn parts(&self) -> (&str, &str, &str) {
        let (scheme, rest) = self.0.split_once("://").unwrap_or_default();
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let explicit = authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
        let (host, port) = explicit.unwrap_or((authority, if scheme == "https" { "443" } else { "80" }));
        (host.trim_end_matches('.'), port, path)
    }
}

impl TryFrom<String> for BaseUrl {
    type Error = ParseError;

    fn try_from(text: String) -> Result<BaseUrl, ParseError> {
        BaseUrl::new(&text)
    }
}

impl fmt::Display for BaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Whether `path` is `prefix` or is below it. Only complete segments match.
pub fn is_below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
