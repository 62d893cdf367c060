//! Feeds a stretch whose first records another connection may have stored.
//!
//! The records below the stored position are repeats only if this connection delivers that position too. The feeder
//! therefore first searches the stretch with a decoder of its own, and then returns to the start. The entries stay in the
//! backlog meanwhile, so the search needs no memory for them, and the next pipeline can repeat it.

use std::{ops::Range, task::Context, time::Duration};

use futures_util::future::BoxFuture;
use tenure_codec::{
    decoder::{ConnectionOverlap, Decoded, Frame, FrameDecoder},
    record::{Batch, Position},
};
use tenure_flow_rules::{
    backlog::{POSITION_SEARCH_TIMEOUT, PositionSearch, RepeatRule, is_numbered_separately},
    continuity::SNAPSHOT_PERIOD,
    gap::ResumeEvidence,
};

use super::{Feeder, heartbeats::HeartbeatFilter, key_probe::KeyProbe};
use crate::{
    backlog::{Bookmark, Offset, OverlapPlan, Pass, TakeoverProgress},
    entries::{EntryQueue, FeedEntry},
    pipeline::{
        Parts,
        writer::{Intake, Writer},
    },
};

/// The part of a pass that only a flow with `continuity` has.
pub(super) struct PassOverlap {
    rule: RepeatRule,
    is_mirrored: bool,
    search: Option<Box<StretchSearch>>,
    /// The entries that precede or contain the stored position. The connection's greeting is not among them.
    stored: Range<Offset>,
    /// Present until the comparison of an adopted reader's entries with the sink is complete.
    pub(super) takeover: Option<TakeoverProgress>,
    /// Makes that comparison if the flow has a unique key.
    pub(super) probe: Option<KeyProbe>,
    heartbeats: Option<HeartbeatFilter>,
}

/// Returns when the snapshot period of a connection ends. Both times are in microseconds since 1970.
fn end_of_snapshot(opened: i64) -> i64 {
    opened.saturating_add(SNAPSHOT_PERIOD.as_micros() as i64)
}

/// A search for the stored position among a stretch's entries.
struct StretchSearch {
    decoder: FrameDecoder,
    first: FirstPosition,
    start: Offset,
    found: PositionSearch,
    /// From the first to the last frame that has a record at or below the stored position.
    reached: Option<Range<Offset>>,
    /// When the latest examined entry arrived.
    arrived: i64,
    /// See [`TakeoverProgress::snapshot_end`].
    snapshot_end: i64,
    timer: BoxFuture<'static, ()>,
}

/// The first position among the examined entries.
enum FirstPosition {
    /// This decoder has no stored position, so the first record is new to it.
    Awaited(Box<FrameDecoder>),
    Found(Position),
}

impl FirstPosition {
    fn examine(&mut self, entry: &FeedEntry<'_>) {
        let FirstPosition::Awaited(decoder) = self else { return };
        let mut batch = Batch::default();
        match entry {
            FeedEntry::Frame(frame) => _ = decoder.decode(frame, &mut batch),
            FeedEntry::Opened(charset) => decoder.reconnect(*charset),
            _ => (),
        }
        if let Some(position) = decoder.first_new_position().cloned().or(batch.position) {
            *self = FirstPosition::Found(position);
        }
    }

    /// True if the connection has only counted up to the stored position, which arrived at this time.
    fn explains_meeting(&self, arrived: i64, takeover: TakeoverProgress) -> bool {
        let delay = Duration::from_micros(arrived.saturating_sub(takeover.adopted).max(0) as u64);
        matches!(self, FirstPosition::Found(first) if is_numbered_separately(&first.0, delay))
    }
}

