//! Path prefixes, which are compared by complete segments and regardless of how a path is spelled.

use std::{
    borrow::{Borrow, Cow},
    fmt,
};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use serde::{Deserialize, Serialize};
use tenure_document::{base_url::is_below, parse_error::ParseError};

/// The paths that a director serves itself.
const RESERVED: [&str; 4] = ["/v1", "/healthz", "/readyz", "/metrics"];
pub(super) const MAX_PREFIX_BYTES: usize = 1024;
/// Everything but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A path and everything below it, in normalised form. The root is stored as the empty string.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Prefix(String);

impl Prefix {
    /// Parses and normalises a prefix.
    ///
    /// # Errors
    /// Returns a message if the path is malformed or reserved.
    pub fn new(text: &str) -> Result<Prefix, ParseError> {
        let path = normalized(text.trim_end_matches('/'));
        let is_odd = path.split('/').skip(1).any(|segment| matches!(segment, "" | "." | ".." | "%2A"));
        if !text.starts_with('/') || is_odd || path.len() > MAX_PREFIX_BYTES {
            return Err(ParseError(format!(
                "{text:?} is not a valid path; write one such as /data/eu, which also covers everything below it"
            )));
        }
        match RESERVED.iter().find(|own| is_below(&path, own)) {
            Some(own) => Err(ParseError(format!(
                "{text:?} cannot be served, because {own} is reserved for the directors' own endpoints"
            ))),
            None => Ok(Prefix(path)),
        }
    }

    /// True if this prefix equals `other` or is below it.
    pub fn is_below(&self, other: &Prefix) -> bool {
        is_below(&self.0, &other.0)
    }
}

/// Normalises a path by percent-encoding everything except letters, digits and `-._~`. An encoded `/` stays encoded and
/// does not separate segments.
fn normalized(path: &str) -> String {
    let segments = path.split('/').map(|segment| {
        let bytes: Cow<'_, [u8]> = percent_decode_str(segment).into();
        percent_encode(&bytes, ENCODED).to_string()
    });
    segments.collect::<Vec<_>>().join("/")
}

/// Returns the form of a requested path that is matched and hashed. It is [`normalized`], and has no empty segments and
/// no dot segments. The root is the empty string.
pub(super) fn canonical(path: &str) -> String {
    normalized(&resolved(path))
}

/// Returns the path to which a client is redirected. That is the requested path, unless it has a `..` segment. Clients
/// and services resolve such a segment in different ways, and it could lead out of the service's base URL.
pub(super) fn without_parent_segments(path: &str) -> Cow<'_, str> {
    if !path.split('/').any(|segment| decodes_to(segment, "..")) {
        return Cow::Borrowed(path);
    }
    let is_directory =
        path.rsplit('/').next().is_some_and(|last| ["", ".", ".."].iter().any(|it| decodes_to(last, it)));
    Cow::Owned(resolved(path) + if is_directory { "/" } else { "" })
}

/// Removes empty and `.` segments, and each `..` segment together with the segment before it.
fn resolved(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').filter(|segment| !segment.is_empty() && !decodes_to(segment, ".")) {
        if decodes_to(segment, "..") {
            kept.pop();
        } else {
            kept.push(segment);
        }
    }
    kept.into_iter().flat_map(|segment| ["/", segment]).collect()
}

pub(super) fn decodes_to(segment: &str, text: &str) -> bool {
    percent_decode_str(segment).eq(text.bytes())
}

impl Borrow<str> for Prefix {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Prefix {
    type Error = ParseError;

    fn try_from(text: String) -> Result<Prefix, ParseError> {
        Prefix::new(&text)
    }
}

impl From<Prefix> for String {
    fn from(prefix: Prefix) -> String {
        prefix.to_string()
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "/" } else { &self.0 })
    }
}
