//! What a holder remembers about overlapping connections: the readers that it has adopted, and the ranges of positions
//! that it has stored from each connection.
//!
//! None of this is in the spool. A later holder gets an adopted reader's entries as an ordinary leftover backlog, and
//! compares them with the sink itself.

use std::ops::Range;

use tenure_codec::{
    decoder::{LateBounds, StoredRange, StoredSinceClaim},
    record::Position,
};
use tenure_document::{flow::Spec, moment::Moment, token::Token};
use tenure_flow_rules::{
    backlog::{RepeatRule, TakeoverFacts},
    continuity::{Coverage, Delivery},
    gap::TakeoverEvidence,
};

use super::{
    drain::{Drain, Pass},
    flow::FlowBacklog,
    node::HeldBacklog,
    stored::{Offset, StretchKey},
};

/// Maximum number of ranges that a holder remembers. Each connection adds one, and a late backlog needs only the recent
/// ones.
const MAX_STORED_RANGES: usize = 64;

/// Describes the entries that a warm reader had kept when it was adopted.
pub(crate) struct Takeover {
    /// The stretch that has the entries.
    pub(crate) key: StretchKey,
    pub(crate) coverage: Coverage,
    /// When the reader's connection opened, if it has one.
    pub(crate) opened: Option<Moment>,
    /// Whether all entries come from one connection, which is still open, and none was dropped for lack of memory.
    pub(crate) is_unbroken: bool,
    /// Whether older entries were discarded because of the standby's window.
    pub(crate) has_trimmed: bool,
    /// Whether the upstream is already known to send every record to each connection.
    pub(crate) is_mirrored: bool,
    /// Receives the result of the comparison. It is called exactly once.
    pub(crate) report: ReportDelivery,
}

type ReportDelivery = Box<dyn FnOnce(Option<Delivery>) + Send>;

/// Sends the result of a comparison, or `None` if it is dropped first. Do neither while the backlog is locked.
struct DeliveryReport(Option<ReportDelivery>);

impl DeliveryReport {
    fn send(&mut self, delivery: Option<Delivery>) {
        if let Some(report) = self.0.take() {
            report(delivery);
        }
    }
}

impl Drop for DeliveryReport {
    fn drop(&mut self) {
        self.send(None);
    }
}

/// A takeover whose entries are not all stored yet.
struct PendingTakeover {
    key: StretchKey,
    progress: TakeoverProgress,
    report: Option<DeliveryReport>,
}

/// The state of the comparison of an adopted reader's entries with the sink.
#[derive(Clone, Copy)]
pub(crate) struct TakeoverProgress {
    pub(crate) facts: TakeoverFacts,
    /// The comparison is complete once the entries before this offset are stored.
    pub(crate) end: Offset,
    /// The entries that arrived before this time may be the connection's snapshot. In microseconds since 1970.
    pub(crate) snapshot_end: i64,
    /// See [`Takeover::opened`].
    opened: Option<Moment>,
}

impl TakeoverProgress {
    /// Returns what the gap ledger must know about the reader that was adopted under `token`.
    pub(crate) fn evidence(self, token: Token, is_covered: bool) -> TakeoverEvidence {
        TakeoverEvidence { token, is_covered, quiet_since: self.opened.filter(|_| self.facts.has_no_records()) }
    }
}

/// The part of [`Holding`](super::flow::Holding) that only a flow with `continuity` has.
#[derive(Default)]
pub(super) struct Overlaps {
    takeovers: Vec<PendingTakeover>,
    is_mirrored: bool,
    /// The properties of the current writer's document. `stored` is valid only as long as they do not change.
    rule: Option<RepeatRule>,
    has_continuity: bool,
    scope: u32,
    stored: StoredPositions,
    /// The entries of earlier holders' readers that this holder has stored. Another node may still have a copy.
    inherited: Vec<(Token, Range<Offset>)>,
}

/// Which positions the sink has.
#[derive(Default)]
struct StoredPositions {
    /// The sink's position before the first of `ranges` was stored.
    floor: Option<Position>,
    /// Each range has the key of its reader.
    ranges: Vec<(Token, StoredRange)>,
    has_forgotten_ranges: bool,
    /// A stored position that one of this holder's readers has delivered too, and after which it has continued.
    continued: Option<Position>,
}

/// How a writer must treat the entries of a stretch that may overlap with another connection.
pub(crate) struct OverlapPlan {
    pub(crate) rule: RepeatRule,
    /// Whether another connection may have stored the position that precedes the entries.
    pub(crate) must_search: bool,
    /// See [`Takeover::is_mirrored`].
    pub(crate) is_mirrored: bool,
    pub(crate) late: Option<LateBounds>,
    pub(crate) since_claim: Option<StoredSinceClaim>,
    pub(crate) takeover: Option<TakeoverProgress>,
}

/// What [`Overlaps::plan`] needs to know besides the pass.
pub(super) struct PassHistory {
    /// The sink's position.
    pub(super) stored: Option<Position>,
    /// Whether the entries were read under the flow's current origin.
    pub(super) has_same_origin: bool,
    /// Whether an earlier holder's connection may have overlapped with this holder's.
    pub(super) has_rival: bool,
    /// Whether another stretch has moved the sink's position since the previous pass over this one.
    pub(super) is_overtaken: bool,
    /// The end of the stretch.
    pub(super) end: Offset,
}