impl StretchSearch {
    /// Returns `None` if there is no position to search for.
    fn new(pass: &Pass, snapshot_end: i64, parts: &Parts) -> Option<Box<StretchSearch>> {
        let target = pass.position().filter(|_| parts.spec.drops_repeats_by_position())?;
        let evidence = ResumeEvidence { resumed_from: Some(target.0.to_string()), ..ResumeEvidence::default() };
        let mut decoder = FrameDecoder::new(&parts.spec, Some(target));
        decoder.resume(&pass.at.context);
        decoder.collect_evidence(Some(evidence));
        let mut fresh = Box::new(FrameDecoder::new(&parts.spec, None));
        fresh.resume(&pass.at.context);
        let first = FirstPosition::Awaited(fresh);
        let (start, timer) = (pass.at.offset, parts.world.sleep(POSITION_SEARCH_TIMEOUT));
        let (found, arrived) = (PositionSearch::default(), pass.at.arrived);
        Some(Box::new(StretchSearch { decoder, first, start, found, reached: None, arrived, snapshot_end, timer }))
    }

    fn examine(&mut self, entry: &FeedEntry<'_>, offsets: Range<Offset>) {
        self.first.examine(entry);
        let mut decoded = Decoded::default();
        match entry {
            FeedEntry::Frame(frame) => decoded = self.decoder.decode(frame, &mut Batch::default()).unwrap_or_default(),
            FeedEntry::Position(text) => decoded = self.decoder.position(text, &mut Batch::default()),
            FeedEntry::Opened(charset) => {
                self.decoder.reconnect(*charset);
                self.found.is_interrupted |= self.reached.is_some();
                self.snapshot_end = end_of_snapshot(self.arrived);
            }
            FeedEntry::Arrival(time) => self.arrived = *time,
            FeedEntry::Interrupted(_) | FeedEntry::Dropped(_) => self.found.is_interrupted = true,
            FeedEntry::ResponseEnd { .. } | FeedEntry::Header(_) => (),
        }
        if let Some(evidence) = self.decoder.evidence() {
            (self.found.has_met, self.found.has_lower) = (evidence.has_same_position, evidence.has_earlier_record);
        }
        self.found.has_higher = self.decoder.first_new_position().is_some();
        if self.found.has_met || self.found.has_lower && decoded.repeated + decoded.behind > 0 {
            self.reached.get_or_insert(offsets.start..offsets.end).end = offsets.end;
        }
    }
}

impl PassOverlap {
    /// Passes the plan to the writer's decoder, and starts the search if one is needed.
    pub(super) fn begin(
        plan: Option<OverlapPlan>,
        pass: &Pass,
        intake: &mut Intake,
        parts: &Parts,
    ) -> Option<Box<PassOverlap>> {
        intake.decoder.set_overlap(None);
        let OverlapPlan { rule, must_search, is_mirrored, late, since_claim, takeover } = plan?;
        let mut overlap = ConnectionOverlap::new(rule, late);
        overlap.since_claim = since_claim;
        intake.decoder.set_overlap(Some(overlap));
        let snapshot_end = takeover.map_or(i64::MIN, |takeover| takeover.snapshot_end);
        let search = if must_search { StretchSearch::new(pass, snapshot_end, parts) } else { None };
        let probe = (rule == RepeatRule::UniqueKey).then(KeyProbe::default);
        let (stored, heartbeats) = (Range::default(), HeartbeatFilter::new(&parts.spec, pass.position()));
        Some(Box::new(PassOverlap { rule, is_mirrored, search, stored, takeover, probe, heartbeats }))
    }

    /// Prepares for the entry at `at`. Returns false if the earlier entries must be committed first.
    pub(super) fn admit(&mut self, entry: &FeedEntry<'_>, at: &Bookmark, is_committed: bool) -> bool {
        let Some(takeover) = &mut self.takeover else { return true };
        match (entry, &mut self.probe) {
            (FeedEntry::Opened(_), _) => takeover.snapshot_end = end_of_snapshot(at.arrived),
            (FeedEntry::Frame(_), Some(probe)) => return probe.admit(at, takeover, is_committed),
            _ => (),
        }
        true
    }

