//! Checks the audit trail, which records every change to a fence row. The database serialises changes to a row, so
//! within one flow the entry IDs are in commit order.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::{
    fence::{Fence, Fences, TABLE},
    finding::Finding,
    watch::{impossible, short, went_back},
};

/// The name of the audit trail's table.
pub const AUDIT_TABLE: &str = "tenure_fence_audit";

/// One entry of the audit trail.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TrailEntry {
    /// The entry's ID.
    pub id: i64,
    /// The fence row before the change. `None` if the change created the row, or if the entry records a row that
    /// existed before auditing started.
    pub old: Option<Fence>,
    /// The fence row after the change, or `None` if it was deleted.
    pub new: Option<Fence>,
    /// Whether the entry records a row that already existed when the trail was started.
    pub baseline: bool,
}

/// Counts of what the audit trail covers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct TrailSummary {
    /// The number of changes checked.
    pub changes: usize,
    /// The number of changes that were claims.
    pub claims: usize,
    /// The number of fence row changes that committed a batch of records.
    pub batches: usize,
    /// The number of flows in the trail.
    pub flows: usize,
}

/// Checks an audit trail one entry at a time, in order of ID.
#[derive(Debug, Default)]
pub struct Trail {
    summary: TrailSummary,
    /// Maps each flow to the ID of its latest audit trail entry and to its fence row after that entry. The row is
    /// `None` if it was deleted.
    last: BTreeMap<String, (i64, Option<Fence>)>,
    findings: Vec<Finding>,
}

impl Trail {
    /// Checks the next entry.
    pub fn add(&mut self, entry: TrailEntry) {
        let TrailEntry { id, old, new, baseline } = entry;
        let Some(flow) = old.as_ref().or(new.as_ref()).map(|fence| fence.flow.clone()) else { return };
        let mut found = Vec::new();
        if !baseline {
            self.summary.changes += 1;
            found.extend(self.broken(&flow, old.as_ref()));
            found.extend(self.change(old.as_ref(), new.as_ref()));
        }
        let place = format!("{AUDIT_TABLE} #{id}");
        self.findings.extend(found.into_iter().map(|finding| Finding { place: place.clone(), ..finding }.of(&flow)));
        self.last.insert(flow, (id, new));
    }

    /// Finishes the check. The current fence rows must match the last entries of the trail.
    pub fn end(mut self, now: &Fences) -> (TrailSummary, Vec<Finding>) {
        self.summary.flows = self.last.len();
        for (flow, (id, last)) in &self.last {
            if last.as_ref() != now.get(flow) {
                let place = format!("{AUDIT_TABLE} #{id}");
                self.findings.push(unseen(&place, last.as_ref(), now.get(flow)).of(flow));
            }
        }
        for flow in now.keys().filter(|flow| !self.last.contains_key(*flow)) {
            self.findings.push(unseen(TABLE, None, now.get(flow)).of(flow));
        }
        (self.summary, self.findings)
    }

    /// Returns a finding if a change is missing from the audit trail. `old` is the fence row before the current entry.
    /// It must equal the fence row after the flow's previous entry.
    fn broken(&self, flow: &str, old: Option<&Fence>) -> Option<Finding> {
        let last = self.last.get(flow).and_then(|(_, last)| last.as_ref());
        (last != old).then(|| unseen("", last, old))
    }

    fn change(&mut self, old: Option<&Fence>, new: Option<&Fence>) -> Vec<Finding> {
        match (old, new) {
            (Some(old), Some(new)) => self.update(old, new),
            (None, Some(new)) => {
                self.summary.claims += 1;
                made(new).into_iter().collect()
            }
            (Some(_), None) | (None, None) => {
                let remedy = "Tenure never deletes fence rows; the next holder will start without a position and \
                    store everything again";
                vec![Finding::violation("fence_lost", "", "the fence row was deleted", remedy)]
            }
        }
    }

    /// Checks an update to a fence row. There are two kinds of update. When the current holder commits a batch, the
    /// batch number increases by one. When a node claims the fence, the token changes and the batch number stays the
    /// same.
    fn update(&mut self, old: &Fence, new: &Fence) -> Vec<Finding> {
        let mut found = went_back(old, new);
        found.extend(impossible(old, new));
        if new.seq > old.seq {
            self.summary.batches += 1;
            found.extend(batch(old, new));
        } else {
            self.summary.claims += 1;
        }
        found
    }
}

fn batch(old: &Fence, new: &Fence) -> Vec<Finding> {
    let by_hand = "the fence row was edited manually";
    let mut found = Vec::new();
    if new.seq != old.seq + 1 {
        let what = format!("the batch number jumped from {} to {}", old.seq, new.seq);
        found.push(Finding::violation("seq_jumped", "", what, by_hand));
    }
    if new.token != old.token {
        let what = format!(
            "batch {} was written with token {} by holder {}, but the fence held token {} at the time",
            new.seq,
            new.token,
            short(&new.holder),
            old.token
        );
        found.push(Finding::violation("batch_without_claim", "", what, by_hand));
    }
    if new.origin != old.origin {
        let what = format!(
            "batch {} changed the origin (the counter of restarts from scratch) from {} to {}",
            new.seq, old.origin, new.origin
        );
        found.push(Finding::violation("batch_without_claim", "", what, by_hand));
    }
    found
}

fn made(new: &Fence) -> Option<Finding> {
    (new.seq != 0).then(|| {
        let what = format!("the fence row was created with batch number {}", new.seq);
        Finding::violation(
            "seq_jumped",
            "",
            what,
            "Tenure always creates a fence row with batch number 0, so this row was written manually",
        )
    })
}

/// Returns the finding for a change that is missing from the audit trail.
fn unseen(place: &str, from: Option<&Fence>, to: Option<&Fence>) -> Finding {
    let describe = |fence: Option<&Fence>| match fence {
        Some(fence) => format!("token {} batch {}", fence.token, fence.seq),
        None => "no row".to_owned(),
    };
    let what = match (describe(from), describe(to)) {
        (from, to) if from == to => format!("the fence row ({to}) was changed without an audit entry"),
        (from, to) => format!("the fence changed from {from} to {to} without an audit entry"),
    };
    let remedy = "auditing was disabled for a while, the audit table was emptied, or the sink was rolled back";
    Finding::violation("trail_broken", place, what, remedy)
}

#[cfg(test)]
mod tests;
