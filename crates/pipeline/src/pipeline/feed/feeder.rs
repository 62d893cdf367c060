//! Passes a backlog's entries to the writer, and releases them once they are committed.

mod search;
mod takeover;

use std::task::{Context, Poll};

use futures_util::future::{BoxFuture, join};
use tenure_codec::{
    decoder::{Decoded, FrameEvidence, ReplayProof},
    record::Position,
};
use tenure_document::moment::Moment;
use tenure_flow_rules::{
    backlog::may_bypass_backlog,
    gap::{BacklogEvent, LateRecords},
};

use self::search::{Search, SearchResult};
use crate::{
    backlog::{BatchCounts, Bookmark, Drain, Found, Offset, Pass, Takeover},
    entries::{EntryQueue, FeedEntry},
    pipeline::{Parts, writer::Writer},
};

pub(super) struct Feeder {
    pub(super) drain: Drain,
    pass: Option<Pass>,
    takeover: Option<Box<Takeover>>,
    /// While this is present, `pass.at` is the next entry to search, and the writer is idle.
    search: Option<Box<Search>>,
    /// The result of the search on the current connection.
    searched: Option<Box<SearchResult>>,
    /// The entries that follow `pass.at`.
    queue: EntryQueue,
    loading: Option<BoxFuture<'static, Vec<u8>>>,
    /// The end of the entries that are submitted or released.
    handled: Offset,
    /// The repeated and filtered records since then. They count once their entries cannot be decoded again.
    counts: BatchCounts,
    /// Whether the next step needs all earlier entries to be committed.
    pub(super) awaits_commit: bool,
    /// Whether the writer has received all entries.
    pub(super) is_at_end: bool,
    /// Whether the current and the previous HTTP response had records.
    had_records: [bool; 2],
    /// Whether records were counted as missing after the latest row. The feed's positions must not count them again.
    follows_loss: bool,
    /// Whether a late pass has just delivered the record at the sink's position. The rest of its stretch is not late, and
    /// must move that position. Otherwise, a later holder would not know that those records are stored.
    has_caught_up: bool,
    /// See [`may_bypass_backlog`].
    pub(super) may_bypass: bool,
    pub(super) feeding: Feeding,
    /// See [`Drain::is_crowded`].
    pub(super) is_crowded: bool,
    /// Whether a replay's write is recorded in the backlog.
    waits_for_other_write: bool,
    /// Whether the backlog knows that its entries wait for `supervision.max_rate`.
    is_limited: bool,
    /// Whether the previous holder's backlog may still be expected.
    awaits_leftover: bool,
}

/// Whether the writer gets further entries.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Feeding {
    Yes,
    /// The flow is stopping, and stores as much of its backlog as it can until this time.
    Until(Moment),
    /// The remaining entries are left to the next writer.
    Stopped,
    /// So are the entries of the writer's next batch.
    Abandoned,
}

impl Feeder {
    pub(super) fn new(drain: Drain, parts: &Parts) -> Feeder {
        let (queue, handled, counts, had_records) = Default::default();
        Feeder {
            takeover: drain.takeover().map(Box::new),
            drain,
            pass: None,
            search: None,
            searched: None,
            queue,
            loading: None,
            handled,
            counts,
            awaits_commit: false,
            is_at_end: false,
            had_records,
            follows_loss: false,
            has_caught_up: false,
            may_bypass: may_bypass_backlog(&parts.spec),
            feeding: Feeding::Yes,
            is_crowded: false,
            waits_for_other_write: false,
            is_limited: false,
            awaits_leftover: true,
        }
    }

    pub(super) fn is_feeding(&self) -> bool {
        matches!(self.feeding, Feeding::Yes | Feeding::Until(_))
    }

