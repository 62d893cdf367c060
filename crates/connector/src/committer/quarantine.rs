//! Keeps the batches for a failing table out of other tables' transactions, each of which they would abort.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tenure_document::moment::Moment;

use super::{Group, MAX_BYTES, MAX_FLOWS, MAX_ROWS, Payload, Target, Ticket, entry::Entry};

/// How long a table's error is remembered.
const QUARANTINE_PERIOD: Duration = Duration::from_secs(10 * 60);

/// The tables whose latest transaction has failed, or that need small transactions.
#[derive(Debug, Default)]
pub(super) struct Quarantine(BTreeMap<Target, FailedTable>);

#[derive(Debug)]
struct FailedTable {
    until: Moment,
    /// The limit for one transaction, if a larger one has failed because of its size.
    max_rows: Option<usize>,
    waiting: Option<WaitingGroup>,
}

/// The queued group to which a table's next batches are added.
#[derive(Debug)]
struct WaitingGroup {
    first: Ticket,
    rows: usize,
    bytes: usize,
}

impl Quarantine {
    /// Notes that a transaction has failed because of the tables of these batches.
    pub(super) fn failed<P: Payload>(&mut self, now: Moment, entries: &[Entry<P>], max_rows: Option<usize>) {
        for entry in entries {
            let new = FailedTable { until: now, max_rows, waiting: None };
            let table = self.0.entry(Target::clone(&entry.submission.target)).or_insert(new);
            table.until = now.after(QUARANTINE_PERIOD);
            table.max_rows = table.max_rows.into_iter().chain(max_rows).min();
        }
    }

    /// Notes that these batches are committed.
    pub(super) fn committed<P: Payload>(&mut self, entries: &[Entry<P>]) {
        self.0.retain(|target, it| it.max_rows.is_some() || entries.iter().all(|it| it.submission.target != *target));
    }

    /// Moves the batches for failing tables from `entries` to `queue`, in groups that have one table each. A group grows
    /// until it starts, because each attempt may have to wait for a lock.
    pub(super) fn separate<P: Payload>(&mut self, now: Moment, entries: &mut Group<P>, queue: &mut VecDeque<Group<P>>) {
        self.0.retain(|_, table| now < table.until);
        if self.0.is_empty() {
            return;
        }
        for entry in Vec::from_iter(entries.extract_if(.., |it| self.0.contains_key(&it.submission.target))) {
            let (load, ticket) = (&entry.submission.load, entry.submission.ticket);
            let Some(table) = self.0.get_mut(&entry.submission.target) else { continue };
            let max_rows = table.max_rows.unwrap_or(MAX_ROWS);
            let has_room = |waiting: &&mut WaitingGroup| {
                waiting.rows + load.rows() <= max_rows && waiting.bytes + load.weight() <= MAX_BYTES
            };
            if let Some(waiting) = table.waiting.as_mut().filter(has_room)
                && let Some(group) = queue.iter_mut().rfind(|group| waiting.is(group) && group.len() < MAX_FLOWS)
            {
                (waiting.rows, waiting.bytes) = (waiting.rows + load.rows(), waiting.bytes + load.weight());
                group.push(entry);
            } else {
                table.waiting = Some(WaitingGroup { first: ticket, rows: load.rows(), bytes: load.weight() });
                queue.push_back(vec![entry]);
            }
        }
    }

    /// Notes that a group has left the queue. If it returns, it may be part of a search for a bad batch.
    pub(super) fn started<P: Payload>(&mut self, group: &Group<P>) {
        if let Some(table) = group.first().and_then(|entry| self.0.get_mut(&entry.submission.target)) {
            table.waiting.take_if(|waiting| waiting.is(group));
        }
    }
}

impl WaitingGroup {
    fn is<P: Payload>(&self, group: &Group<P>) -> bool {
        group.first().is_some_and(|entry| entry.submission.ticket == self.first)
    }
}
