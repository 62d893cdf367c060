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
    /// If the row's id is filled in but invalid: that id, trimmed and in lower case. `flow` is none then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invalid_id: Option<String>,
}

impl BadRow {
    /// A bad row with a valid id.
    pub fn of(flow: FlowId, why: String) -> BadRow {
        BadRow { flow: Some(flow), why, invalid_id: None }
    }

    /// True if the row has no id at all, so that it could be the row of any flow.
    pub fn lacks_id(&self) -> bool {
        self.flow.is_none() && self.invalid_id.is_none()
    }
}

/// A row that release 0.2.0 read differently.
#[derive(Clone, PartialEq, Debug)]
struct FormerReading {
    /// The flow that it made of the row.
    document: Box<Document>,
    /// The id that the row has now, if it is selected and has one.
    current: Option<FlowId>,
    is_bad_now: bool,
    /// Its reading was wrong, so only an id or a sink is worth keeping.
    was_wrong: bool,
}

/// All rows of one read.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Listing {
    // Boxed, because a half-full tree of a hundred thousand documents would take twice their room.
    pub(super) good: BTreeMap<FlowId, Box<Document>>,
    pub(super) bad: Vec<BadRow>,
    /// The flows of bad rows.
    pub(super) spoiled: BTreeSet<FlowId>,
    /// The flows that rows with an invalid id resemble. They do not count as missing.
    pub(super) resembled: BTreeSet<FlowId>,
    formers: Vec<FormerReading>,
    /// What a person should know about the rows as a whole.
    pub notices: Vec<String>,
}

impl Listing {
    /// Takes in a row. Of several with one id none counts: their order is by chance.
    pub fn add(&mut self, row: Result<Document, BadRow>) {
        let twice = |id: &FlowId| BadRow::of(id.clone(), "another row has the same id".to_owned());
        let bad = match row {
            Ok(document) if self.has(&document.id) => twice(&document.id),
            Ok(document) => return drop(self.good.insert(document.id.clone(), Box::new(document))),
            Err(bad) => bad,
        };
        if let Some(id) = &bad.flow {
            self.bad.extend(self.good.remove(id).map(|_| twice(id)));
            self.spoiled.insert(id.clone());
        }
        self.resembled.extend(bad.invalid_id.as_deref().and_then(|id| FlowId::new(id).ok()));
        self.bad.push(bad);
    }

    /// The documents of the good rows, in the order of their ids.
    pub fn documents(&self) -> impl Iterator<Item = &Document> {
        self.good.values().map(|document| &**document)
    }

    /// Notes the flow that release 0.2.0 made of a row, which now gives `row`.
    pub fn add_former(&mut self, document: Document, row: Option<&Result<Document, BadRow>>, was_wrong: bool) {
        if row.is_none_or(|row| row.as_ref() != Ok(&document)) {
            let current =
                row.and_then(|row| row.as_ref().map_or_else(|bad| bad.flow.clone(), |it| Some(it.id.clone())));
            let is_bad_now = row.is_some_and(Result::is_err);
            self.formers.push(FormerReading { document: Box::new(document), current, is_bad_now, was_wrong });
        }
    }

    /// Keeps the former reading of each row whose flow would otherwise lose its position or be removed. `stored` gives
    /// the documents of the catalog's flows.
    pub(super) fn keep_former_readings<'s>(&mut self, stored: impl Fn(&FlowId) -> Option<&'s Document>) {
        let mut kept = Vec::new();
        for FormerReading { document, current, is_bad_now, was_wrong } in std::mem::take(&mut self.formers) {
            let Some(running) = stored(&document.id) else { continue };
            let is_kept = if current.as_ref() == Some(&document.id) {
                let moves = |now: &Document| running.sink == document.sink && now.sink != document.sink;
                self.good.get(&document.id).is_some_and(|now| moves(now) || !was_wrong && *running == *document)
            } else {
                !self.has(&document.id) && current.as_ref().is_none_or(|id| stored(id).is_none())
            };
            if !is_kept {
                continue;
            }
            kept.push(document.id.clone());
            if is_bad_now || current.is_some_and(|id| self.good.remove(&id).is_none()) {
                self.spoiled.insert(document.id);
            } else {
                self.good.insert(document.id.clone(), document);
            }
        }
        if let Some(first) = kept.first() {
            let others = if kept.len() > 1 { format!(" and {} more", kept.len() - 1) } else { String::new() };
            self.notices.push(format!(
                "release 0.2.0 read a value in the row of {first}{others} differently, such as 007 in YAML or 2.0 in \
                 CSV; the flow keeps that reading, and with it its position. Write the value that the flow uses in \
                 quotes in its row, so that it also holds in a rebuilt cluster"
            ));
        }
    }

    /// True if a row is for this flow, good or bad.
    pub(super) fn has(&self, id: &FlowId) -> bool {
        self.good.contains_key(id) || self.spoiled.contains(id)
    }
}