    /// Returns what holds for all further frames of the connection, if they can bypass the backlog. Call this only while
    /// the writer is idle.
    pub(super) fn evidence_for_direct(&self) -> Option<FrameEvidence> {
        let pass = self.pass.as_ref().filter(|pass| pass.is_own && pass.is_open && pass.spec.is_none())?;
        let is_settled = self.feeding == Feeding::Yes
            && self.is_at_end
            && self.handled == pass.at.offset
            && !(self.is_searching() || self.is_comparing() || self.follows_loss || self.waits_for_other_write);
        let is_certain = pass.at.offset >= pass.doubtful_before
            && pass.doubtful_arrivals.as_ref().is_none_or(|time| time.end <= pass.at.arrived);
        let proof = self.searched.as_ref().map_or(ReplayProof::Unsearched, |it| it.proof(pass.at.offset));
        (is_settled && is_certain && self.is_unused()).then_some(FrameEvidence { proof, is_contested: false })
    }

    /// Returns when the latest entry arrived, in microseconds since 1970.
    pub(super) fn arrived(&self) -> Option<i64> {
        Some(self.pass.as_ref()?.at.arrived)
    }

    /// See [`Drain::is_unused`].
    pub(super) fn is_unused(&self) -> bool {
        self.pass.as_ref().is_some_and(|pass| self.drain.is_unused(pass))
    }

    /// Continues after entries that the writer has received directly. Those up to `handled` are submitted or committed.
    /// The next batch has those up to `decoded`, whose repeated and filtered records are in `counts`.
    pub(super) fn continue_after(&mut self, handled: Bookmark, decoded: (Offset, i64), counts: BatchCounts) {
        (self.handled, self.counts, self.is_at_end) = (handled.offset, counts, false);
        self.pass
            .iter_mut()
            .for_each(|pass| pass.at = Bookmark { offset: decoded.0, arrived: decoded.1, ..handled.clone() });
    }

    /// Tells the backlog what the writer is waiting for.
    pub(super) fn note_delays(&mut self, writer: &Writer, parts: &Parts) {
        if self.waits_for_other_write != writer.is_writing_beside_feed() {
            self.waits_for_other_write = writer.is_writing_beside_feed();
            self.drain.set_other_write(self.waits_for_other_write.then(|| parts.world.now()));
        }
        if self.is_limited != writer.is_limited() {
            self.is_limited = writer.is_limited();
            self.drain.set_limited(self.is_limited);
        }
    }

    /// Reports the records of earlier holders that have been stored, and those that have not arrived in time.
    pub(super) fn report_earlier_backlogs(
        &mut self,
        is_open: bool,
        is_leaving: bool,
        writer: &mut Writer,
        parts: &Parts,
    ) {
        if !is_leaving && !self.awaits_leftover && self.is_in_own_stretch() {
            return;
        }
        let (late, is_awaited) = self.drain.take_late_records();
        self.awaits_leftover = is_awaited;
        late.into_iter().for_each(|late| Writer::report_late_records(late, parts));
        // The loss is added to the gap before this run, which must have its verdict first.
        if is_awaited
            && writer.has_recovered()
            && (is_leaving || is_open)
            && let Some(left) = self.drain.take_overdue(parts.world.now(), is_leaving)
        {
            writer.report_overdue_backlog(left, parts);
        }
    }

    /// True unless the writer's decoder is in a stretch of an earlier holder.
    pub(super) fn is_in_own_stretch(&self) -> bool {
        self.pass.as_ref().is_none_or(|pass| pass.is_own)
    }

    /// True unless the writer's decoder is in a stretch of an earlier reader.
    pub(super) fn is_in_open_stretch(&self) -> bool {
        self.pass.as_ref().is_none_or(|pass| pass.is_open)
    }

    /// True once the writer has received any entries.
    pub(super) fn has_begun(&self) -> bool {
        self.pass.is_some()
    }

