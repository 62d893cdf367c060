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
    /// For some rows, the id that an earlier release made of them.
    pub former_ids: BTreeMap<FlowId, FlowId>,
    /// What a person should know about the rows as a whole.
    pub notices: Vec<String>,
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

    /// Gives rows their former ids where such a flow `is_running` and no other row has that id.
    pub(super) fn keep_former_ids(&mut self, is_running: impl Fn(&FlowId) -> bool) {
        let mut kept = Vec::new();
        for (current, former) in std::mem::take(&mut self.former_ids) {
            if !is_running(&former) || is_running(&current) || self.has(&former) {
                continue;
            }
            match self.good.remove(&current) {
                Some(document) => {
                    drop(self.good.insert(former.clone(), Box::new(Document { id: former.clone(), ..*document })))
                }
                None => drop(self.spoiled.insert(former.clone())),
            }
            kept.push((current, former));
        }
        if let Some((current, former)) = kept.first() {
            let others = if kept.len() > 1 { format!(" and {} more", kept.len() - 1) } else { String::new() };
            self.notices.push(format!(
                "release 0.2.0 misread the id of {former}{others}, which would now be {current}; such a flow keeps its id \
                 and its position. To keep them in a rebuilt cluster, too, write the former value in quotes in its row"
            ));
        }
    }

    /// True if a row is for this flow, good or bad.
    pub(super) fn has(&self, id: &FlowId) -> bool {
        self.good.contains_key(id) || self.spoiled.contains(id)
    }
}
