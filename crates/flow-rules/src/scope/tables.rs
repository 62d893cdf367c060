//! A change of scope in a database.
//!
//! A claim that finds another scope only raises the fence, so that the position no longer changes. The sink then collects
//! the [`TableFacts`], and stores the [`TableSwitched`] in one atomic write, provided that it still holds the fence.
//!
//! What must be remembered is stored in *notes*: additional rows of the fence table, with their text in `about`. Notes
//! need no other privileges than fences do, and earlier releases take them for the fences of unknown flows.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tenure_document::{
    id::FlowId,
    moment::Rng,
    token::{Holder, Token},
};

use super::{FormerPosition, ScopeSwitch, Switched, TABLE_SEPARATOR, joined, overlap, remainder, split, tables_in};
use crate::gap::FenceBefore;

/// The start of the key of every note.
pub const NOTE_PREFIX: &str = "tenure_former.";
/// The fencing token in every note.
pub const NOTE_TOKEN: Token = Token { lineage: 0, epoch: 1, attempt: 0 };
/// The holder in every note.
pub const NOTE_HOLDER: Holder = Holder(0);
/// Maximum number of characters of a flow's ID in the key of its note, which must itself be a valid flow ID.
const MAX_KEY_ID_CHARS: usize = 80;

/// A fence that was just claimed, and whose position has another scope than the flow.
#[derive(Clone, Copy, Debug)]
pub struct TableSwitch<'s> {
    /// The flow that has claimed the fence.
    pub flow: &'s FlowId,
    /// The token of the claim.
    pub token: Token,
    /// The `origin` in the flow's record.
    pub requested_origin: u64,
    /// See [`ScopeHistory::carried`](super::ScopeHistory::carried).
    pub carried: &'s [String],
    /// The flow's scope.
    pub to: &'s str,
    /// The scope in the fence.
    pub from: &'s str,
    /// The position in the fence.
    pub position: Option<&'s str>,
    /// The `origin` in the fence.
    pub origin: u64,
}

/// What the database knows about a [`TableSwitch`]. `is_empty` must be read before `notes`.
#[derive(Debug, Default)]
pub struct TableFacts {
    /// Maps the names in [`TableSwitch::tables`] to a spelling that is unique for the table. A name that is absent has
    /// no other spelling.
    pub names: BTreeMap<String, String>,
    /// Whether the table that [`TableSwitch::table`] returns is known to be missing or to have no rows.
    pub is_empty: bool,
    /// The existing notes among [`TableSwitch::note_keys`].
    pub notes: BTreeMap<FlowId, String>,
}

/// The values that a [`TableSwitch`] stores, together with the new scope.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableSwitched {
    /// The fence's new position.
    pub position: Option<String>,
    /// The fence's new `origin`.
    pub origin: u64,
    /// The notes to create or replace, by key.
    pub notes: BTreeMap<FlowId, String>,
    /// The position at which the flow left the table to which it returns. A carried position can differ from it.
    left_at: Option<String>,
}

/// The text of a flow's note.
#[derive(Serialize, Deserialize)]
struct FlowNote {
    /// The fence's `origin` when the note was written.
    origin: u64,
    positions: Vec<FormerPosition>,
}

impl<'s> TableSwitch<'s> {
    /// Returns the flow's table, unless it has several. Such a flow does not start again because a table is empty.
    pub fn table(self) -> Option<&'s str> {
        Some(split(self.to).0).filter(|table| !table.contains(TABLE_SEPARATOR))
    }

    /// Returns the tables whose names the database must resolve.
    pub fn tables(self) -> Vec<&'s str> {
        let scopes = [self.from, self.to].into_iter().chain(self.carried.iter().map(String::as_str));
        scopes.flat_map(tables_in).collect()
    }

    /// Returns the key of the note with the flow's former positions.
    pub fn flow_key(self) -> FlowId {
        let start: String = self.flow.as_str().chars().take(MAX_KEY_ID_CHARS).collect();
        note_key(&format!("flow.{start}"), self.flow.as_str())
    }

    /// Returns the keys of the notes to read. Needs only [`TableFacts::names`].
    pub fn note_keys(self, facts: &TableFacts) -> Vec<FlowId> {
        vec![self.flow_key(), facts.table_key(self.from), facts.table_key(self.to)]
    }

    /// Decides where the flow resumes.
    pub fn decide(self, facts: &TableFacts) -> TableSwitched {
        let (from, to) = (facts.unique(self.from), facts.unique(self.to));
        let carried: Vec<String> = self.carried.iter().map(|scope| facts.unique(scope)).collect();
        let (flow_key, table_key, mut notes) = (self.flow_key(), facts.table_key(self.to), BTreeMap::new());
        // The first flow that returns to an emptied table fills it again. The table's note tells the other flows.
        let is_continued = overlap(&from, &to);
        if facts.is_empty && !is_continued {
            notes.insert(table_key.clone(), format!("{} was empty for {} at {}", split(&to).0, self.flow, self.token));
        }
        let emptied = notes.get(&table_key).or_else(|| facts.notes.get(&table_key));
        let mut former = facts.notes.get(&flow_key).map(|text| self.trusted(text)).unwrap_or_default();
        former.retain(|it| it.about != to || it.was_listed || it.emptied.as_ref() == emptied);

        let is_reset = self.position.is_none() && self.origin > 0 && self.origin == self.requested_origin;
        let is_other_table = split(&from).0 != split(&to).0 && !is_continued;
        let left_at = former.iter().find(|it| is_other_table && overlap(&it.about, &to)).map(|it| it.position.clone());
        let switch = ScopeSwitch { from: &from, position: self.position, to: &to, carried: &carried, is_reset };
        let Switched { position, mut former } = switch.decide(former);
        if let Some(left) = former.iter_mut().find(|it| it.about == from) {
            let key = facts.table_key(self.from);
            left.emptied = notes.get(&key).or_else(|| facts.notes.get(&key)).cloned();
        }
        let origin = self.origin + u64::from(remainder(&from, &to).is_some() && !is_reset);
        if !former.is_empty() || facts.notes.contains_key(&flow_key) {
            notes.insert(flow_key, serde_json::to_string(&FlowNote { origin, positions: former }).unwrap_or_default());
        }
        TableSwitched { position, origin, notes, left_at }
    }

    /// Returns the positions in the flow's note, unless they may be out of date. That is the case if the fence was
    /// deleted, which lowers its `origin`, or if an earlier release has changed the scope, which raises it.
    fn trusted(self, text: &str) -> Vec<FormerPosition> {
        let is_current = |note: &FlowNote| {
            note.origin == self.origin || (note.origin < self.origin && self.origin <= self.requested_origin)
        };
        serde_json::from_str::<FlowNote>(text).ok().filter(is_current).map(|note| note.positions).unwrap_or_default()
    }
}

