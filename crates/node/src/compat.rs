//! Recognises the nodes that neither compare their second connections with the holder's, nor rewind flows in a rollback.
//!
//! Last release that needs this: 0.4.0

use tenure_document::release::Release;

/// True if a node of this version accepts announcements of commits.
pub(crate) fn compares_connections(version: &str) -> bool {
    Release::of(version) > Release(0, 4, 0)
}

/// True if a coordinator of this version rewinds the flows of a rollback.
pub(crate) fn rewinds_flows(version: &str) -> bool {
    Release::of(version) > Release(0, 4, 0)
}