    /// True if the entry at this offset is older than the stored position.
    pub(super) fn precedes_position(&self, offset: Offset) -> bool {
        offset < self.stored.end
    }

    pub(super) fn decode(&mut self, frame: &Frame<'_>, offset: Offset, intake: &mut Intake, parts: &Parts) -> Decoded {
        let before = intake.pending.position.take_if(|_| self.heartbeats.is_some());
        let decoded = intake.decode_overlapping(frame, self.stored.contains(&offset), parts);
        if let Some(heartbeats) = &mut self.heartbeats {
            intake.pending.position = heartbeats.position_to_store(decoded, intake, parts).or(before);
        }
        let Some(TakeoverProgress { facts, end, .. }) = &mut self.takeover else { return decoded };
        if let Some(probe) = &mut self.probe {
            probe.note_decoded(decoded, facts);
        } else if offset < *end && decoded.rows > 0 && !decoded.lacks_position {
            facts.has_records = true;
            facts.starts_with_new_record |= !facts.has_proof && !facts.has_early_repeat;
        }
        decoded
    }
}

impl Feeder {
    pub(in crate::pipeline::reader) fn is_searching(&self) -> bool {
        self.overlap.as_ref().is_some_and(|overlap| overlap.search.is_some())
    }

    /// True if the search may have records that count as repeats only once the stored position has arrived.
    pub(in crate::pipeline::reader) fn needs_position(&self) -> bool {
        let unproven = self.overlap.as_ref().filter(|it| it.rule == RepeatRule::Position && !it.is_mirrored);
        unproven.and_then(|it| it.search.as_ref()).is_some_and(|search| search.found.has_lower || !self.is_at_end)
    }

    /// True while the node waits for the result of a takeover.
    pub(in crate::pipeline::reader) fn is_comparing(&self) -> bool {
        self.overlap.as_ref().is_some_and(|overlap| overlap.takeover.is_some())
    }

    /// True if the search has examined all entries, and has waited long enough for more. The caller must then end it.
    pub(in crate::pipeline::reader) fn has_search_timed_out(&mut self, cx: &mut Context<'_>) -> bool {
        let search = self.overlap.as_mut().and_then(|overlap| overlap.search.as_mut());
        self.is_at_end && search.is_some_and(|search| search.timer.as_mut().poll(cx).is_ready())
    }

    /// Searches the queued entries.
    pub(super) fn search(&mut self, writer: &mut Writer) {
        let search = self.overlap.as_mut().and_then(|overlap| overlap.search.as_mut());
        let Some((search, pass)) = search.zip(self.pass.as_mut()) else { return };
        let queue_end = pass.at.offset.bytes + self.queue.as_bytes().len() as u64;
        for (entry, length) in FeedEntry::all(self.queue.as_bytes()) {
            let start = pass.at.offset;
            pass.at.offset = start.after(&entry, length);
            search.examine(&entry, start..pass.at.offset);
            if search.found.is_over() {
                break;
            }
        }
        // An unreadable entry also ends the search.
        let is_over = search.found.is_over() || pass.at.offset.bytes < queue_end;
        self.queue = EntryQueue::default();
        if is_over {
            self.end_search(writer);
        }
    }

