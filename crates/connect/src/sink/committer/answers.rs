//! Applies a writer's result to the entries that were in the batch.

use std::collections::{BTreeMap, BTreeSet};

use tenure_core::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
};

use super::{
    Answer, BatchId, Committer, Down, Effect, Fault, Group, Nonce, Open, PATIENCE, Payload, RowRefusal, StoredFence,
    Target, Ticket, Work, WorkState,
    bisect::Next,
    entry::{Entry, Round},
    pause,
};
use crate::sink::Written;

impl<P: Payload> Committer<P> {
    pub(super) fn answer(&mut self, now: Moment, id: BatchId, answer: Answer, out: &mut Vec<Effect<P>>) {
        let Some(open) = self.open.remove(&id) else { return };
        let Open { writer, entries, suspect, stage, since, told, cut: _ } = open;
        self.writers[writer] = None;
        told.into_iter().for_each(|flow| self.free(&flow));
        if !matches!(answer, Answer::Again { target: None, .. } | Answer::Ambiguous(_)) {
            self.down = None;
        }
        if entries.is_empty() {
            return;
        }
        if matches!((&stage, &answer), (WorkState::Committing(_), Answer::Done { .. } | Answer::Ambiguous(_))) {
            self.adapt(entries.iter().map(|entry| entry.what.load.rows()).sum(), now.since(since));
        }
        let round = Round { now, writer, suspect };
        match stage {
            WorkState::Committing(nonce) => self.committed(round, entries, nonce, answer, out),
            WorkState::Probing => self.probed(round, entries, answer, out),
            WorkState::Looking(before) => self.looked(round, entries, before, answer, out),
        }
    }

    fn committed(&mut self, round: Round, entries: Group<P>, nonce: Nonce, answer: Answer, out: &mut Vec<Effect<P>>) {
        match answer {
            Answer::Done { aside } => {
                let aside: BTreeMap<Ticket, u64> = aside.into_iter().collect();
                for entry in entries {
                    let by_writer = aside.get(&entry.what.ticket).copied().unwrap_or(0);
                    let written = entry.settled(nonce, by_writer);
                    self.reply(entry, written, out);
                }
            }
            Answer::Fenced(rows) if !rows.is_empty() => self.fenced(round, entries, rows, out),
            Answer::Ambiguous(reason) => {
                let doubtful = entries.into_iter().map(Entry::in_doubt).collect();
                self.out_of_reach(round.now, doubtful, &reason, out);
            }
            Answer::Held { flows, reason } => {
                let (held, others) = entries.into_iter().partition(|entry| flows.contains(&entry.what.flow));
                self.put_off(round.now, held, &reason, out);
                self.start(round, others, out);
            }
            Answer::Again { target, reason } => self.again(round.now, entries, target, &reason, out),
            refusal if entries.iter().any(|entry| entry.doubtful) => {
                self.look(round, entries, Some(refusal), out);
            }
            refusal => self.refused(round, entries, refusal, out),
        }
    }

    /// Handles a fence mismatch. This attempt committed nothing, but a fence row may show that one of our earlier
    /// attempts did.
    fn fenced(
        &mut self,
        round: Round,
        entries: Group<P>,
        rows: Vec<(FlowId, Option<StoredFence>)>,
        out: &mut Vec<Effect<P>>,
    ) {
        let mut rows: BTreeMap<FlowId, Option<StoredFence>> = rows.into_iter().collect();
        let entries = self.settle_proven(entries, rows.values().flatten().map(|stored| stored.nonce), out);
        let mut others = Vec::new();
        for entry in entries {
            match rows.remove(&entry.what.flow) {
                Some(stored) => {
                    let written = entry.refused_by_fence(stored);
                    self.reply(entry, written, out);
                }
                None => others.push(entry),
            }
        }
        self.start(round, others, out);
    }

    /// Reports as committed every entry that was sent under a nonce in `seen`, and returns the other entries. A single
    /// fence row with an attempt's nonce proves that the attempt committed for all its members, including those whose
    /// own fence row has changed since.
    fn settle_proven(
        &mut self,
        entries: Group<P>,
        seen: impl Iterator<Item = Nonce>,
        out: &mut Vec<Effect<P>>,
    ) -> Group<P> {
        let seen: BTreeSet<Nonce> = seen.collect();
        let mut left = Vec::new();
        for entry in entries {
            match entry.proven_by(&seen) {
                Some(written) => self.reply(entry, written, out),
                None => left.push(entry),
            }
        }
        left
    }

