//! The tables `tenure_rejected` and `tenure_gaps` of a simulated database.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tenure_document::{
    id::FlowId,
    token::{Holder, Token},
};
use tenure_flow_rules::gap::{Gap, GapKey, SinkTime};

use super::{Database, Part, Table};
use crate::{event::Event, executor::lock, time::Time};

/// A row of `tenure_rejected`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RejectedRecord {
    /// The row's ID, which is unique within its flow.
    pub id: usize,
    /// The number of the record.
    pub record: u64,
    /// The fencing token under which the record was rejected.
    pub token: Token,
    /// When the record was rejected.
    pub at: Time,
}

/// The rows of `tenure_gaps`.
#[derive(Default)]
pub(super) struct GapRows {
    rows: BTreeMap<FlowId, BTreeMap<GapKey, Gap>>,
    /// The recent writes, which a failover can lose, each with the row that it replaced.
    undo: Vec<(Time, FlowId, GapKey, Option<Gap>)>,
}

impl GapRows {
    fn write(&mut self, now: Time, gap: Gap, max_lag: Duration) {
        self.undo.retain(|(at, ..)| now.since(*at) <= max_lag);
        let (flow, key) = (gap.flow.clone(), gap.key);
        let replaced = self.rows.entry(flow.clone()).or_default().insert(key, gap);
        self.undo.push((now, flow, key, replaced));
    }

    /// Undoes the writes after `cutoff`, and returns the flows that they belonged to.
    pub(super) fn rewind(&mut self, cutoff: Time) -> BTreeSet<FlowId> {
        let kept = self.undo.partition_point(|(at, ..)| *at <= cutoff);
        let mut flows = BTreeSet::new();
        for (_, flow, key, replaced) in self.undo.split_off(kept).into_iter().rev() {
            let rows = self.rows.entry(flow.clone()).or_default();
            match replaced {
                Some(gap) => rows.insert(key, gap),
                None => rows.remove(&key),
            };
            flows.insert(flow);
        }
        flows
    }
}

impl Table {
    /// Returns the rejected records that no replay has deleted, oldest first.
    pub(super) fn rejected(&self) -> Vec<RejectedRecord> {
        let deleted: BTreeSet<usize> = self.deleted.iter().copied().collect();
        self.aside.iter().filter(|row| !deleted.contains(&row.id)).copied().collect()
    }

    /// Stores a batch. Returns an event if the batch deletes or contains a record that was rejected earlier.
    pub(super) fn store(&mut self, now: Time, part: &Part) -> Option<Event> {
        let is_replay = !part.replayed.is_empty();
        let was_rejected = |record: &u64| is_replay || self.aside.iter().any(|row| row.record == *record);
        let stored: Vec<u64> = part.records.iter().copied().filter(was_rejected).collect();
        let rejected: Vec<u64> = part.aside.iter().copied().filter(was_rejected).collect();
        let mut deleted = Vec::new();
        if is_replay {
            for row in self.rejected().into_iter().filter(|row| part.replayed.contains(&row.id)) {
                self.deleted.push(row.id);
                deleted.push(row.record);
            }
            self.replayed.extend(&part.records);
        } else {
            self.records.extend(&part.records);
            self.writers.resize(self.records.len(), (part.token, part.holder));
        }
        self.possible_duplicates.extend(&part.possible_duplicates);
        for &record in &part.aside {
            self.aside.push(RejectedRecord { id: self.aside.len(), record, token: part.token, at: now });
        }
        (is_replay || !stored.is_empty() || !rejected.is_empty()).then(|| Event::Replayed {
            flow: part.flow.clone(),
            token: part.token,
            deleted,
            stored,
            rejected,
        })
    }
}

impl Database {
    /// Returns a flow's rejected records, oldest first.
    pub fn rejected(&self, flow: &FlowId) -> Vec<RejectedRecord> {
        lock(&self.inner).tables.get(flow).map(Table::rejected).unwrap_or_default()
    }

    /// Returns the numbers of the records that replays have stored in a flow's table.
    pub fn replayed(&self, flow: &FlowId) -> Vec<u64> {
        lock(&self.inner).tables.get(flow).map(|table| table.replayed.clone()).unwrap_or_default()
    }

    /// Returns the records of a live feed that were rejected as possible duplicates.
    pub fn possible_duplicates(&self, flow: &FlowId) -> Vec<u64> {
        lock(&self.inner).tables.get(flow).map(|table| table.possible_duplicates.clone()).unwrap_or_default()
    }

    /// Returns the writer of each row that contains the record, oldest first.
    pub fn writers(&self, flow: &FlowId, record: u64) -> Vec<(Token, Holder)> {
        let inner = lock(&self.inner);
        let rows = inner.tables.get(flow).into_iter().flat_map(|table| table.records.iter().zip(&table.writers));
        rows.filter(|(other, _)| **other == record).map(|(_, writer)| *writer).collect()
    }

    /// Returns a flow's gaps, oldest first.
    pub fn gaps(&self, flow: &FlowId) -> Vec<Gap> {
        lock(&self.inner).gaps.rows.get(flow).into_iter().flat_map(BTreeMap::values).cloned().collect()
    }

    /// Makes a flow's table accept the records for which `is_repaired` returns true.
    pub fn repair(&self, flow: &FlowId, is_repaired: impl Fn(u64) -> bool) {
        if let Some(poison) = lock(&self.inner).poison.get_mut(flow) {
            poison.retain(|record, _| !is_repaired(*record));
        }
    }

    /// Returns whether the server accepts requests.
    pub fn is_up(&self) -> bool {
        lock(&self.inner).down == 0
    }

    /// Returns the time on the server's clock, and the latest gap of each flow that has one.
    pub fn latest_gaps(&self, flows: &[FlowId]) -> (SinkTime, Vec<Gap>) {
        let inner = lock(&self.inner);
        let latest = |flow: &FlowId| inner.gaps.rows.get(flow)?.values().next_back().cloned();
        (self.executor.now().on_sink_clock(), flows.iter().filter_map(latest).collect())
    }

    /// Inserts or replaces gaps on behalf of the process `writer`.
    pub fn write_gaps(&self, writer: Holder, gaps: Vec<Gap>) {
        for gap in gaps {
            let is_late = {
                let inner = &mut *lock(&self.inner);
                inner.gaps.write(self.executor.now(), gap.clone(), inner.max_lag);
                inner.rows.get(&gap.flow).is_none_or(|row| row.holder != writer)
            };
            self.history.record(Event::GapWritten { gap: Box::new(gap), is_late });
        }
    }
}
