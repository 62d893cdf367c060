//! Removes submitted batches from the committer when they have a result or their deadline has passed. A batch of a
//! strict flow has a deadline: the time at which the node's session expires.

use std::collections::{BTreeSet, VecDeque};

use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::grant::Validity;

use super::{Committer, Effect, Group, Lane, Payload, Ticket, entry::Entry};
use crate::sink::Written;

impl<P: Payload> Committer<P> {
    pub(super) fn expire_permits(&mut self, now: Moment, out: &mut Vec<Effect<P>>) {
        let over = self.deadlines.extract_if(.., |(validity, _)| validity.get() <= now);
        let ended: BTreeSet<Ticket> = over.flat_map(|(_, tickets)| tickets).collect();
        if ended.is_empty() {
            return;
        }
        let reason = Reason::new(
            Code::LeaseDoubtful,
            "the node could not renew its session in time; the write was abandoned before the sink responded",
        );
        let late = |entry: &Entry<P>| ended.contains(&entry.submission.ticket);
        for entry in self.take_waiting(late) {
            self.reply(entry, Written::Failed(reason.clone()), out);
        }
        for (batch, open) in &mut self.open {
            let gone: Group<P> = open.entries.extract_if(.., |entry| late(entry)).collect();
            if !gone.is_empty() && !std::mem::replace(&mut open.cancelled, true) {
                out.push(Effect::Cancel { batch: *batch, writer: open.writer });
            }
            for entry in gone {
                open.timed_out_flows.push(entry.submission.flow.clone());
                out.push(Effect::Reply(entry.submission, Written::Failed(reason.clone())));
            }
        }
        let mut waiting = Vec::new();
        for lane in self.flows.values_mut() {
            let (gone, left) = std::mem::take(&mut lane.next).into_iter().partition(|entry| late(entry));
            lane.next = left;
            let gone: VecDeque<Entry<P>> = gone;
            waiting.extend(gone.into_iter().map(|entry| entry.submission));
        }
        // The map's iteration order is random. Sort, so that the same inputs always produce the same effects.
        waiting.sort_unstable_by_key(|part| part.ticket);
        out.extend(waiting.into_iter().map(|part| Effect::Reply(part, Written::Failed(reason.clone()))));
    }

    /// Removes and returns the submitted batches that match `which` and are still waiting for a writer. All queues are
    /// searched.
    pub(super) fn take_waiting(&mut self, which: impl Fn(&Entry<P>) -> bool) -> Group<P> {
        let mut taken = Vec::new();
        let (gone, left): (VecDeque<_>, VecDeque<_>) = std::mem::take(&mut self.ready).into_iter().partition(&which);
        self.ready = left;
        for entry in gone {
            self.ready_rows -= entry.submission.load.rows();
            self.ready_bytes -= entry.submission.load.weight();
            taken.push(entry);
        }
        let groups = self.suspects.iter_mut().chain(self.later.iter_mut().map(|(_, group)| group));
        groups.for_each(|group| taken.extend(group.extract_if(.., |entry| which(entry))));
        self.suspects.retain(|group| !group.is_empty());
        self.later.retain(|(_, group)| !group.is_empty());
        taken
    }

    pub(super) fn reply(&mut self, entry: Entry<P>, written: Written, out: &mut Vec<Effect<P>>) {
        self.release(&entry);
        out.push(Effect::Reply(entry.submission, written));
    }

    pub(super) fn release(&mut self, entry: &Entry<P>) {
        if let Some(until) = &entry.submission.until {
            self.deadlines.retain_mut(|(validity, tickets)| {
                if validity.is_shared_with(until) {
                    tickets.remove(&entry.submission.ticket);
                }
                !tickets.is_empty()
            });
        }
        self.free(&entry.submission.flow);
    }

    pub(super) fn free(&mut self, flow: &FlowId) {
        let Some((flow, mut lane)) = self.flows.remove_entry(flow) else { return };
        if !self.withdrawn.is_empty() {
            self.withdrawn.remove(&lane.active);
        }
        if let Some(next) = lane.next.pop_front() {
            self.flows.insert(flow, Lane { active: next.submission.ticket, ..lane });
            self.pace.hurry();
            self.push_ready(next);
        }
    }
}

/// The deadlines of a transaction. Each strict flow in the transaction has one deadline: the time at which the node's
/// session expires. Deadlines are read again on every check, because a session can be renewed or lost while the
/// transaction runs.
#[derive(Clone, Debug, Default)]
pub struct Deadlines(Vec<Validity>);

impl Deadlines {
    pub(super) fn add(&mut self, validity: &Validity) {
        if !self.0.iter().any(|known| known.is_shared_with(validity)) {
            self.0.push(validity.clone());
        }
    }

    /// Returns the earliest deadline as currently known, or `None` if the transaction has no strict flow.
    pub fn first(&self) -> Option<Moment> {
        self.0.iter().map(Validity::get).min()
    }
}
