//! Keeps revocations apart from the nodes that would ignore them.
//!
//! Last release that needs this: 0.5.0

use tenure_document::{
    id::NodeName,
    release::{Release, Unread},
};

/// The first release that rejects revoked tokens.
pub const SINCE: Release = Release(0, 6, 0);

/// Returns those of `nodes` (name and version) that would accept a revoked token, or `None` if there are none.
pub fn ignored_by<'n>(nodes: impl Iterator<Item = (&'n NodeName, &'n str)>) -> Option<Unread> {
    let older = nodes.filter(|(_, version)| Release::of(version) < SINCE);
    let nodes = Vec::from_iter(older.map(|(name, version)| (name.clone(), version.to_owned())));
    (!nodes.is_empty()).then_some(Unread { place: "the list of revoked API tokens", since: SINCE, nodes })
}
