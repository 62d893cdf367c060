//! The records that the store keeps for a catalog.

use std::{collections::BTreeSet, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use super::changed_fields::ChangedFields;
use crate::{
    catalog_document::CatalogDocument,
    id::{CatalogName, FlowId, Revision},
    moment::Rng,
};

/// The stored definition of a catalog.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Catalog {
    /// The document as applied, with its secrets sealed.
    pub document: CatalogDocument,
    /// Whether the catalog is being removed. Its flows are removed first, and then this record.
    #[serde(default)]
    pub forget: bool,
}

/// The catalog that a flow belongs to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Owner {
    /// The catalog's name.
    pub catalog: CatalogName,
    /// The revision at which the catalog's store entry was created. It distinguishes catalogs that reuse a name, so
    /// that a new catalog does not own the flows of a removed one.
    pub created: Revision,
}

/// The part of a catalog's reconciliation state that is stored, so that the next coordinator can continue after a
/// failover. This record is created and removed together with the catalog.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CatalogSync {
    /// The number of flows that the catalog removed without an operator's approval, for each recent hour. The current
    /// hour comes first.
    pub removed: Vec<usize>,
    /// A digest of the flows whose removal has been approved but not carried out yet.
    pub approved: Option<ListDigest>,
    /// The group of flows that the catalog is currently changing (a wave). It is kept until the change has succeeded.
    pub wave: Option<Wave>,
    /// The number of times that a user has requested a read of the catalog.
    #[serde(rename = "asked")]
    pub reads_requested: u64,
    /// Earlier waves that failed, oldest first. A wave is a change that the catalog applies to a group of flows
    /// together. A failed wave blocks further changes to the document fields that it changed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parked: Vec<Wave>,
    /// Whether all flows that the catalog changes carry their positions over. `apply --keep-positions` sets it, and it is
    /// cleared once the flows that the change has not reached fit into `keeps_positions_of`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_positions: bool,
    /// The flows that `apply --keep-positions` has not reached yet. Release 0.3.0 ignores this field.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub keeps_positions_of: BTreeSet<FlowId>,
}

impl CatalogSync {
    /// Returns whether the catalog's next change of `flow` carries the flow's position over.
    pub fn keeps_position(&self, flow: &FlowId) -> bool {
        self.keeps_positions || self.keeps_positions_of.contains(flow)
    }

    /// Returns whether a request to carry positions over still applies to any flow.
    pub fn keeps_any_position(&self) -> bool {
        self.keeps_positions || !self.keeps_positions_of.is_empty()
    }

    /// Approves the wave that has the given digest, which unblocks the catalog's later changes. A wave is a group of
    /// flows that are changed together. Returns false if no wave has that digest.
    pub fn approve_wave(&mut self, digest: ListDigest) -> bool {
        let before = self.parked.len();
        self.parked.retain(|wave| wave.digest() != digest);
        self.wave.take_if(|wave| wave.digest() == digest).is_some() || self.parked.len() < before
    }
}

/// A group of running flows to which a catalog applies its changes at the same time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Wave {
    /// The IDs of the flows that the catalog changes together in this wave, sorted.
    pub flows: Vec<FlowId>,
    /// The revision at which the change to this group of flows was planned. Applying the change can take several
    /// commits. A flow still needs the change if its store entry has not been modified after this revision.
    pub since: Revision,
    /// The flow document fields that the catalog changes in this group of flows.
    #[serde(default, skip_serializing_if = "ChangedFields::is_unknown")]
    pub fields: ChangedFields,
}

impl Wave {
    /// Returns a digest of the wave's flow IDs. An approval uses this digest to identify the wave.
    pub(crate) fn digest(&self) -> ListDigest {
        ListDigest::of(&self.flows)
    }
}

/// Identifies a set of flows by the sum of the hashes of their IDs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ListDigest(u32);

impl ListDigest {
    /// Computes the digest of the given flows. Their order does not matter.
    pub fn of<'a>(flows: impl IntoIterator<Item = &'a FlowId>) -> ListDigest {
        let hash = |id: &FlowId| Rng::from_seed(1).fork(id.as_str()).next_u64() as u32;
        ListDigest(flows.into_iter().map(hash).fold(0, u32::wrapping_add))
    }
}

impl fmt::Display for ListDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl FromStr for ListDigest {
    type Err = String;

    fn from_str(text: &str) -> Result<ListDigest, String> {
        let wrong = |_| format!("{text:?} is not a digest; `tenure catalog show` prints one, such as 7f3a91c2");
        u32::from_str_radix(text, 16).map(ListDigest).map_err(wrong)
    }
}