    /// Takes one step, and returns false if none is possible.
    pub(super) fn feed(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> bool {
        self.is_at_end = false;
        if writer.is_full() || self.awaits_commit && !writer.is_idle() {
            return false;
        }
        self.awaits_commit = false;
        if std::mem::take(&mut self.has_caught_up) {
            self.release(writer, parts);
            self.queue = EntryQueue::default();
            self.begin_pass(writer, parts);
            return true;
        }
        if let Some(loading) = &mut self.loading {
            let Poll::Ready(entries) = loading.as_mut().poll(cx) else { return false };
            (self.queue, self.loading) = (entries.into(), None);
        } else if self.queue.is_empty() {
            match (self.drain.fetch(self.pass.as_ref()), &self.pass) {
                (Some(Found::Entries(entries)), _) => self.queue = entries.into(),
                (Some(Found::OnDisk(blocks)), Some(pass)) => self.loading = Some(self.drain.load(pass, blocks)),
                (Some(Found::End | Found::OnDisk(_)), _) => {
                    self.is_at_end = true;
                    return false;
                }
                (Some(Found::Hole(_)) | None, _) if self.is_searching() => self.end_search(),
                (Some(Found::Hole(_)) | None, _) if !writer.is_idle() => self.awaits_commit = true,
                (Some(Found::Hole(end)), _) => self.skip_hole(end, writer, parts),
                (None, _) => return self.begin_pass(writer, parts),
            }
        }
        if !self.is_searching() {
            self.decode(writer, parts);
        } else if self.search_queue() {
            self.end_search();
        }
        true
    }

    fn begin_pass(&mut self, writer: &mut Writer, parts: &Parts) -> bool {
        let Some((mut pass, merge)) = self.drain.begin_pass(&parts.spec, writer.position(), &parts.gauge) else {
            return self.drain.is_empty();
        };
        let before = pass.position();
        let has_same_codec = pass.spec.as_ref() == self.pass.as_ref().and_then(|previous| previous.spec.as_ref());
        if !(has_same_codec && pass.is_own && self.is_in_own_stretch() && before.as_ref() == writer.position()) {
            writer.replace_decoder(pass.spec.as_ref().unwrap_or(&parts.spec), before, parts);
        }
        writer.begin_pass(&mut pass, merge, self.pass.is_none(), parts);
        self.searched = None;
        let is_at_start = pass.at.offset == Offset::default();
        if !pass.is_open {
            if is_at_start {
                writer.disregard_takeover();
            }
        } else if self.pass.is_some() && is_at_start && !self.follows_loss {
            writer.count_skipped_records(pass.at.position.as_ref().map(|it| &*it.text), parts);
        }
        (self.handled, self.pass) = (pass.at.offset, Some(pass));
        true
    }

    fn skip_hole(&mut self, end: Offset, writer: &mut Writer, parts: &Parts) {
        let Some(pass) = &mut self.pass else { return };
        if pass.is_requested {
            // The upstream is asked for the rest again.
            self.drain.discard(pass);
            self.pass = None;
            return;
        }
        let lost = end.since(std::mem::replace(&mut pass.at.offset, end)).records;
        self.drain.release(pass, lost);
        if lost > 0 {
            self.follows_loss = true;
            writer.report_backlog_event(BacklogEvent::Damaged(lost), pass.at.arrived, parts);
        }
    }

    fn decode(&mut self, writer: &mut Writer, parts: &Parts) {
        let Some(pass) = self.pass.as_mut().filter(|_| !self.queue.is_empty()) else { return };
        let mut total = Decoded::default();
        // A batch must not end between a frame and its metadata.
        let mut awaits_frame = false;
        while !self.queue.is_empty() && (!writer.is_full() || awaits_frame) {
            let unreadable =
                || (FeedEntry::Interrupted("the spool has unreadable entries"), self.queue.as_bytes().len());
            let (entry, length) = self.queue.peek().unwrap_or_else(unreadable);
            let event = match entry {
                FeedEntry::Dropped(count) => Some(BacklogEvent::Dropped(count)),
                FeedEntry::Interrupted(detail) => Some(BacklogEvent::Interrupted(detail.to_owned())),
                _ => None,
            };
            // Another connection has delivered what this one has missed before the stored position.
            let event = event.filter(|_| self.searched.as_ref().is_none_or(|it| pass.at.offset >= it.stored.end));
            // An event is reported and released by itself, so that a failed write neither repeats nor hides it. That
            // would cost a file for each reconnect, so a flow that writes files accepts a repeated report.
            let may_repeat =
                matches!(event, Some(BacklogEvent::Interrupted(_))) && writer.collects_across_reconnects(parts);
            self.awaits_commit = event.is_some() && !may_repeat && !writer.is_idle();
            if self.awaits_commit {
                break;
            }
            awaits_frame = matches!(entry, FeedEntry::Broker(_));
            match entry {
                FeedEntry::Broker(encoded) => writer.apply_broker_entry(encoded, pass.at.arrived, parts),
                FeedEntry::Arrival(time) => pass.at.arrived = time,
                FeedEntry::Opened(_) => drop(self.searched.take_if(|searched| pass.at.offset >= searched.end)),
                FeedEntry::ResponseEnd { is_unchanged } => {
                    writer.note_waited(std::mem::take(&mut total), pass.at.arrived, parts);
                    self.had_records = [false, self.had_records[usize::from(is_unchanged)]];
                    writer.end_response(parts);
                    if is_unchanged && self.had_records[1] {
                        writer.confirm_records(parts);
                    }
                }
                _ => (),
            }
            let is_contested = pass.doubtful_arrivals.as_ref().is_some_and(|time| time.contains(&pass.at.arrived));
            let evidence = FrameEvidence {
                proof: self.searched.as_ref().map_or(ReplayProof::Unsearched, |it| it.proof(pass.at.offset)),
                is_contested: is_contested || pass.at.offset < pass.doubtful_before,
            };
            let evidence = if pass.is_requested { FrameEvidence::default() } else { evidence };
            // If these records moved the position, a later reader's records of the same time would count as repeats.
            let keeps_position = is_contested && !pass.is_own && writer.merge().is_none();
            let mut decoded = writer.decode_waited(&entry, evidence, keeps_position, parts);
            if writer.needs_search() {
                // A search moves `pass.at`, so no batch may be submitted meanwhile.
                self.awaits_commit = !writer.is_idle();
                if !self.awaits_commit {
                    self.search =
                        Some(Search::new(writer.scout(pass.spec.as_ref().unwrap_or(&parts.spec)), &pass.at, parts));
                }
                break;
            }
            let mut end = pass.at.offset.after(&entry, length);
            self.queue.consume(length);
            // The next frames have arrived together with this one, so they are no more doubtful than it is.
            if decoded.rows > 0 && !keeps_position && writer.accepts_run(self.queue.as_bytes().len(), parts) {
                let run = writer.decode_run(FeedEntry::texts(self.queue.as_bytes()), self.queue.as_bytes().len());
                decoded += run.decoded;
                end = end.plus(run.bytes, run.decoded.rows as u64);
                self.queue.consume(run.bytes);
            }
            if decoded.rows + decoded.repeated > 0 {
                self.had_records[0] = true;
                if pass.is_open {
                    writer.note_arrival(pass.at.arrived, parts);
                }
            }
            self.counts.repeated += decoded.repeated as u64;
            self.counts.filtered += decoded.filtered as u64;
            self.follows_loss &= decoded.rows == 0;
            total += decoded;
            pass.at.offset = end;
            if pass.is_late && decoded.repeated > 0 && decoded.rows == 0 && writer.has_matched_stored_position() {
                writer.take_position();
                note_position(pass, writer.position().cloned());
                (self.has_caught_up, self.awaits_commit) = (true, true);
                break;
            }
            if let Some(event) = event {
                self.follows_loss |= event.missing().is_some();
                writer.report_backlog_event(event, pass.at.arrived, parts);
                // The gap after a late stretch already counts the positions that the stretch lacks.
                if !self.follows_loss && !pass.is_late {
                    note_position(pass, writer.next_batch().position.cloned());
                    writer.count_skipped_records(pass.at.position.as_ref().map(|it| &*it.text), parts);
                }
                break;
            }
        }
        if writer.is_short_of_memory() {
            // These entries are only a copy, which no budget counts. They are fetched again after the upload.
            self.queue = EntryQueue::default();
        }
        writer.note_waited(total, pass.at.arrived, parts);
        if self.takeover.is_some() || !pass.is_own && writer.merge().is_some() {
            // The repeats of an overlap say nothing about the feed.
            parts.gauge.repeating.clear();
        }
        if let Some(pass) = self.pass.as_mut().filter(|pass| pass.is_late) {
            note_position(pass, writer.take_position());
        }
    }

    pub(super) fn submit(&mut self, writer: &mut Writer, parts: &Parts) {
        let Some(pass) = &mut self.pass else { return };
        let seq = writer.seq + 1;
        if let Some(merge) = writer.merge() {
            self.drain.log_batch(pass, self.handled, seq, merge);
            merge.submit();
        }
        (self.handled, pass.at.context) = (pass.at.offset, writer.context());
        let batch = writer.next_batch();
        note_position(pass, batch.position.cloned());
        let (rows, rejected) = (batch.rows as u64, batch.rejected as u64);
        let counts = BatchCounts { rows, rejected, ..std::mem::take(&mut self.counts) };
        self.drain.submit(pass, seq, counts, writer.first_new_position(), parts.world.now());
    }

    /// Returns what the next write must wait for.
    pub(super) fn before_write(&self) -> Option<BoxFuture<'static, ()>> {
        match (self.drain.saved(), self.drain.announced()) {
            (Some(saved), Some(announced)) => Some(Box::pin(async { join(saved, announced).await.0 })),
            (saved, announced) => saved.or(announced),
        }
    }

