//! Catalogs. A catalog is a list of feeds that is read from an external system, plus a template that turns each row
//! into a flow.
//!
//! ```text
//!   source --rows--> template --Listing--> Survey --> Reconciler --CatalogCommit--> flow records
//!                                       (differences)   (removals, waves)
//! ```
//!
//! The external system may return wrong data. Changes are therefore applied in groups of flows, called waves, and never
//! to all flows at once.

mod baseline;
mod carried;
mod diff;
mod effects;
mod hosts;
mod listing;
mod listing_secrets;
mod misread;
pub mod reconciler;
mod removals;
pub mod split;
mod status;
mod survey;
mod waves;

pub use baseline::{ColumnValues, FlowOutput};
pub use diff::{FieldChange, restored_fields};
pub use hosts::{HostApprovals, HostLocations};
pub use listing::Listing;
pub use status::{CatalogStatus, HeldFlows, MissingRow, MissingRows, PendingWave, RemovalPlan};
pub use survey::Survey;
pub use waves::{Activity, may_run_old_document};

pub use crate::store_entry::{
    catalog::{Catalog, CatalogSync, ListDigest, MAX_APPROVED_HOSTS, NoVersion, Owner},
    changed_fields::ChangedFields,
    harm::{Harm, HarmedFlows},
    history::{CatalogAction, EarlierVersion, Stamp, Version},
    rollout::{Baseline, RecordCounts, Rollout, Wave, WaveKind},
};

/// A catalog always tolerates this number of bad rows, removed flows or failed flows. Its other limits are
/// proportional, and would be too strict for a small catalog.
const MIN_TOLERATED: usize = 3;
