//! The `compression` setting that several sources share.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Source;

/// The format in which an upstream compresses its feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Compression {
    /// The gzip format (RFC 1952), with one or more members.
    Gzip,
    /// The deflate format, with the zlib wrapper (RFC 1950) or without it (RFC 1951).
    Deflate,
    /// The Zstandard format (RFC 8878), with one or more frames. The window may be at most 8 MiB, and dictionaries are
    /// not supported.
    Zstd,
}

impl Compression {
    /// Returns the format that a value of the HTTP header `Content-Encoding` names.
    pub fn from_content_coding(coding: &str) -> Option<Compression> {
        match coding.trim().to_ascii_lowercase().as_str() {
            "gzip" | "x-gzip" => Some(Compression::Gzip),
            "deflate" => Some(Compression::Deflate),
            "zstd" => Some(Compression::Zstd),
            _ => None,
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Compression::Gzip => "gzip",
            Compression::Deflate => "deflate",
            Compression::Zstd => "zstd",
        })
    }
}

impl Source {
    /// Returns the format in which the upstream compresses the feed, if the document names one.
    pub fn compression(&self) -> Option<Compression> {
        self.settings()?.compression()
    }
}
