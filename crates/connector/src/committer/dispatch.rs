//! Chooses which of the flows' submitted batches go into the next transaction, and assigns that transaction to a
//! writer.

use std::{collections::HashSet, sync::Arc};

use tenure_codec::record::PositionTag;
use tenure_document::moment::Moment;

use super::{
    BatchId, Committer, Effect, Group, MAX_BYTES, MAX_FLOWS, MAX_TABLES, Nonce, Open, Payload, Target, Work,
    WorkResult, WorkState,
    deadline::Deadlines,
    entry::{Entry, Round},
};
use crate::sink::Written;

/// Counts tables. Most batches are for the table of the previous one, and need no lookup.
#[derive(Default)]
pub(super) struct TableSet {
    all: HashSet<Target>,
    latest: Option<Target>,
}

impl TableSet {
    #[inline]
    pub(super) fn add(&mut self, target: &Target) {
        if self.latest.as_ref().is_none_or(|latest| !Arc::ptr_eq(latest, target)) {
            self.all.insert(Arc::clone(self.latest.insert(Arc::clone(target))));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }
}

impl<P: Payload> Committer<P> {
    pub(super) fn dispatch(&mut self, now: Moment, out: &mut Vec<Effect<P>>) {
        for (_, group) in self.later.extract_if(.., |(moment, _)| *moment <= now).collect::<Vec<_>>() {
            self.suspects.push_back(group);
        }
        if self.outage.is_some_and(|down| now < down.until) {
            return;
        }
        while let Some(writer) = self.writers.iter().position(Option::is_none) {
            let Some((entries, suspect)) = self.next_group(now) else { return };
            let round = Round { now, writer, suspect };
            match entries.first() {
                // If the search for this batch's bad rows was interrupted, resume it where it stopped.
                Some(entry) if entry.bisection.is_some() && !entry.unconfirmed => {
                    entries.into_iter().for_each(|entry| self.continue_bisection(round, entry, out));
                }
                _ if entries.iter().any(|entry| entry.unconfirmed) => self.read_fences(round, entries, None, out),
                _ => self.start(round, entries, out),
            }
        }
    }

    /// Picks the next group of submitted batches to write. Also returns whether the group is a retry after an error (a
    /// "suspect").
    ///
    /// If there are several writers, one is always kept free of retries, so that a bad flow cannot stall the other
    /// flows. A single writer alternates between retries and new batches.
    fn next_group(&mut self, now: Moment) -> Option<(Group<P>, bool)> {
        let allowed = (self.writers.len() - 1).max(1);
        let running = self.open.values().filter(|open| open.suspect).count();
        let my_turn = self.writers.len() > 1 || !self.last_was_suspect || self.ready.is_empty();
        if running < allowed
            && my_turn
            && let Some(group) = self.suspects.pop_front()
        {
            self.last_was_suspect = true;
            self.quarantine.started(&group);
            return Some((group, true));
        }
        self.last_was_suspect = false;
        let full =
            self.ready_rows >= self.pace.max_rows || self.ready_bytes >= MAX_BYTES || self.ready.len() >= MAX_FLOWS;
        if self.ready.is_empty() || !(full || self.next_start().is_none_or(|start| now >= start)) {
            return None;
        }
        let mut entries = self.compose();
        let lone_flow = entries.first().filter(|_| entries.len() == 1).map(|entry| entry.submission.flow.clone());
        self.pace.started(now, lone_flow, self.is_gathering());
        self.quarantine.separate(now, &mut entries, &mut self.suspects);
        Some((entries, false))
    }

    /// Returns the time at which the waiting batches are due, or `None` if they are due at once.
    pub(super) fn next_start(&self) -> Option<Moment> {
        let only = self.ready.front().filter(|_| self.ready.len() == 1);
        self.pace.next_start(only.map(|entry| &entry.submission.flow))
    }

    fn compose(&mut self) -> Group<P> {
        let (mut rows, mut bytes, mut tables) = (0, 0, TableSet::default());
        let mut entries = Vec::with_capacity(self.ready.len().min(MAX_FLOWS));
        while let Some(entry) = self.ready.front() {
            if self.withdrawn.contains(&entry.submission.ticket) {
                let gone = self.pop_ready();
                gone.into_iter().for_each(|entry| self.release(&entry));
                continue;
            }
            rows += entry.submission.load.rows();
            bytes += entry.submission.load.weight();
            match entry.submission.load.routed_targets() {
                [] => tables.add(&entry.submission.target),
                routed => routed.iter().for_each(|target| tables.add(target)),
            }
            let fits = rows <= self.pace.max_rows
                && bytes <= MAX_BYTES
                && entries.len() < MAX_FLOWS
                && tables.len() <= MAX_TABLES;
            // Always accept the first entry, even if it exceeds the limits. Each flow limits the size of its own
            // batches.
            if !fits && !entries.is_empty() {
                break;
            }
            entries.extend(self.pop_ready());
        }
        entries
    }

    pub(super) fn start(&mut self, round: Round, mut entries: Group<P>, out: &mut Vec<Effect<P>>) {
        let mut reasons = Vec::new();
        let must_stop = |entry: &mut Entry<P>| entry.check_rejected().map_err(|reason| reasons.push(reason)).is_err();
        let stopped = Vec::from_iter(entries.extract_if(.., must_stop));
        for (entry, reason) in stopped.into_iter().zip(reasons) {
            self.reply(entry, Written::Failed(reason), out);
        }
        if entries.is_empty() {
            return;
        }
        entries.sort_by(|a, b| a.submission.flow.cmp(&b.submission.flow));
        let nonce = Nonce(PositionTag::untagged(self.rng.next_u64()));
        entries.iter_mut().for_each(|entry| entry.sent_under(nonce));
        let members = entries.iter().map(Entry::full_member).collect();
        let mut until = Deadlines::default();
        entries.iter().filter_map(|entry| entry.submission.until.as_ref()).for_each(|validity| until.add(validity));
        self.open(round, entries, WorkState::Committing(nonce), Work::Commit { nonce, members, until }, out);
    }

    pub(super) fn read_fences(
        &mut self,
        round: Round,
        entries: Group<P>,
        before: Option<WorkResult>,
        out: &mut Vec<Effect<P>>,
    ) {
        let flows = entries.iter().map(|entry| entry.submission.flow.clone()).collect();
        self.open(round, entries, WorkState::ReadingFences(before), Work::ReadFences(flows), out);
    }

    pub(super) fn open(
        &mut self,
        round: Round,
        entries: Group<P>,
        stage: WorkState,
        work: Work<P>,
        out: &mut Vec<Effect<P>>,
    ) {
        self.batches += 1;
        let batch = BatchId(self.batches);
        let Round { writer, suspect, .. } = round;
        self.writers[writer] = Some(batch);
        let since = round.now;
        self.open.insert(
            batch,
            Open { writer, entries, suspect, stage, since, timed_out_flows: Vec::new(), cancelled: false },
        );
        out.push(Effect::Do { batch, writer, work });
    }
}
