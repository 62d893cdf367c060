//! What the holder of a flow with `continuity` knows about its committed records, so that it stores the records of
//! several connections once.
//!
//! None of this is in the spool. A later holder gets the log as the flow's second connection, or else has none.

use std::time::Duration;

use futures_util::{FutureExt as _, future::BoxFuture};
use tenure_codec::{
    decoder::{ConnectionMerge, MergeState},
    record::Position,
};
use tenure_document::{flow::Spec, id::FlowId, token::Token};
use tenure_flow_rules::{
    continuity::{
        Announcement, BacklogPart, CommitLog, ComparisonBasis, Handover, LOG_PERIOD_MS, LoggedBatch, Matcher,
        RepeatRule, SettledClock, WallTime,
    },
    grant::Grant,
};
use tokio::sync::oneshot;

use super::{
    drain::{Drain, Pass},
    flow::{FlowBacklog, Holding},
    node::{Backlogs, HeldBacklog},
    stored::{Offset, StretchKey},
};

/// How long a holder keeps its entire log if its predecessor may still send a backlog.
const PREDECESSOR_PERIOD_MS: i64 = 5 * 60 * 1_000;
/// Maximum number of records in the first announcement to a second connection.
const MAX_HISTORY_RECORDS: u64 = 65_536;
/// Maximum time that a write waits until the flow's second node knows its records.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// The part of [`Holding`] that only a flow with `continuity` has.
#[derive(Default)]
pub(super) struct Merging {
    log: CommitLog,
    /// How far each reader has got in the log, after its committed entries. The offset is the end of those entries.
    readers: Vec<(Token, u64, MergeState)>,
    /// The same, after the write in flight with this sequence number.
    submitted: Option<(u64, (Token, u64, MergeState))>,
    takeover: Option<Takeover>,
    /// Present while the second node responds: the number of the next record that it needs.
    second: Option<u64>,
    /// Completes once the second node knows the write in flight.
    announced: (Option<oneshot::Sender<()>>, Option<oneshot::Receiver<()>>),
    /// The arrival of the oldest record of this node's warm reader.
    warm_since: Option<WallTime>,
    keeps_all_until: WallTime,
    clock: SettledClock,
}

/// An adopted reader whose kept entries are not all stored yet.
#[derive(Clone, Copy)]
pub(crate) struct Takeover {
    pub(crate) key: StretchKey,
    /// The end of the kept entries.
    pub(crate) end: Offset,
    /// When the reader was adopted.
    pub(crate) at: WallTime,
    /// Whether the entries are everything that the feed has sent since the first of them.
    pub(crate) is_unbroken: bool,
    /// See [`Handover::has_overlapped`].
    pub(crate) has_overlapped: bool,
    /// See [`Handover::complete_from`].
    pub(crate) complete_from: WallTime,
}

/// An announcement for another node. Drop it once that node has responded or has timed out.
pub(crate) struct Announcing {
    pub(crate) announcement: Announcement,
    _write: Option<oneshot::Sender<()>>,
}

impl Merging {
    /// Applies a claim that has found the batch `seq`.
    pub(super) fn claimed(&mut self, grant: &Grant, spec: &Spec, seq: u64, now: WallTime) {
        let context = grant.context.as_deref();
        let fence = context.and_then(|it| it.found_fence.get()?.as_ref());
        let last_write = fence.map_or(now, |fence| fence.at.min(now));
        self.log.claimed(ComparisonBasis::of(spec), seq, last_write, fence.map(|fence| fence.token));
        self.submitted.take_if(|(submitted, _)| *submitted > seq);
        self.save_submitted();
        let may_send_backlog = context.is_some_and(|it| it.rivals_last_write.is_some() || it.left_backlog.is_some());
        if may_send_backlog && self.keeps_all_until == 0 && RepeatRule::of(spec) != RepeatRule::UniqueKey {
            self.keeps_all_until = now + PREDECESSOR_PERIOD_MS;
        }
    }

    fn save_submitted(&mut self) {
        self.submitted.take().into_iter().for_each(|(_, reader)| self.save(reader));
    }

    fn save(&mut self, state: (Token, u64, MergeState)) {
        // A reader that has ended long ago has no entries left, and would have no log to continue in either.
        const MAX_READERS: usize = 8;
        self.readers.retain(|(reader, ..)| *reader != state.0);
        self.readers.drain(..self.readers.len().saturating_sub(MAX_READERS));
        self.readers.push(state);
    }

