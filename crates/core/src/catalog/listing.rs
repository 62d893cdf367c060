//! One whole read of a catalog's source, its rows made into flow documents.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{flow::Document, id::FlowId};

/// A row of which no flow can be made.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BadRow {
    /// The flow that it is for; none if that cannot be told.
    pub flow: Option<FlowId>,
    /// What is wrong, for people.
    pub why: String,
}

/// All rows of one read.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Listing {
    // Boxed, because a half-full tree of a hundred thousand documents would take twice their room.
    pub(super) good: BTreeMap<FlowId, Box<Document>>,
    pub(super) bad: Vec<BadRow>,
    /// The flows of bad rows.
    pub(super) spoiled: BTreeSet<FlowId>,
}

impl Listing {
    /// Takes in a row. Of several with one id none counts: their order is by chance.
    pub fn add(&mut self, row: Result<Document, BadRow>) {
        let twice = |id: &FlowId| BadRow { flow: Some(id.clone()), why: "another row has the same id".to_owned() };
        let bad = match row {
            Ok(document) if self.has(&document.id) => twice(&document.id),
            Ok(document) => return drop(self.good.insert(document.id.clone(), Box::new(document))),
            Err(bad) => bad,
        };
        if let Some(id) = &bad.flow {
            self.bad.extend(self.good.remove(id).map(|_| twice(id)));
            self.spoiled.insert(id.clone());
        }
        self.bad.push(bad);
    }

    /// The documents of the good rows, in the order of their ids.
    pub fn documents(&self) -> impl Iterator<Item = &Document> {
        self.good.values().map(|document| &**document)
    }

    /// True if a row is for this flow, good or bad.
    pub(super) fn has(&self, id: &FlowId) -> bool {
        self.good.contains_key(id) || self.spoiled.contains(id)
    }
}
