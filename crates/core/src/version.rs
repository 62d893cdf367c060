//! The version numbers of Tenure's releases.

use std::{collections::BTreeMap, fmt, time::Duration};

use crate::moment::Moment;

/// How long a release still counts after its last node has gone. That node may only be restarting or unreachable, and a
/// sink cannot return to an older format.
const RETURN_PERIOD: Duration = Duration::from_secs(600);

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

/// When a node of each release was last live.
#[derive(Default, Debug)]
pub struct SeenReleases(BTreeMap<Release, Moment>);

impl SeenReleases {
    /// Notes the releases of the `live` nodes, and returns the oldest release whose nodes may still take over a flow.
    pub fn oldest(&mut self, live: impl IntoIterator<Item = Release>, now: Moment) -> Option<Release> {
        self.0.extend(live.into_iter().map(|release| (release, now)));
        self.0.retain(|_, at| now.since(*at) < RETURN_PERIOD);
        self.0.keys().next().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_counts_until_its_last_node_has_been_gone_for_ten_minutes() {
        let (mut seen, start, old, new) = (SeenReleases::default(), Moment(1), Release(0, 3, 0), Release(0, 4, 0));
        assert_eq!(seen.oldest([], start), None);
        assert_eq!(seen.oldest([new, old], start), Some(old));
        assert_eq!(
            [599, 600].map(|after| seen.oldest([new], start.after(Duration::from_secs(after)))),
            [Some(old), Some(new)]
        );
    }
}
