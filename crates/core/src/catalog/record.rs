//! What the store keeps of a catalog.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use super::{CatalogDocument, ChangedFields};
use crate::{
    id::{CatalogName, FlowId, Revision},
    moment::Dice,
};

/// What a person wants.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Catalog {
    /// As applied, its secrets sealed.
    pub document: CatalogDocument,
    /// Its flows are to be removed, and then the record.
    #[serde(default)]
    pub forget: bool,
}

/// The catalog that a flow belongs to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Owner {
    /// Its name.
    pub catalog: CatalogName,
    /// The revision that created its record: a new catalog of an old name owns nothing.
    pub created: Revision,
}

/// What the next reader has to know when this one dies. Created and removed with its catalog.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CatalogSync {
    /// Removals without approval in each of the last hours, the present one first.
    pub removed: Vec<usize>,
    /// What is left of a list of removals that a person approved.
    pub approved: Option<ListDigest>,
    /// The last wave of changes, until it has gone well.
    pub wave: Option<Wave>,
    /// Rises when a person asks for a read.
    pub asked: u64,
    /// Earlier waves that failed, oldest first. Each holds the changes that touch one of its fields.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parked: Vec<Wave>,
}

impl CatalogSync {
    /// Ends the wave with that digest, so that the changes that it holds go on. False if there is no such wave.
    pub fn approve_wave(&mut self, digest: ListDigest) -> bool {
        let before = self.parked.len();
        self.parked.retain(|wave| wave.digest() != digest);
        self.wave.take_if(|wave| wave.digest() == digest).is_some() || self.parked.len() < before
    }
}

/// Running flows that are changed together.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Wave {
    /// Which, in the order of their ids.
    pub flows: Vec<FlowId>,
    /// When it was decided. A wave takes several commits: a flow whose record is not later still has its turn.
    pub since: Revision,
    /// The fields that it changes in their documents.
    #[serde(default, skip_serializing_if = "ChangedFields::is_unknown")]
    pub fields: ChangedFields,
}

/// Names a set of flows: the sum of their ids' hashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ListDigest(u32);

impl ListDigest {
    /// Of these flows, in any order.
    pub fn of<'a>(flows: impl IntoIterator<Item = &'a FlowId>) -> ListDigest {
        let hash = |id: &FlowId| Dice::from_seed(1).fork(id.as_str()).roll() as u32;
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
