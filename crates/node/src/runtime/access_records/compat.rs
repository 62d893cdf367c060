//! Tracks the nodes that send no API token to a node on loopback.
//!
//! Last release that needs this: 0.5.0

use std::time::Duration;

use tenure_document::{host::Host, moment::Moment, release::Release};

/// The first release whose nodes send an API token on loopback.
const SINCE: Release = Release(0, 6, 0);

#[derive(Default)]
pub(super) enum TokenlessNodes {
    #[default]
    NeverSeen,
    Live,
    LeftAt(Moment),
}

impl TokenlessNodes {
    /// Notes the API address and the version of each node that has a session. Only a node on loopback is itself open.
    pub(super) fn observe<'n>(&mut self, now: Moment, mut nodes: impl Iterator<Item = (&'n str, &'n str)>) {
        let is_local = |api: Host| api.name() == "localhost" || api.ip().is_some_and(|ip| ip.is_loopback());
        if nodes.any(|(api, version)| {
            (Release::PREVIOUS..SINCE).contains(&Release::of(version)) && is_local(Host::new(api))
        }) {
            *self = TokenlessNodes::Live;
        } else if matches!(self, TokenlessNodes::Live) {
            *self = TokenlessNodes::LeftAt(now);
        }
    }

    pub(super) fn are_present(&self, now: Moment, grace: Duration) -> bool {
        match self {
            TokenlessNodes::NeverSeen => false,
            TokenlessNodes::Live => true,
            TokenlessNodes::LeftAt(at) => now.since(*at) < grace,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tokenless_node_counts_until_the_grace_period_after_its_session() {
        let (mut nodes, at) = (TokenlessNodes::default(), |secs| Moment(1).after(Duration::from_secs(secs)));
        for (secs, versions, expected) in [
            (0, &["0.6.0", "custom"][..], false),
            (1, &["0.6.0", "0.5.0"], true),
            (500, &["0.6.0"], true),
            (619, &["0.6.0"], true),
            (620, &["0.6.0"], false),
        ] {
            nodes.observe(
                at(secs),
                versions.iter().map(|version| ("127.0.0.1:1", *version)).chain([("10.0.0.1:1", "0.5.0")]),
            );
            assert_eq!(nodes.are_present(at(secs), Duration::from_secs(120)), expected, "{secs}");
        }
    }
}
