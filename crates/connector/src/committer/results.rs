//! Applies a writer's result to the submitted batches that the writer was working on.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
};

use super::{
    BatchId, Committer, Effect, Fault, Group, Nonce, Open, Outage, Payload, RETRY_TIMEOUT, RowRejection, StoredFence,
    Target, Ticket, Work, WorkResult, WorkState, backoff,
    bisect::{Next, ProbeError},
    dispatch::TableSet,
    entry::{Entry, Round},
};
use crate::sink::{BatchAdvice, Written};

/// A transaction with this many rows is not split further, because its size is unlikely to be the cause of an error.
const MIN_SPLIT_ROWS: usize = 32;

impl<P: Payload> Committer<P> {
    pub(super) fn result(&mut self, now: Moment, id: BatchId, result: WorkResult, out: &mut Vec<Effect<P>>) {
        let Some(open) = self.open.remove(&id) else { return };
        let Open { writer, entries, suspect, stage, since, timed_out_flows, cancelled: _ } = open;
        self.writers[writer] = None;
        timed_out_flows.into_iter().for_each(|flow| self.free(&flow));
        if !matches!(result, WorkResult::Retry { target: None, .. } | WorkResult::Ambiguous(_)) {
            self.outage = None;
        }
        if entries.is_empty() {
            return;
        }
        if matches!((&stage, &result), (WorkState::Committing(_), WorkResult::Done { .. } | WorkResult::Ambiguous(_))) {
            let rows = entries.iter().map(|entry| entry.submission.load.rows()).sum();
            let mut tables = TableSet::default();
            entries.iter().for_each(|entry| tables.add(&entry.submission.target));
            self.pace.adapt(rows, tables.len(), now.since(since));
            self.pace.committed(now.since(since));
            let others = self.open.values().flat_map(|open| &open.entries).chain(&self.ready);
            let retried = self.suspects.iter().chain(self.later.iter().map(|(_, group)| group));
            others.chain(retried.flatten()).for_each(|entry| tables.add(&entry.submission.target));
            self.recent_tables = tables.len();
        }
        let round = Round { now, writer, suspect };
        match stage {
            WorkState::Committing(nonce) => self.on_commit_result(round, entries, nonce, result, out),
            WorkState::Probing => self.on_probe_result(round, entries, result, out),
            WorkState::ReadingFences(before) => self.on_fences_read(round, entries, before, result, out),
        }
    }

    fn on_commit_result(
        &mut self,
        round: Round,
        entries: Group<P>,
        nonce: Nonce,
        result: WorkResult,
        out: &mut Vec<Effect<P>>,
    ) {
        match result {
            WorkResult::Done { rejected_rows } => {
                self.quarantine.committed(&entries);
                let rejected_rows: BTreeMap<Ticket, u64> = rejected_rows.into_iter().collect();
                for entry in entries {
                    let by_writer = rejected_rows.get(&entry.submission.ticket).copied().unwrap_or(0);
                    let written = entry.committed(nonce, by_writer);
                    self.reply(entry, written, out);
                }
            }
            WorkResult::Fenced(rows) if !rows.is_empty() => self.on_fenced(round, entries, rows, out),
            WorkResult::Ambiguous(reason) => {
                let unconfirmed = entries.into_iter().map(Entry::mark_unconfirmed).collect();
                self.on_unreachable(round.now, unconfirmed, &reason, out);
            }
            WorkResult::FenceLocked { flows, reason } => {
                let (held, others) = entries.into_iter().partition(|entry| flows.contains(&entry.submission.flow));
                self.retry_later(round.now, held, &reason, out);
                self.start(round, others, out);
            }
            WorkResult::Retry { target, reason } => self.on_transient_error(round.now, entries, target, &reason, out),
            rejection if entries.iter().any(|entry| entry.unconfirmed) => {
                self.read_fences(round, entries, Some(rejection), out);
            }
            rejection => self.on_error(round, entries, rejection, out),
        }
    }

    /// Handles a commit attempt that failed because a fence row did not have the expected values. This attempt
    /// committed nothing, but a fence row may show that one of our earlier attempts succeeded.
    fn on_fenced(
        &mut self,
        round: Round,
        entries: Group<P>,
        rows: Vec<(FlowId, Option<StoredFence>)>,
        out: &mut Vec<Effect<P>>,
    ) {
        let mut rows: BTreeMap<FlowId, Option<StoredFence>> = rows.into_iter().collect();
        let found = rows.iter().filter_map(|(flow, stored)| Some((flow.clone(), (*stored)?))).collect();
        let entries = self.complete_proven(entries, &found, out);
        let mut others = Vec::new();
        for entry in entries {
            match rows.remove(&entry.submission.flow) {
                Some(stored) => {
                    let written = entry.fenced_result(stored);
                    self.reply(entry, written, out);
                }
                None => others.push(entry),
            }
        }
        self.start(round, others, out);
    }