impl HeldBacklog {
    /// Notes that a stretch has just received the entries of an adopted reader.
    pub(crate) fn note_takeover(&self, takeover: Takeover) {
        let Takeover { key, coverage, opened, is_unbroken, has_trimmed, is_mirrored, report } = takeover;
        let mut report = Some(DeliveryReport(Some(report)));
        let mut flow = self.flow.lock();
        let FlowBacklog { holding: Some(holding), stretches, .. } = &mut *flow else { return };
        let waiting = |key: StretchKey| stretches.iter().find(|stretch| stretch.key == key && !stretch.is_empty());
        let overlaps = holding.overlaps.get_or_insert_default();
        // The gap of an unfinished takeover may still be open, and this one cannot cover it.
        let is_unbroken = is_unbroken && overlaps.takeovers.is_empty();
        let emptied = Vec::from_iter(overlaps.takeovers.extract_if(.., |earlier| waiting(earlier.key).is_none()));
        let end = waiting(key).map(|stretch| stretch.state.end);
        let facts = TakeoverFacts { coverage, is_unbroken, has_trimmed, ..TakeoverFacts::default() };
        let progress = TakeoverProgress { facts, end: end.unwrap_or_default(), snapshot_end: i64::MIN, opened };
        // Without entries there is nothing to compare, so the report is sent at once.
        overlaps.takeovers.push(PendingTakeover { key, progress, report: report.take_if(|_| end.is_some()) });
        overlaps.is_mirrored = is_mirrored;
        drop(flow);
        drop(emptied);
    }
}

impl Overlaps {
    /// Notes the document of a new writer, whose claim has returned the position `claimed`.
    pub(super) fn use_document(&mut self, spec: &Spec, scope: u32, claimed: Option<&Position>) {
        let properties = (RepeatRule::of(spec), spec.continuity.is_some(), scope);
        if properties != (self.rule, self.has_continuity, self.scope) {
            (self.rule, self.has_continuity, self.scope) = properties;
            let floor = claimed.filter(|position| !position.0.is_empty()).cloned();
            self.stored = StoredPositions { floor, ..StoredPositions::default() };
        }
    }

    /// Notes that a write of the stretch has failed, but may have been stored.
    pub(super) fn note_unconfirmed_write(&mut self, key: StretchKey) {
        if let Some(takeover) = self.takeovers.iter_mut().find(|takeover| takeover.key == key) {
            let facts = &mut takeover.progress.facts;
            (facts.has_unconfirmed_write, facts.has_records) = (true, true);
        }
    }

    /// Notes that these entries of an earlier holder's reader are stored.
    pub(super) fn note_inherited(&mut self, reader: Token, entries: Range<Offset>) {
        match self.inherited.iter_mut().find(|(other, known)| *other == reader && known.end == entries.start) {
            Some((_, known)) => known.end = entries.end,
            None => self.inherited.push((reader, entries)),
        }
    }

    /// Replaces the rules by which `pass` rejects possible duplicates, if the flow has better ones.
    pub(super) fn plan(&self, pass: &mut Pass, history: PassHistory) -> Option<OverlapPlan> {
        for (reader, known) in &self.inherited {
            if *reader == pass.key.reader && known.start < history.end && pass.at.offset < known.end {
                pass.doubtful_before = pass.doubtful_before.max(known.end);
            }
        }
        let takeover = self.takeovers.iter().find(|it| it.key == pass.key).map(|it| it.progress);
        let Some(rule) = self.rule else {
            // An edit has removed the means to recognise the repeats among the adopted entries.
            pass.doubtful_before = pass.doubtful_before.max(takeover?.end);
            return None;
        };
        let has_key = rule == RepeatRule::UniqueKey;
        let applies = (self.has_continuity || takeover.is_some()) && (has_key || history.has_same_origin);
        if !applies {
            return None;
        }
        (pass.doubtful_arrivals, pass.doubtful_position) = (None, None);
        let may_overlap = takeover.is_some() || !pass.is_own || history.has_rival;
        let is_overtaken = history.is_overtaken || may_overlap && self.follows_other_reader(pass);
        let must_search = may_overlap && !pass.at.context.has_moved_on() || pass.is_own && is_overtaken;
        let late = (pass.is_late && !has_key).then(|| self.late_bounds(pass, history.stored));
        let StoredPositions { floor, ranges, has_forgotten_ranges, .. } = &self.stored;
        let may_fill_hole = must_search && !pass.is_late && !has_key && !has_forgotten_ranges && !ranges.is_empty();
        let since_claim = may_fill_hole.then(|| StoredSinceClaim {
            floor: floor.clone(),
            ranges: ranges.iter().map(|(_, range)| range.clone()).collect(),
        });
        Some(OverlapPlan { rule, must_search, is_mirrored: self.is_mirrored, late, since_claim, takeover })
    }

