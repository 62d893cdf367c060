//! The transfers that nodes of the previous release cannot handle.
//!
//! Last release that needs this: 0.4.0

use tenure_document::release::Release;

use super::Transfer;

/// The first release whose nodes understand the tokens and the non-finite transfers of Catena-X, and keep a consumer's
/// flow running when its token is replaced.
const CATENA_X_RELEASE: Release = Release(0, 5, 0);

/// True if a node of this release is too old for the transfers of Catena-X.
pub fn lacks_catena_x(release: Release) -> bool {
    release < CATENA_X_RELEASE
}

impl Transfer {
    /// Returns the oldest release that handles this transfer correctly. Any release can keep one that has ended.
    pub(in crate::store_entry) fn needs(&self) -> Release {
        let is_new = self.is_non_finite || self.gateway.as_ref().is_some_and(|gateway| gateway.is_catena_x);
        if is_new && !self.notified { CATENA_X_RELEASE } else { Release::default() }
    }
}
