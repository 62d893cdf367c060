//! Checks each commit of a catalog run against the responses that the source really returned, and against the approvals
//! that users gave.

use std::{collections::BTreeSet, time::Duration};

use tenure_control::{
    cluster_state::CoordinatorRecord,
    store_entry::{ClusterRecord, Flow},
};
use tenure_document::id::{FlowId, NodeName};
use tenure_node::records::{KeyKind, decode, keys};
use tenure_store::{Op, Snapshot, Txn};

use super::list::{Answer, FEEDS, List, MARKER, POISON};
use crate::{invariant::Violation, time::Time};

/// A commit may be applied up to this many reads of the list after the read that caused it.
const LATE_BY: usize = 3;

#[derive(Default)]
pub(super) struct Judge {
    /// The catalog's settings `removals.after` and, in the next field, `removals.most`.
    pub(super) after: Duration,
    pub(super) most_percent: usize,
    /// The flows whose removal a user has ever approved. `approved` holds those that have not been removed yet.
    ever_approved: BTreeSet<FlowId>,
    approved: BTreeSet<FlowId>,
    unapproved: usize,
    lineage: u64,
    /// The number of commits that the catalog has made.
    pub(super) commits: u64,
}

fn require(holds: bool, rule: &'static str, detail: impl FnOnce() -> String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation { rule, detail: detail() }) }
}

impl Judge {
    pub(super) fn new(after: Duration, most_percent: usize) -> Judge {
        Judge { after, most_percent, ..Judge::default() }
    }

    pub(super) fn approve(&mut self, flows: &[FlowId]) {
        self.approved.extend(flows.iter().cloned());
        self.ever_approved.extend(flows.iter().cloned());
    }

    /// Checks one commit. `before` holds the previous values of the commit's keys, the leadership entry and the cluster
    /// record.
    pub(super) fn see(&mut self, now: Time, txn: &Txn, before: &Snapshot, list: &List) -> Result<(), Violation> {
        let was = |key: &str| before.entries.iter().find(|entry| &*entry.key == key).map(|entry| &entry.value);
        let lineage = was(keys::CLUSTER).and_then(|it| decode::<ClusterRecord>(it).ok()).map_or(0, |it| it.lineage);
        if std::mem::replace(&mut self.lineage, lineage) != lineage {
            // A restore can undo removals, and bring back approvals that were already used.
            (self.unapproved, self.approved) = (0, self.ever_approved.clone());
        }
        let stands_on = |prefix: &str| txn.guards.iter().any(|guard| guard.key().starts_with(prefix));
        let office = was(keys::LEADERSHIP)
            .and_then(|it| decode::<CoordinatorRecord>(it).ok())
            .filter(|_| stands_on(keys::LEADERSHIP));
        let is_of_catalog = stands_on(keys::CATALOGS) || stands_on(keys::SYNCS);
        self.commits += u64::from(is_of_catalog);
        for op in &txn.ops {
            let Op::Put(key, value, _) = op else { continue };
            let is_sealed = !String::from_utf8_lossy(value).contains(MARKER);
            require(is_sealed, "secrets_stay_sealed", || format!("{key} holds a secret in clear"))?;
            let Some(KeyKind::Flow(id)) = keys::parse(key) else { continue };
            let flow = |bytes| decode::<Flow>(bytes).expect("records that we wrote can be read");
            let (old, new) = (was(key).map(|bytes| flow(bytes)), flow(value));
            match &office {
                Some(office) if stands_on(keys::CATALOGS) && stands_on(keys::SYNCS) && stands_on(key) => {
                    by_reader(&id, old.as_ref(), &new)?;
                    if new.forget {
                        self.removal(now, &id, &office.node, list)?;
                    }
                }
                _ if is_of_catalog => {
                    require(false, "writes_are_guarded", || format!("{id} was written without a guard"))?
                }
                _ => {
                    let is_kept =
                        |old: Flow| old.owner.is_none() || (&old.document, old.forget) == (&new.document, new.forget);
                    require(old.is_none_or(is_kept), "people_are_heeded", || {
                        format!("{id} was taken from its catalog")
                    })?;
                }
            }
        }
        Ok(())
    }

    fn removal(&mut self, now: Time, id: &FlowId, reader: &NodeName, list: &List) -> Result<(), Violation> {
        let (rule, is_approved) = ("removals_are_allowed", self.approved.remove(id));
        let answers = list.answers.get(reader).map_or(&[][..], Vec::as_slice);
        let allows = |answers: &[Answer]| {
            let lacking: Vec<&Answer> = answers.iter().rev().take_while(|answer| answer.lacks.contains(id)).collect();
            // Allow 10% for the drift of the reading server's clock.
            matches!(lacking[..], [last, _, .., first] if now.since(first.at) >= self.after * 9 / 10 && (is_approved || !last.needs_approval))
        };
        let is_due = (0..=LATE_BY).any(|late| allows(&answers[..answers.len().saturating_sub(late)]));
        require(is_due, rule, || format!("{id} was removed, and no reads of {reader} allow that"))?;
        self.unapproved += usize::from(!is_approved);
        let is_within = self.unapproved * 100 <= (FEEDS.count() + self.unapproved) * self.most_percent;
        require(is_within, rule, || format!("{id} is removal {} without an approval", self.unapproved))
    }
}

fn by_reader(id: &FlowId, old: Option<&Flow>, new: &Flow) -> Result<(), Violation> {
    let is_ours = old.is_none_or(|old| old.owner.is_some());
    require(is_ours, "people_are_heeded", || format!("{id} was a person's, and the catalog took it"))?;
    let is_heeded = new.forget || old.is_none_or(|old| (old.desired, old.restarts) == (new.desired, new.restarts));
    require(is_heeded, "people_are_heeded", || format!("{id} is wanted otherwise than people said"))?;
    let is_good = new.document.labels.values().all(|label| label != POISON);
    require(is_good, "bad_rows_touch_themselves", || format!("{id} was made of a row that does not count"))
}
