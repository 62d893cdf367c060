//! The version numbers of Tenure's releases.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A release of Tenure; later ones compare greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Release(pub u16, pub u16, pub u16);

impl Release {
    /// The oldest release whose nodes work in one cluster with this build.
    pub const PREVIOUS: Release = Release(0, 5, 0);

    /// Returns the release of this build.
    pub fn current() -> Release {
        Release::of(env!("CARGO_PKG_VERSION"))
    }

    /// Parses the version in a node's record. A pre-release or build suffix is ignored, so `1.2.0-rc1` is 1.2.0.
    ///
    /// A malformed version counts as the oldest release. Underestimating a node only delays the use of a new field,
    /// whereas overestimating it stops a flow.
    pub fn of(version: &str) -> Release {
        let version = match version.split_once(['-', '+']) {
            Some((numbers, suffix)) if !suffix.is_empty() => numbers,
            _ => version,
        };
        let parts: Vec<u16> = version.split('.').map_while(|part| part.parse().ok()).collect();
        match parts[..] {
            [major, minor, patch] => Some(Release(major, minor, patch)).filter(|it| it.to_string() == version),
            _ => None,
        }
        .unwrap_or_default()
    }
}

impl From<String> for Release {
    fn from(version: String) -> Release {
        Release::of(&version)
    }
}

impl From<Release> for String {
    fn from(release: Release) -> String {
        release.to_string()
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_previous_release_directly_precedes_this_one() {
        let Release(major, minor, _) = Release::current();
        assert_eq!(Release::PREVIOUS, Release(major, minor - 1, 0));
    }
}
