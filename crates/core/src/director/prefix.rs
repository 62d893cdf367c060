//! Paths, compared by whole segments and whatever their percent-encoding.

use std::{borrow::Borrow, fmt};

use serde::{Deserialize, Serialize};

/// What a director answers itself.
const RESERVED: [&str; 4] = ["/v1", "/healthz", "/readyz", "/metrics"];
const LENGTH_MAX: usize = 1024;

/// A path with everything below it, in its one spelling. The root is empty within.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Prefix(String);

impl Prefix {
    /// Reads one.
    ///
    /// # Errors
    /// What would be right.
    pub fn new(text: &str) -> Result<Prefix, String> {
        let path = normalized(text.trim_end_matches('/'));
        let is_odd = path.split('/').skip(1).any(|segment| matches!(segment, "" | "." | ".." | "%2A"));
        if !text.starts_with('/') || is_odd || path.len() > LENGTH_MAX {
            return Err(format!("{text:?} is no path such as /data/eu, which stands for all below it, too"));
        }
        match RESERVED.iter().find(|own| is_below(&path, own)) {
            Some(own) => Err(format!("{text:?} cannot be served: directors answer {own} themselves")),
            None => Ok(Prefix(path)),
        }
    }

    /// True if it is the other one, or lies below it.
    pub fn is_below(&self, other: &Prefix) -> bool {
        is_below(&self.0, &other.0)
    }
}

pub(super) fn is_below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Everything but letters, digits and `-._~` is encoded. An encoded `/` stays one, and parts no segments.
pub(super) fn normalized(path: &str) -> String {
    let (mut normal, mut rest) = (String::with_capacity(path.len()), path.as_bytes());
    while let [first, tail @ ..] = rest {
        let digit = |at: usize| char::from(*tail.get(at)?).to_digit(16);
        let escaped = digit(0).zip(digit(1)).filter(|_| *first == b'%').map(|(high, low)| (high * 16 + low) as u8);
        let byte = escaped.unwrap_or(*first);
        if *first == b'/' || byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            normal.push(byte.into());
        } else {
            normal.push_str(&format!("%{byte:02X}"));
        }
        rest = if escaped.is_some() { &tail[2..] } else { tail };
    }
    normal
}

impl Borrow<str> for Prefix {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Prefix {
    type Error = String;

    fn try_from(text: String) -> Result<Prefix, String> {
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