    /// Reports a batch as committed if one of `fences` has the nonce of one of its commit attempts. Returns the
    /// remaining batches.
    ///
    /// Finding a transaction's nonce in any one fence row proves that the whole transaction committed. So a batch can
    /// be confirmed even if its own flow's fence row has since been overwritten.
    fn complete_proven(
        &mut self,
        entries: Group<P>,
        fences: &BTreeMap<FlowId, StoredFence>,
        out: &mut Vec<Effect<P>>,
    ) -> Group<P> {
        let tagged = entries.iter().filter_map(|entry| entry.attempt_in(*fences.get(&entry.submission.flow)?));
        let seen: BTreeSet<Nonce> = fences.values().map(|stored| stored.nonce).chain(tagged).collect();
        let mut left = Vec::new();
        for entry in entries {
            match entry.proven_by(&seen) {
                Some(written) => self.reply(entry, written, out),
                None => left.push(entry),
            }
        }
        left
    }

    fn on_fences_read(
        &mut self,
        round: Round,
        entries: Group<P>,
        before: Option<WorkResult>,
        result: WorkResult,
        out: &mut Vec<Effect<P>>,
    ) {
        let rows = match result {
            WorkResult::FencesRead(rows) => rows,
            WorkResult::Ambiguous(reason) | WorkResult::Retry { reason, .. } => {
                return self.on_unreachable(round.now, entries, &reason, out);
            }
            other => return self.on_error(round, entries, other, out),
        };
        let requested = entries.len();
        let entries = self.complete_proven(entries, &rows, out);
        let mut expected = Vec::new();
        for entry in entries {
            let stored = rows.get(&entry.submission.flow).copied();
            if stored.is_some_and(|stored| entry.submission.follows(stored)) {
                expected.push(entry);
            } else {
                let written = entry.fenced_result(stored);
                self.reply(entry, written, out);
            }
        }
        match before {
            // The fences were read because a write failed. Handle that write's error only if all of its batches are
            // still pending. Otherwise a batch that is no longer pending may have caused the error, so ignore the error
            // and retry the remaining batches.
            Some(rejection) if expected.len() == requested => self.on_error(round, expected, rejection, out),
            _ => self.start(round, expected, out),
        }
    }

    /// Handles an error from the sink, or a result that does not match the work that the writer was given.
    fn on_error(&mut self, round: Round, entries: Group<P>, rejection: WorkResult, out: &mut Vec<Effect<P>>) {
        match rejection {
            WorkResult::Rejected(rejection) if entries.len() > 1 => self.divide(entries, &rejection),
            WorkResult::Rejected(RowRejection { error, fault: Fault::Flow, .. }) => {
                self.quarantine.failed(round.now, &entries, None);
                for entry in entries {
                    let detail = format!("{}: {error}", entry.submission.target);
                    self.reply(entry, Written::Failed(Reason::new(Code::SinkRefuses, detail)), out);
                }
            }
            WorkResult::Rejected(rejection) => {
                for mut entry in entries {
                    entry.start_bisection(&rejection);
                    self.continue_bisection(round, entry, out);
                }
            }
            WorkResult::TableUnusable { target, reason } => {
                let (unfit, others) = by_target(entries, target.as_ref());
                if target.is_some() {
                    self.quarantine.failed(round.now, &unfit, None);
                }
                unfit.into_iter().for_each(|entry| self.reply(entry, Written::Failed(reason.clone()), out));
                self.push_first(others.into_iter());
            }
            WorkResult::TooLarge { target, reason } => self.on_too_large(round.now, entries, target, reason, out),
            WorkResult::Retry { target, reason } => self.on_transient_error(round.now, entries, target, &reason, out),
            WorkResult::Ambiguous(reason) => self.on_unreachable(round.now, entries, &reason, out),
            WorkResult::Done { .. }
            | WorkResult::FencesRead(_)
            | WorkResult::Fenced(_)
            | WorkResult::FenceLocked { .. } => {
                let reason =
                    Reason::new(Code::SinkRefuses, "internal error: the writer's response does not match the request");
                entries.into_iter().for_each(|entry| self.reply(entry, Written::Failed(reason.clone()), out));
            }
        }
    }