    pub(super) fn committed(&mut self, writer: &mut Writer, parts: &Parts) {
        let Some(pass) = &self.pass else { return };
        let Some(counts) = self.drain.committed(pass, parts.world.now()) else { return };
        // The writer has counted the rows and the rejected records, as the sink reported them.
        BatchCounts { rows: 0, rejected: 0, ..counts }.add_to(&parts.gauge);
        if pass.is_late && counts.rows > u64::from(writer.skipped_rows()) {
            writer.report_backlog_event(BacklogEvent::StoredLate, pass.at.arrived, parts);
        }
        // An earlier holder's records are reported when its stretch is released.
        for run in writer.merge().filter(|_| pass.is_own).map(|merge| merge.take_recovered()).unwrap_or_default() {
            let late = LateRecords::recovered(pass.key.reader, run.since, run.count, run.last.0.to_string());
            Writer::report_late_records(late, parts);
        }
        self.review_takeover(writer, parts);
    }

    /// Releases the entries that have left nothing to write.
    pub(super) fn release(&mut self, writer: &mut Writer, parts: &Parts) {
        if self.is_searching() {
            return;
        }
        if let Some(pass) = self.pass.as_mut().filter(|pass| pass.at.offset != self.handled && writer.is_idle()) {
            (self.handled, pass.at.context) = (pass.at.offset, writer.context());
            self.drain.release(pass, 0);
            writer.merge().into_iter().for_each(|merge| self.drain.log_progress(pass, merge));
            std::mem::take(&mut self.counts).add_to(&parts.gauge);
        }
        if self.is_comparing() && writer.is_idle() {
            self.review_takeover(writer, parts);
        }
    }
}

fn note_position(pass: &mut Pass, position: Option<Position>) {
    if let Some((known, position)) = pass.at.position.as_mut().zip(position) {
        known.text = position.0;
    }
}