    /// Draws the conclusions from the search, and returns to the entry at which it began.
    pub(in crate::pipeline::reader) fn end_search(&mut self, writer: &mut Writer) {
        let Some((overlap, pass)) = self.overlap.as_deref_mut().zip(self.pass.as_mut()) else { return };
        let Some(search) = overlap.search.take() else { return };
        let StretchSearch { first, start, mut found, reached, arrived, snapshot_end, .. } = *search;
        let searched_until = std::mem::replace(&mut pass.at.offset, start);
        (self.queue, self.is_at_end) = (EntryQueue::default(), false);
        let is_numbered_separately = overlap.takeover.is_some_and(|takeover| {
            let needs_proof = overlap.rule == RepeatRule::Position && !overlap.is_mirrored;
            takeover.facts.is_numbered_separately
                || needs_proof && found.has_met && first.explains_meeting(arrived, takeover)
        });
        found.has_met &= !is_numbered_separately;
        // Records that share a position can meet it by chance, so a flow with a key relies only on the key.
        let is_proof = found.has_met && overlap.rule == RepeatRule::Position;
        if is_proof {
            self.drain.note_mirrored(pass.position().filter(|_| pass.is_own));
        }
        overlap.is_mirrored |= found.has_met;
        overlap.probe.iter_mut().for_each(|probe| probe.is_alive |= found.has_met);
        if let Some(reached) = reached.filter(|_| overlap.is_mirrored) {
            // A trimmed window has no greeting.
            let has_trimmed = overlap.takeover.is_some_and(|takeover| takeover.facts.has_trimmed);
            overlap.stored = Range { start: if has_trimmed { start } else { reached.start }, end: reached.end };
        }
        if let Some(decoder) = writer.intake.decoder.overlap() {
            decoder.is_unproven = !overlap.is_mirrored;
            decoder.is_numbered_separately = is_numbered_separately;
            decoder.late.iter_mut().for_each(|late| late.is_mirrored |= is_proof);
        }
        if let Some(TakeoverProgress { facts, end, .. }) = &mut overlap.takeover {
            // Each connection gets the snapshot, even if the upstream splits its other records.
            facts.has_early_repeat |= is_proof && arrived < snapshot_end;
            facts.has_proof |= is_proof && arrived >= snapshot_end;
            facts.has_records |= found.has_lower;
            facts.starts_with_new_record |=
                found.has_lower && !found.has_met && overlap.rule == RepeatRule::Position && !overlap.is_mirrored;
            facts.has_skipped_position |= found.has_skipped_position();
            facts.is_numbered_separately = is_numbered_separately;
            // A new record that arrives after the takeover does not show that the feed was busy before it.
            if found.has_met || found.has_lower || is_numbered_separately {
                *end = searched_until.max(*end);
            }
        }
    }

    /// Applies what the decoder has found out about the entries that it has just received.
    pub(super) fn review_decoded(&mut self, writer: &mut Writer, parts: &Parts) {
        let Some((overlap, pass)) = self.overlap.as_deref_mut().zip(self.pass.as_mut()) else { return };
        // The repeats of an overlap say nothing about the feed.
        if !pass.is_own || overlap.takeover.is_some() || pass.at.offset <= overlap.stored.end {
            parts.gauge.repeating.clear();
        }
        let Some(decoder) = writer.intake.decoder.overlap() else { return };
        pass.is_late &= !decoder.has_caught_up;
        if !overlap.is_mirrored && decoder.late.as_ref().is_some_and(|late| late.is_mirrored) {
            overlap.is_mirrored = true;
            self.drain.note_mirrored(None);
        }
    }

    /// Passes the state of a takeover on to the backlog and the gap ledger. `is_committed` is true if the entries before
    /// `self.handled` are committed.
    pub(super) fn review_takeover(&mut self, is_committed: bool, writer: &mut Writer, parts: &Parts) {
        let Some((overlap, pass)) = self.overlap.as_deref_mut().zip(self.pass.as_ref()) else { return };
        let Some(progress) = overlap.takeover.filter(|_| overlap.search.is_none()) else { return };
        let is_complete = is_committed && self.handled >= progress.end;
        let is_covered = if is_complete { progress.facts.is_covered() } else { progress.facts.is_certainly_covered() };
        let evidence = progress.evidence(pass.key.reader, is_covered);
        writer.note_takeover(evidence, is_complete, is_complete && progress.facts.awaits_frame(), parts);
        if is_complete {
            overlap.takeover = None;
            self.drain.finish_takeover(pass, progress.facts.delivery());
        } else {
            self.drain.update_takeover(pass, progress);
        }
    }
}