    /// Retries a transaction in smaller parts. One flow's batch cannot be split, because it has only one position, so
    /// that flow fails and then sends smaller batches.
    fn on_too_large(
        &mut self,
        now: Moment,
        entries: Group<P>,
        target: Option<Target>,
        reason: Reason,
        out: &mut Vec<Effect<P>>,
    ) {
        let (mut large, others) = by_target(entries, target.as_ref());
        self.push_first(others.into_iter());
        let rows: usize = large.iter().map(|entry| entry.submission.load.rows()).sum();
        let has_one_table = large.iter().all(|entry| entry.submission.target == large[0].submission.target);
        if has_one_table {
            self.quarantine.failed(now, &large, Some((rows / 2).max(MIN_SPLIT_ROWS)));
        }
        match &large[..] {
            _ if has_one_table && rows <= MIN_SPLIT_ROWS => self.retry_later(now, large, &reason, out),
            [only] if only.outlasts(now, &reason) => self.retry_later(now, large, &reason, out),
            [only] => {
                only.submission.load.advise(BatchAdvice::Smaller);
                large.into_iter().for_each(|entry| self.reply(entry, Written::Failed(reason.clone()), out));
            }
            _ => {
                let rest = large.split_off(large.len() / 2);
                self.suspects.extend([large, rest]);
            }
        }
    }

    /// Narrows down which flow caused the sink to reject a transaction. If the error names a table, the flows that
    /// write to other tables are queued again as usual. The remaining flows are split into two groups, which are
    /// retried separately. If the error names a flow, that flow is retried alone. Otherwise each group gets half of the
    /// flows.
    fn divide(&mut self, entries: Group<P>, rejection: &RowRejection) {
        let (mut suspects, innocent) = by_target(entries, rejection.target.as_ref());
        self.push_first(innocent.into_iter());
        let named = rejection.row.and_then(|(ticket, _)| suspects.iter().position(|e| e.submission.ticket == ticket));
        let rest = match named {
            Some(at) => {
                let rest = suspects.split_off(at + 1);
                let named = suspects.split_off(at);
                self.suspects.push_back(named);
                rest
            }
            None => suspects.split_off(suspects.len() / 2),
        };
        // If the sink's error named a flow, that flow has been queued alone above. Retry all the other flows as one
        // group.
        if named.is_some() {
            suspects.extend(rest);
            self.suspects.extend((!suspects.is_empty()).then_some(suspects));
        } else {
            self.suspects.extend([suspects, rest].into_iter().filter(|group| !group.is_empty()));
        }
    }

    /// Takes the next step in the search for the rejected rows of a single flow.
    pub(super) fn continue_bisection(&mut self, round: Round, mut entry: Entry<P>, out: &mut Vec<Effect<P>>) {
        match entry.bisection.as_mut().map_or(Next::Found(Vec::new()), |bisection| bisection.next()) {
            Next::Probe(rows) => {
                let work = Work::Probe(entry.member(rows));
                self.open(Round { suspect: true, ..round }, vec![entry], WorkState::Probing, work, out);
            }
            Next::Found(rows) if rows.is_empty() => {
                let detail =
                    format!("{} rejects a batch as a whole, but accepts each of its rows", entry.submission.target);
                self.reply(entry, Written::Failed(Reason::new(Code::SinkRefuses, detail)), out);
            }
            Next::Found(rows) => {
                entry.reject_rows(rows);
                self.start(Round { suspect: true, ..round }, vec![entry], out);
            }
            Next::AwaitPartition(error) => {
                self.quarantine.failed(round.now, std::slice::from_ref(&entry), None);
                entry.submission.load.advise(BatchAdvice::EndElsewhere);
                let detail = format!("{}: {error}", entry.submission.target);
                self.reply(entry, Written::Failed(Reason::new(Code::SinkRefuses, detail)), out);
            }
            Next::GiveUp(error) => {
                let detail =
                    format!("{} rejects too many rows of one batch; last error: {error}", entry.submission.target);
                self.reply(entry, Written::Failed(Reason::new(Code::SinkRefuses, detail)), out);
            }
        }
    }