    fn looked(
        &mut self,
        round: Round,
        entries: Group<P>,
        before: Option<Answer>,
        answer: Answer,
        out: &mut Vec<Effect<P>>,
    ) {
        let rows = match answer {
            Answer::Looked(rows) => rows,
            Answer::Ambiguous(reason) | Answer::Again { reason, .. } => {
                return self.out_of_reach(round.now, entries, &reason, out);
            }
            other => return self.refused(round, entries, other, out),
        };
        let asked = entries.len();
        let entries = self.settle_proven(entries, rows.values().map(|stored| stored.nonce), out);
        let mut expected = Vec::new();
        for entry in entries {
            let stored = rows.get(&entry.what.flow).copied();
            if stored.is_some_and(|stored| entry.expects(stored)) {
                expected.push(entry);
            } else {
                let written = entry.refused_by_fence(stored);
                self.reply(entry, written, out);
            }
        }
        match before {
            // The earlier error was for the whole group. If an entry has left the group, that entry may have caused it,
            // so the rest are retried instead.
            Some(refusal) if expected.len() == asked => self.refused(round, expected, refusal, out),
            _ => self.start(round, expected, out),
        }
    }

    /// Handles an error from the sink, or a result that does not match the work that the writer was given.
    fn refused(&mut self, round: Round, entries: Group<P>, refusal: Answer, out: &mut Vec<Effect<P>>) {
        match refusal {
            Answer::Refused(refusal) if entries.len() > 1 => self.divide(entries, &refusal),
            Answer::Refused(RowRefusal { error, fault: Fault::Flow, .. }) => {
                for entry in entries {
                    let detail = format!("{}: {error}", entry.what.target);
                    self.reply(entry, Written::Failed(Reason::new(Code::SinkRefuses, detail)), out);
                }
            }
            Answer::Refused(refusal) => {
                for mut entry in entries {
                    entry.hunt_for(&refusal);
                    self.go_on_hunting(round, entry, out);
                }
            }
            Answer::Unfit { target, reason } => {
                let (unfit, others) = by_target(entries, target.as_ref());
                unfit.into_iter().for_each(|entry| self.reply(entry, Written::Failed(reason.clone()), out));
                self.push_first(others.into_iter());
            }
            Answer::Again { target, reason } => self.again(round.now, entries, target, &reason, out),
            Answer::Ambiguous(reason) => self.out_of_reach(round.now, entries, &reason, out),
            Answer::Done { .. } | Answer::Looked(_) | Answer::Fenced(_) | Answer::Held { .. } => {
                let reason =
                    Reason::new(Code::SinkRefuses, "internal error: the writer's response does not match the request");
                entries.into_iter().for_each(|entry| self.reply(entry, Written::Failed(reason.clone()), out));
            }
        }
    }

    /// Narrows a rejected batch down to one flow. Flows that write to another table return to the ready queue. The
    /// suspects are split in half (or the flow that the sink named is separated from the rest) and retried.
    fn divide(&mut self, entries: Group<P>, refusal: &RowRefusal) {
        let (mut suspects, innocent) = by_target(entries, refusal.target.as_ref());
        self.push_first(innocent.into_iter());
        let named = refusal.row.and_then(|(ticket, _)| suspects.iter().position(|e| e.what.ticket == ticket));
        let rest = match named {
            Some(at) => {
                let rest = suspects.split_off(at + 1);
                let named = suspects.split_off(at);
                self.suspects.push_back(named);
                rest
            }
            None => suspects.split_off(suspects.len() / 2),
        };
        // When the sink named a flow, the entries before and after it are retried as one group.
        if named.is_some() {
            suspects.extend(rest);
            self.suspects.extend((!suspects.is_empty()).then_some(suspects));
        } else {
            self.suspects.extend([suspects, rest].into_iter().filter(|group| !group.is_empty()));
        }
    }