    /// Returns the state with which a writer decodes `pass`, whose stretch ends at `end`. Also marks the entries as
    /// doubtful that only the log can prove to be new.
    pub(super) fn plan(&self, pass: &mut Pass, end: Offset, holding: &Holding, spec: &Spec) -> Box<ConnectionMerge> {
        let (reader, head) = (pass.key.reader, pass.at.offset.bytes);
        let has_skipped_holder = !pass.is_own && !holding.token.directly_follows(reader);
        // An even earlier holder may have stored such entries, for example those of an adopted reader. The time from which
        // the log is complete has passed through the clock of the holder in between, so it cannot rule that out.
        let predates_log = has_skipped_holder && pass.at.offset < pass.doubtful_before;
        if !pass.is_own {
            // The reader's connection has overlapped with its successor's, even if the flow was handed over in order.
            pass.doubtful_arrivals = holding.reading_since.map(|since| since..i64::MAX);
        }
        if has_skipped_holder {
            pass.doubtful_before = end;
        }
        let earlier =
            self.readers.iter().find(|(known, offset, _)| *known == reader && *offset <= head).map(|it| it.2.clone());
        let (waiting, alignment) =
            (BacklogPart { reader, bytes: head..end.bytes }, earlier.as_ref().map(|it| it.alignment.clone()));
        let mut matcher = Matcher::of(&self.log, &waiting, pass.is_own, alignment, RepeatRule::of(spec));
        if predates_log {
            matcher.distrust_times();
        }
        let mut merge = ConnectionMerge::new(spec);
        merge.match_with(matcher, earlier, pass.is_open, pass.is_late);
        if let Some(takeover) = self.takeover.filter(|it| it.key == pass.key) {
            // Only a holder's first adoption precedes its first claim.
            let claim = holding.first_claim.as_ref().filter(|_| pass.is_own && reader.attempt == 0);
            merge.note_adoption(takeover.at, claim.map(|(_, position)| Position(position.text.clone())));
        }
        merge
    }
}

impl FlowBacklog {
    fn merging(&mut self) -> Option<&mut Merging> {
        self.holding.as_mut()?.merging.as_deref_mut()
    }

    /// Returns when the oldest entry arrived that is not committed.
    fn oldest_arrival(&self) -> Option<WallTime> {
        self.stretches.iter().filter(|it| !it.is_empty()).map(|stretch| stretch.state.head.arrived / 1000).min()
    }

    /// Adds the write in flight to the log, once its entries are released.
    pub(super) fn log_commit(&mut self, now: impl FnOnce() -> WallTime) -> Option<()> {
        self.merging()?;
        let (now, oldest) = (now(), self.oldest_arrival());
        let merging = self.merging()?;
        merging.log.committed();
        merging.save_submitted();
        let needed = oldest.into_iter().chain(merging.warm_since).fold(now, WallTime::min) - LOG_PERIOD_MS;
        merging.log.prune(if now < merging.keeps_all_until { 0 } else { needed }, merging.second.unwrap_or(u64::MAX));
        Some(())
    }
}

impl HeldBacklog {
    /// Notes that the stretch `key` has just received the entries of an adopted reader.
    pub(crate) fn note_takeover(&self, key: StretchKey, handover: Handover, is_unbroken: bool, at: WallTime) {
        let Handover { log, alignment, has_overlapped, is_too_late, complete_from } = handover;
        let mut flow = self.flow.lock();
        let Some(state) = flow.stretch(key).map(|stretch| stretch.change()) else { return };
        // Only the log shows which of these entries are stored, and a later holder may not have it.
        state.doubtful_before = state.end;
        let end = state.end;
        let Some(holding) = &mut flow.holding else { return };
        let merging = holding
            .merging
            .get_or_insert_with(|| Box::new(Merging { log: log.unwrap_or_default(), ..Merging::default() }));
        // The gap of an unfinished takeover may still be open, and this one cannot cover it.
        let is_unbroken = is_unbroken && !is_too_late && merging.takeover.is_none();
        merging.takeover = Some(Takeover { key, end, at, is_unbroken, has_overlapped, complete_from });
        merging.save((key.reader, 0, alignment.into()));
        self.node.0.has_merging.notify_one();
    }
}

impl Drain {
    fn with_merging<T>(&self, work: impl FnOnce(&mut Merging) -> Option<T>) -> Option<T> {
        self.with(|flow| work(flow.merging()?))
    }

    /// Returns the unfinished takeover of the flow's current reader.
    pub(crate) fn takeover(&self) -> Option<Takeover> {
        self.with(|flow| {
            let takeover = flow.merging()?.takeover?;
            flow.stretch(takeover.key)?.is_open.then_some(takeover)
        })
    }

    /// Replaces the unfinished takeover.
    pub(crate) fn set_takeover(&self, takeover: Option<Takeover>) {
        self.with_merging(|merging| {
            merging.takeover = takeover;
            Some(())
        });
    }

