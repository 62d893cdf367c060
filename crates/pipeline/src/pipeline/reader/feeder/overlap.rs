//! Feeds a stretch whose first records another connection may have stored, and compares the two connections.

use tenure_codec::decoder::{ConnectionOverlap, Decoded, FrameDecoder};
use tenure_flow_rules::{backlog::RepeatRule, continuity::SNAPSHOT_PERIOD};

use super::{Feeder, heartbeats::HeartbeatFilter, key_probe::KeyProbe, search::SearchResult};
use crate::{
    backlog::{Bookmark, Offset, OverlapPlan, Pass, TakeoverProgress},
    entries::FeedEntry,
    pipeline::{
        Parts,
        writer::{Intake, Writer},
    },
};

/// The part of a pass that only a flow with `continuity` has.
pub(super) struct PassOverlap {
    rule: RepeatRule,
    is_mirrored: bool,
    /// Whether the pass begins with a search that has not ended yet.
    pub(super) awaits_search: bool,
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

impl PassOverlap {
    /// Passes the plan to the writer's decoder.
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
        let awaits_search = must_search && pass.position().is_some() && parts.spec.drops_repeats_by_position();
        let probe = (rule == RepeatRule::UniqueKey).then(KeyProbe::default);
        let heartbeats = HeartbeatFilter::new(&parts.spec, pass.position());
        Some(Box::new(PassOverlap { rule, is_mirrored, awaits_search, takeover, probe, heartbeats }))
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

    pub(super) fn decode(
        &mut self,
        frame: &FeedEntry<'_>,
        offset: Offset,
        intake: &mut Intake,
        parts: &Parts,
    ) -> Decoded {
        let before = intake.pending.position.take_if(|_| self.heartbeats.is_some());
        let decoded = intake.decode(frame, parts);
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
    /// True while the node waits for the result of a takeover.
    pub(in crate::pipeline::reader) fn is_comparing(&self) -> bool {
        self.overlap.as_ref().is_some_and(|overlap| overlap.takeover.is_some())
    }

    /// Draws the conclusions about the two connections, if the search that has ended is the one at the start of the
    /// pass.
    pub(super) fn compare_connections(&mut self, result: &mut SearchResult, decoder: &mut FrameDecoder) {
        let overlap = self.overlap.as_deref_mut().filter(|overlap| overlap.awaits_search);
        let Some((overlap, pass)) = overlap.zip(self.pass.as_ref()) else { return };
        let (found, (arrived, opened)) = (result.found, result.met);
        // Records that share a position can meet it by chance, so a flow with a key relies only on the key.
        let is_proof = found.has_met && overlap.rule == RepeatRule::Position;
        if is_proof {
            self.drain.note_mirrored(pass.position().filter(|_| pass.is_own));
            decoder.overlap().into_iter().flat_map(|it| &mut it.late).for_each(|late| late.is_mirrored = true);
        }
        (overlap.awaits_search, overlap.is_mirrored) = (false, overlap.is_mirrored || found.has_met);
        overlap.probe.iter_mut().for_each(|probe| probe.is_alive |= found.has_met);
        let Some(TakeoverProgress { facts, end, snapshot_end, .. }) = &mut overlap.takeover else { return };
        // A trimmed window has no greeting.
        if facts.has_trimmed {
            result.stored.start = pass.at.offset;
        }
        // A standby's connection may have ended just before the last stored record, although the holder has had the
        // rest.
        if overlap.is_mirrored && !found.has_met {
            result.stored.end = result.closed.min(*end);
        }
        // Each connection gets the snapshot, even if the upstream splits its other records.
        let is_in_snapshot = arrived < opened.map_or(*snapshot_end, end_of_snapshot);
        facts.has_early_repeat |= is_proof && is_in_snapshot;
        facts.has_proof |= is_proof && !is_in_snapshot;
        facts.has_records |= found.has_lower;
        facts.starts_with_new_record |= found.has_lower && overlap.rule == RepeatRule::Position && !overlap.is_mirrored;
        facts.has_skipped_position |= found.has_skipped_position();
        // A new record that arrives after the takeover does not show that the feed was busy before it.
        if found.has_met || found.has_lower {
            *end = result.end.max(*end);
        }
    }

    /// Applies what the decoder has found out about the entries that it has just received.
    pub(super) fn review_decoded(&mut self, writer: &mut Writer, parts: &Parts) {
        let Some((overlap, pass)) = self.overlap.as_deref_mut().zip(self.pass.as_mut()) else { return };
        // The repeats of an overlap say nothing about the feed.
        let is_stored = self.searched.as_ref().is_some_and(|searched| pass.at.offset <= searched.stored.end);
        if !pass.is_own || overlap.takeover.is_some() || is_stored {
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
        let Some(progress) = overlap.takeover.filter(|_| self.search.is_none()) else { return };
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
