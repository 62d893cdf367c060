//! Recognises the nodes that do not announce their release in a handshake.
//!
//! Last release that needs this: 0.4.0

use tenure_document::release::Release;

/// The last release that does not announce itself in a handshake.
pub(crate) const LAST_UNANNOUNCED_RELEASE: Release = Release(0, 4, 0);