    /// Notes that the entries from `from` to `pass.at` are about to be written as the batch `seq`.
    pub(crate) fn log_batch(&self, pass: &Pass, from: Offset, seq: u64, merge: &mut ConnectionMerge) {
        let (reader, end) = (pass.key.reader, pass.at.offset.bytes);
        let batch =
            LoggedBatch { seq, origin: BacklogPart { reader, bytes: from.bytes..end }, records: merge.take_unlogged() };
        self.with(|flow| {
            let merging = flow.merging()?;
            merging.log.submit(batch);
            merging.submitted = Some((seq, (reader, end, merge.state())));
            // Without a key, a successor must know the records of every batch that may have been stored.
            merging.second.filter(|_| merge.needs_complete_log())?;
            let (sender, receiver) = oneshot::channel();
            merging.announced = (Some(sender), Some(receiver));
            self.node().request_announcement(flow.id.clone());
            Some(())
        });
    }

    /// Notes that the entries before `pass.at` have left nothing to write.
    pub(crate) fn log_progress(&self, pass: &Pass, merge: &ConnectionMerge) {
        self.with_merging(|merging| {
            merging.save((pass.key.reader, pass.at.offset.bytes, merge.state()));
            Some(())
        });
    }

    /// Returns what the next write must wait for, if the second node has yet to receive its records' identities.
    pub(crate) fn announced(&self) -> Option<BoxFuture<'static, ()>> {
        let (receiver, world) = (self.with_merging(|merging| merging.announced.1.take())?, self.node().0.world.clone());
        Some(async move { _ = world.timeout(ANNOUNCEMENT_TIMEOUT, receiver).await }.boxed())
    }
}

impl Backlogs {
    fn with_merging<T>(&self, flow: &FlowId, work: impl FnOnce(&mut Merging, Token) -> T) -> Option<T> {
        let flow = self.known(flow)?;
        let mut flow = flow.lock();
        let Holding { merging, token, .. } = flow.holding.as_mut()?;
        Some(work(merging.as_mut()?, *token))
    }

    fn request_announcement(&self, flow: FlowId) {
        self.0.unannounced.lock().insert(flow);
        self.0.has_merging.notify_one();
    }

    /// Completes when a flow has begun to keep a log, or when a write waits for an announcement. Returns the flows of
    /// such writes.
    pub async fn announcements_needed(&self) -> Vec<FlowId> {
        self.0.has_merging.notified().await;
        std::mem::take(&mut *self.0.unannounced.lock()).into_iter().collect()
    }

    /// Updates how far a flow's commits have got. `warm_since` is the arrival of its warm reader's oldest record.
    pub(crate) fn update_log(&self, flow: &FlowId, warm_since: Option<WallTime>) -> Option<()> {
        let (flow, now) = (self.known(flow)?, self.wall_clock());
        let mut flow = flow.lock();
        let (oldest, is_connected) = (flow.oldest_arrival(), flow.stretches.iter().any(|it| it.is_connected));
        let merging = flow.merging()?;
        // A holder without a connection receives nothing, which a second connection must not mistake for a quiet feed.
        if is_connected {
            merging.clock.tick(now);
        }
        merging.warm_since = warm_since;
        merging.log.set_horizon(oldest.unwrap_or(now).min(merging.clock.settled()), now);
        Some(())
    }

    /// Returns an announcement for a follower that needs the records from the number `from` on, or that has none yet.
    pub(crate) fn announcement(&self, flow: &FlowId, from: Option<u64>) -> Option<Announcement> {
        self.with_merging(flow, |merging, holder| self.announce(merging, holder, from))
    }

    /// Returns the next announcement for the flow's second node.
    pub(crate) fn announcement_for_second(&self, flow: &FlowId) -> Option<Announcing> {
        self.with_merging(flow, |merging, holder| Announcing {
            announcement: self.announce(merging, holder, merging.second),
            _write: merging.announced.0.take(),
        })
    }

    fn announce(&self, merging: &Merging, holder: Token, from: Option<u64>) -> Announcement {
        let (numbers, world) = (merging.log.numbers(), &self.0.world);
        let from = from.filter(|from| *from >= numbers.start);
        let log = merging.log.tail(from.unwrap_or(numbers.end.saturating_sub(MAX_HISTORY_RECORDS)));
        Announcement { holder, order: world.now(), sent: self.wall_clock(), is_start: from.is_none(), log }
    }

    /// Notes the next record that the flow's second node needs, or that no such node has responded.
    pub fn set_second(&self, flow: &FlowId, needed: Option<u64>) {
        self.with_merging(flow, |merging, _| {
            merging.second = needed;
            merging.announced.0.take_if(|_| needed.is_none());
        });
    }
}