    /// Takes the next step in the search for the rejected rows of a single flow.
    pub(super) fn go_on_hunting(&mut self, round: Round, mut entry: Entry<P>, out: &mut Vec<Effect<P>>) {
        match entry.bisection.as_mut().map_or(Next::Found(Vec::new()), |bisection| bisection.next()) {
            Next::Probe(rows) => {
                let work = Work::Probe(entry.member(rows));
                self.open(Round { suspect: true, ..round }, vec![entry], WorkState::Probing, work, out);
            }
            Next::Found(rows) if rows.is_empty() => {
                let detail = format!("{} rejects a batch as a whole, but accepts each of its rows", entry.what.target);
                self.reply(entry, Written::Failed(Reason::new(Code::SinkRefuses, detail)), out);
            }
            Next::Found(rows) => {
                entry.set_aside(rows);
                self.start(Round { suspect: true, ..round }, vec![entry], out);
            }
            Next::GiveUp(error) => {
                let detail = format!("{} rejects too many rows of one batch; last error: {error}", entry.what.target);
                self.reply(entry, Written::Failed(Reason::new(Code::SinkRefuses, detail)), out);
            }
        }
    }

    fn probed(&mut self, round: Round, entries: Group<P>, answer: Answer, out: &mut Vec<Effect<P>>) {
        for mut entry in entries {
            let Some(bisection) = entry.bisection.as_mut() else { continue };
            match &answer {
                Answer::Done { .. } => bisection.passed(),
                Answer::Refused(refusal) if refusal.fault == Fault::Row => {
                    bisection.refused(&refusal.error, refusal.row.map(|(_, row)| row))
                }
                Answer::Fenced(rows) if rows.iter().any(|(flow, _)| *flow == entry.what.flow) => {
                    return self.fenced(round, vec![entry], rows.clone(), out);
                }
                other => {
                    bisection.undecided();
                    return self.refused(round, vec![entry], other.clone(), out);
                }
            }
            self.go_on_hunting(round, entry, out);
        }
    }

    /// Handles a transient error that affects one table or, if `target` is `None`, the whole sink.
    fn again(
        &mut self,
        now: Moment,
        entries: Group<P>,
        target: Option<Target>,
        reason: &Reason,
        out: &mut Vec<Effect<P>>,
    ) {
        if target.is_none() {
            return self.out_of_reach(now, entries, reason, out);
        }
        let (troubled, others) = by_target(entries, target.as_ref());
        self.push_first(others.into_iter());
        self.put_off(now, troubled, reason, out);
    }

    /// Schedules the entries for a retry after a backoff, separately from other entries. Entries that have been failing
    /// for `RETRY_TIMEOUT` fail instead.
    fn put_off(&mut self, now: Moment, mut troubled: Group<P>, reason: &Reason, out: &mut Vec<Effect<P>>) {
        let out_of_patience = |entry: &mut Entry<P>| now.since(*entry.troubled.get_or_insert(now)) >= PATIENCE;
        for entry in troubled.extract_if(.., out_of_patience).collect::<Vec<_>>() {
            self.reply(entry, Written::Failed(reason.clone()), out);
        }
        let tries = troubled.iter_mut().map(Entry::count_try).max();
        if let Some(tries) = tries {
            self.later.push((now.after(pause(tries)), troubled));
        }
    }

    /// Handles an unreachable sink. All entries wait for a retry, and each fails once it has waited for
    /// `RETRY_TIMEOUT`.
    fn out_of_reach(&mut self, now: Moment, entries: Group<P>, reason: &Reason, out: &mut Vec<Effect<P>>) {
        let tries = self.down.map_or(0, |down| down.tries + 1);
        let since = self.down.map_or(now, |down| down.since);
        self.down = Some(Down { since, until: now.after(pause(tries)), tries });
        self.last_fresh = None;
        // Unconfirmed entries and bisections keep their state, and are retried first.
        let (hunting, plain): (Group<P>, Group<P>) = entries.into_iter().partition(|entry| entry.bisection.is_some());
        self.suspects.extend(hunting.into_iter().map(|entry| vec![entry]));
        self.push_first(plain.into_iter());
        let late = |entry: &Entry<P>| now.since(since.max(entry.since)) >= PATIENCE;
        for entry in self.take_waiting(late) {
            self.reply(entry, Written::Failed(reason.clone()), out);
        }
    }
}

/// Splits the entries into those that write to `target` and the others. If `target` is `None` or matches no entry, all
/// entries are in the first group.
fn by_target<P>(entries: Group<P>, target: Option<&Target>) -> (Group<P>, Group<P>) {
    let of_target = |entry: &Entry<P>| target.is_some_and(|target| entry.what.target == *target);
    if entries.iter().any(of_target) { entries.into_iter().partition(of_target) } else { (entries, Vec::new()) }
}
