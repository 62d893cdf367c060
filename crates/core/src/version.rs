//! The version numbers of Tenure's releases.

use std::fmt;

/// A release of Tenure; later ones compare greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Release(pub u16, pub u16, pub u16);

impl Release {
    /// Parses the version in a node's record. A pre-release or build suffix is ignored, so `0.3.0-rc1` is 0.3.0.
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

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}