    /// True if another reader has delivered the position that precedes the entries, so that they may be behind it.
    fn follows_other_reader(&self, pass: &Pass) -> bool {
        let Some(position) = pass.position() else { return false };
        self.stored.ranges.iter().any(|(reader, range)| *reader != pass.key.reader && range.last == position)
    }

    fn late_bounds(&self, pass: &Pass, stored: Option<Position>) -> LateBounds {
        let StoredPositions { floor, ranges, has_forgotten_ranges, continued } = &self.stored;
        let others = ranges.iter().filter(|(reader, _)| *reader != pass.key.reader).map(|(_, range)| range.clone());
        // This holder may have received the same entries before, by another way.
        let is_resent = pass.at.offset < pass.doubtful_before;
        let own = ranges.iter().rfind(|(reader, _)| is_resent && *reader == pass.key.reader);
        let floor = own.map(|(_, range)| &range.last).or(floor.as_ref());
        LateBounds {
            floor: if *has_forgotten_ranges { stored.clone() } else { floor.cloned() },
            stored,
            ranges: others.collect(),
            is_mirrored: self.is_mirrored,
            is_covered: continued.is_some() && *continued == pass.position(),
        }
    }
}

impl Drain {
    fn with_overlaps<T>(&self, work: impl FnOnce(&mut Overlaps) -> Option<T>) -> Option<T> {
        self.with(|flow| work(flow.holding.as_mut()?.overlaps.as_deref_mut()?))
    }

    /// Returns what is known so far about the takeover of the flow's current reader, unless that takeover is complete.
    pub(crate) fn takeover_evidence(&self) -> Option<TakeoverEvidence> {
        self.with(|flow| {
            let PendingTakeover { key, progress, .. } = flow.holding.as_ref()?.overlaps.as_ref()?.takeovers.last()?;
            let is_current = flow.stretches.iter().any(|stretch| stretch.key == *key && stretch.is_open);
            is_current.then_some(progress.evidence(key.reader, progress.facts.is_certainly_covered()))
        })
    }

    /// Saves the progress of a takeover for the next writer.
    pub(crate) fn update_takeover(&self, pass: &Pass, progress: TakeoverProgress) {
        self.with_overlaps(|overlaps| {
            overlaps.takeovers.iter_mut().find(|takeover| takeover.key == pass.key)?.progress = progress;
            Some(())
        });
    }

    /// Completes a takeover, and reports its result.
    pub(crate) fn finish_takeover(&self, pass: &Pass, delivery: Option<Delivery>) {
        let report = self.with_overlaps(|overlaps| {
            overlaps.is_mirrored = delivery.map_or(overlaps.is_mirrored, |it| it == Delivery::Mirrored);
            let index = overlaps.takeovers.iter().position(|takeover| takeover.key == pass.key)?;
            overlaps.takeovers.remove(index).report
        });
        if let Some(mut report) = report {
            report.send(delivery);
        }
    }

    /// Reports the takeovers whose last entries an earlier writer has stored without a confirmation. No pass follows for
    /// them while the feed is quiet.
    pub(super) fn report_stored_takeovers(&self) {
        let reports = self.with(|flow| {
            let mut reports = Vec::new();
            for PendingTakeover { key, progress, report } in &mut flow.holding.as_mut()?.overlaps.as_mut()?.takeovers {
                if flow.stretches.iter().all(|stretch| stretch.key != *key || stretch.is_empty()) {
                    reports.extend(report.take().map(|report| (report, progress.facts.delivery())));
                }
            }
            Some(reports)
        });
        for (mut report, delivery) in reports.unwrap_or_default() {
            report.send(delivery);
        }
    }

    /// Reports that the unfinished takeovers have shown nothing, because this writer's reader has no connection any more.
    pub(crate) fn abandon_takeovers(&self, writer: Token) {
        drop(self.with_overlaps(|overlaps| {
            let mut reports = Vec::new();
            for takeover in overlaps.takeovers.iter_mut().filter(|takeover| takeover.key.reader <= writer) {
                takeover.progress.facts.is_unbroken = false;
                reports.extend(takeover.report.take());
            }
            Some(reports)
        }));
    }

    /// Notes that two connections have delivered the same record. `continued` is its position, if this holder's own reader
    /// has continued from there.
    pub(crate) fn note_mirrored(&self, continued: Option<Position>) {
        self.with_overlaps(|overlaps| {
            overlaps.is_mirrored = true;
            overlaps.stored.continued = continued.or(overlaps.stored.continued.take());
            Some(())
        });
    }

    /// Notes the ranges of the records that are about to be written.
    pub(crate) fn note_ranges(&self, pass: &Pass, new: Vec<StoredRange>) {
        self.with_overlaps(|overlaps| {
            let (StoredPositions { ranges, has_forgotten_ranges, .. }, reader) =
                (&mut overlaps.stored, pass.key.reader);
            for range in new {
                ranges.retain(|(other, known)| *other != reader || known.first != range.first);
                ranges.push((reader, range));
            }
            let excess = ranges.len().saturating_sub(MAX_STORED_RANGES);
            ranges.drain(..excess);
            *has_forgotten_ranges |= excess > 0;
            Some(())
        });
    }
}
