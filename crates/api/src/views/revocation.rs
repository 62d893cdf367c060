//! Revoked API tokens.

use serde::{Deserialize, Serialize};
use tenure_control::store_entry::revocations::Revocation;
use utoipa::ToSchema;

use super::StampView;

/// The cluster's revocations of API tokens.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RevocationPage {
    /// The revocations, oldest first.
    pub revocations: Vec<RevocationView>,
}

/// The revocation of the API tokens that have one name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RevocationView {
    /// The name of the tokens.
    pub name: String,
    /// The latest creation time of a revoked token, in Unix milliseconds. Later tokens with this name are valid.
    pub through_ms: i64,
    /// When the tokens were revoked, and by whom.
    #[serde(flatten)]
    pub stamp: StampView,
}

impl From<&Revocation> for RevocationView {
    fn from(Revocation { name, through_ms, stamp }: &Revocation) -> RevocationView {
        RevocationView { name: name.clone(), through_ms: *through_ms, stamp: stamp.into() }
    }
}