impl TableSwitched {
    /// Makes the gap that this claim ends begin at the flow's last position in its table, or else at the position from
    /// which the flow resumes. The position of another table says nothing about missing records.
    pub fn correct(&self, before: Option<&mut FenceBefore>) {
        if let Some(before) = before.filter(|_| self.position.is_some()) {
            before.position = self.left_at.clone().or_else(|| self.position.clone());
        }
    }
}

impl TableFacts {
    /// Returns `scope` with the unique spelling of its tables.
    fn unique(&self, scope: &str) -> String {
        let tables = tables_in(scope).map(|table| self.names.get(table).map_or(table, String::as_str));
        format!("{} {}", joined(tables), split(scope).1)
    }

    /// Returns the key of the note that changes whenever the table of `scope` is found empty.
    fn table_key(&self, scope: &str) -> FlowId {
        note_key("table", split(&self.unique(scope)).0)
    }
}

fn note_key(label: &str, subject: &str) -> FlowId {
    let hash = Rng::from_seed(1).fork(subject).next_u64();
    FlowId::new(&format!("{NOTE_PREFIX}{label}.{hash:016x}")).expect("the parts are valid in a flow ID, and short")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets `flow`, whose fence has `origin` and the position 10, change its table. Stores the notes in `facts`.
    fn switch(facts: &mut TableFacts, flow: &str, (from, to): (&str, &str), origin: u64) -> (Option<String>, u64) {
        let (flow, token) = (&FlowId::new(flow).unwrap(), Token::first(1, origin + 1));
        let position = Some("10");
        let switched =
            TableSwitch { flow, token, requested_origin: 0, carried: &[], to, from, position, origin }.decide(facts);
        facts.notes.extend(switched.notes);
        (switched.position, switched.origin)
    }

    #[test]
    fn a_flow_keeps_its_position_if_only_the_spelling_of_its_table_name_changes() {
        let names = [("a".to_owned(), "public.a".to_owned())].into();
        let facts = &mut TableFacts { names, is_empty: true, ..TableFacts::default() };
        assert_eq!(switch(facts, "f", ("a /n", "public.a /n"), 0), (Some("10".to_owned()), 0));
        assert!(facts.notes.is_empty());
    }

    #[test]
    fn all_flows_that_return_to_a_truncated_table_start_from_scratch() {
        let facts = &mut TableFacts::default();
        for flow in ["f", "g"] {
            assert_eq!(switch(facts, flow, ("a /n", "b /n"), 0), (None, 1));
        }
        for (flow, is_empty) in [("f", true), ("g", false)] {
            facts.is_empty = is_empty;
            assert_eq!(switch(facts, flow, ("b /n", "a /n"), 1), (None, 2));
        }
        assert_eq!(switch(facts, "g", ("a /n", "b /n"), 2), (Some("10".to_owned()), 3));
        assert_eq!(switch(facts, "g", ("b /n", "a /n"), 3), (Some("10".to_owned()), 4));
    }

    #[test]
    fn a_saved_position_for_an_earlier_table_is_ignored_if_it_may_be_out_of_date() {
        for origin in [0, 3] {
            let (facts, flow) = (&mut TableFacts::default(), "f".repeat(128));
            switch(facts, &flow, ("a /n", "b /n"), 0);
            assert_eq!(switch(facts, &flow, ("b /n", "a /n"), origin), (None, origin + 1));
        }
    }

    #[test]
    fn the_gap_after_returning_to_a_table_starts_at_the_last_position_in_that_table() {
        let facts = &mut TableFacts::default();
        switch(facts, "f", ("a /n", "b /n"), 0);
        let (flow, token, carried) = (&FlowId::new("f").unwrap(), Token::first(1, 2), ["b /n".to_owned()]);
        let (from, to, position) = ("b /n", "a /n", Some("20"));
        let back = TableSwitch { flow, token, requested_origin: 0, carried: &carried, to, from, position, origin: 1 };
        let mut before = FenceBefore { token, seq: 5, at: 0, position: Some("20".to_owned()) };
        let switched = back.decide(facts);
        switched.correct(Some(&mut before));
        assert_eq!((switched.position.as_deref(), before.position.as_deref()), (Some("20"), Some("10")));
    }
}
