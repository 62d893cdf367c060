//! Tracks the nodes that send no API token to a node on loopback.
//!
//! Last release that needs this: 0.5.0

use std::time::Duration;

use tenure_document::{moment::Moment, release::Release};

/// The first release whose nodes send an API token on loopback.
const SINCE: Release = Release(0, 6, 0);
/// How long such a node still counts after its session has ended, because it then passes its backlogs on. This is
/// longer than the shutdown timeout of the package and of the deployment files.
const GRACE_PERIOD: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) enum TokenlessNodes {
    #[default]
    NeverSeen,
    Live,
    LeftAt(Moment),
}

impl TokenlessNodes {
    /// Notes the versions of the nodes that have a session.
    pub(super) fn observe<'v>(&mut self, now: Moment, mut versions: impl Iterator<Item = &'v str>) {
        if versions.any(|version| (Release::PREVIOUS..SINCE).contains(&Release::of(version))) {
            *self = TokenlessNodes::Live;
        } else if matches!(self, TokenlessNodes::Live) {
            *self = TokenlessNodes::LeftAt(now);
        }
    }

    pub(super) fn are_present(&self, now: Moment) -> bool {
        match self {
            TokenlessNodes::NeverSeen => false,
            TokenlessNodes::Live => true,
            TokenlessNodes::LeftAt(at) => now.since(*at) < GRACE_PERIOD,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tokenless_node_counts_until_two_minutes_after_its_session() {
        let (mut nodes, at) = (TokenlessNodes::default(), |secs| Moment(1).after(Duration::from_secs(secs)));
        for (secs, versions, expected) in [
            (0, &["0.6.0", "custom"][..], false),
            (1, &["0.6.0", "0.5.0"], true),
            (500, &["0.6.0"], true),
            (619, &["0.6.0"], true),
            (620, &["0.6.0"], false),
        ] {
            nodes.observe(at(secs), versions.iter().copied());
            assert_eq!(nodes.are_present(at(secs)), expected, "{secs}");
        }
    }
}