    fn on_probe_result(&mut self, round: Round, entries: Group<P>, result: WorkResult, out: &mut Vec<Effect<P>>) {
        for mut entry in entries {
            let Some(bisection) = entry.bisection.as_mut() else { continue };
            match &result {
                WorkResult::Done { .. } => bisection.passed(),
                WorkResult::Rejected(rejection) if rejection.fault != Fault::Flow => {
                    bisection.rejected(&ProbeError::of(&entry.submission.load, rejection));
                }
                WorkResult::Fenced(rows) if rows.iter().any(|(flow, _)| *flow == entry.submission.flow) => {
                    return self.on_fenced(round, vec![entry], rows.clone(), out);
                }
                other => {
                    bisection.undecided();
                    return self.on_error(round, vec![entry], other.clone(), out);
                }
            }
            self.continue_bisection(round, entry, out);
        }
    }

    /// Handles a transient error that affects one table or, if `target` is `None`, the whole sink.
    fn on_transient_error(
        &mut self,
        now: Moment,
        entries: Group<P>,
        target: Option<Target>,
        reason: &Reason,
        out: &mut Vec<Effect<P>>,
    ) {
        if target.is_none() {
            return self.on_unreachable(now, entries, reason, out);
        }
        let (blocked, others) = by_target(entries, target.as_ref());
        self.push_first(others.into_iter());
        self.quarantine.failed(now, &blocked, None);
        self.retry_later(now, blocked, reason, out);
    }

    /// Schedules the submitted batches for a retry in a transaction of their own, after a backoff. A batch that has
    /// been failing for `RETRY_TIMEOUT` is reported as failed instead, unless it [outlasts](Payload::outlasts) the error.
    fn retry_later(&mut self, now: Moment, mut blocked: Group<P>, reason: &Reason, out: &mut Vec<Effect<P>>) {
        let timed_out = |entry: &mut Entry<P>| {
            now.since(*entry.blocked_since.get_or_insert(now)) >= RETRY_TIMEOUT && !entry.outlasts(now, reason)
        };
        for entry in blocked.extract_if(.., timed_out).collect::<Vec<_>>() {
            self.reply(entry, Written::Failed(reason.clone()), out);
        }
        let tries = blocked.iter_mut().map(Entry::count_try).max();
        if let Some(tries) = tries {
            self.later.push((now.after(backoff(tries)), blocked));
        }
    }

    /// Handles an unreachable sink. All submitted batches wait for a retry. A batch fails once it has waited for
    /// `RETRY_TIMEOUT`, unless it [outlasts](Payload::outlasts) the error.
    fn on_unreachable(&mut self, now: Moment, entries: Group<P>, reason: &Reason, out: &mut Vec<Effect<P>>) {
        let tries = self.outage.map_or(0, |down| down.tries + 1);
        let since = self.outage.map_or(now, |down| down.since);
        self.outage = Some(Outage { since, until: now.after(backoff(tries)), tries });
        self.pace.reset();
        // A batch may itself be the cause of the error. If it is kept, it must not fail the other flows' transactions.
        let is_kept = |entry: &Entry<P>| now.since(entry.since) >= RETRY_TIMEOUT && entry.outlasts(now, reason);
        let (kept, entries): (Group<P>, Group<P>) = entries.into_iter().partition(is_kept);
        for mut entry in kept {
            entry.is_kept = true;
            self.later.push((now.after(backoff(entry.count_try())), vec![entry]));
        }
        // Put the batches at the front of the queue. Each batch still remembers any commit attempt whose outcome is
        // unknown. A batch that is being searched for bad rows is queued alone, so that the search can resume.
        let (bisecting, plain): (Group<P>, Group<P>) = entries.into_iter().partition(|entry| entry.bisection.is_some());
        self.suspects.extend(bisecting.into_iter().map(|entry| vec![entry]));
        self.push_first(plain.into_iter());
        let late = |entry: &Entry<P>| {
            (entry.is_kept || now.since(since.max(entry.since)) >= RETRY_TIMEOUT) && !entry.outlasts(now, reason)
        };
        for entry in self.take_waiting(late) {
            self.reply(entry, Written::Failed(reason.clone()), out);
        }
    }
}

/// Splits the entries into those that write to `target` and the others. If `target` is `None` or matches no entry, all
/// entries are in the first group.
fn by_target<P: Payload>(entries: Group<P>, target: Option<&Target>) -> (Group<P>, Group<P>) {
    let of_target = |entry: &Entry<P>| target.is_some_and(|target| entry.writes_to(target));
    if entries.iter().any(of_target) { entries.into_iter().partition(of_target) } else { (entries, Vec::new()) }
}
