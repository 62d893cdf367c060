//! Chooses the version that the rollback of a catalog restores.

use tenure_control::{
    catalog::{EarlierVersion, NoVersion},
    cluster_state::ClusterState,
};
use tenure_document::id::CatalogName;

use super::BackendError;

/// Returns the version that a rollback of the catalog restores, or `None` if the catalog already has its document.
///
/// # Errors
/// Fails if there is no such version.
pub fn rollback_target<'s>(
    state: &'s ClusterState,
    name: &CatalogName,
    to: Option<u64>,
) -> Result<Option<&'s EarlierVersion>, BackendError> {
    let missing = || BackendError::NotFound { kind: "catalog", name: name.to_string() };
    let catalog = &state.catalogs.get(name).ok_or_else(missing)?.value;
    catalog.rollback_target(to).map_err(|missing| {
        BackendError::WrongState(match missing {
            NoVersion::NoneEarlier => format!("{name} has no earlier version that has reached all flows; choose one from `tenure catalog history {name}` \
                 with --to, or apply the document that it should have"),
            NoVersion::Unknown(number) => {
                format!(
                    "{name} has no version {number}; `tenure catalog history {name}` lists the versions that are kept"
                )
            }
        })
    })
}
