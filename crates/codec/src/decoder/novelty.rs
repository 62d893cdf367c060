//! Decides whether a record is new, a repeat or doubtful.
//!
//! A record is a repeat only if it is known to be stored, or if the flow may rely on its declared order. A doubtful
//! record is written if the sink removes or tolerates repeats, and is otherwise rejected. It is never dropped.

use tenure_document::flow::Spec;
use tenure_flow_rules::{
    backlog::skips_repeats,
    continuity::{RepeatRule, Sameness},
};

use super::{FrameDecoder, Mark, merge::ConnectionMerge, repeats::Repeats};
use crate::record::{Position, RecordHash, Row};

/// Whether the sink has a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Novelty {
    /// The record is late if an earlier record had the same or a higher position.
    New {
        is_late: bool,
    },
    Repeat,
    Doubtful(Doubt),
}

impl Novelty {
    pub(super) const RISING: Novelty = Novelty::New { is_late: false };
}

/// Why a record may be stored already.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Doubt {
    /// Its position is not higher than earlier positions.
    Position,
    /// Another holder may have read it too.
    Backlog,
    /// Another connection may have delivered it with other values.
    Connection,
}

/// Whether a frame precedes or contains the flow's last stored record. If so, the upstream is sending stored records
/// again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReplayProof {
    /// The flow has no backlog, so its later frames cannot be examined.
    #[default]
    Unavailable,
    /// The later frames have not been examined yet. See [`FrameDecoder::needs_search`].
    Unsearched,
    /// The frame precedes or contains that record.
    Found,
    /// The frame follows that record, or the connection has not delivered it.
    Missing,
}

/// What a backlog shows about one of its frames.
#[derive(Clone, Copy, Debug, Default)]
pub struct FrameEvidence {
    /// Whether the frame is part of a replay.
    pub proof: ReplayProof,
    /// Whether another holder may have stored the frame.
    pub is_contested: bool,
}

/// Classifies the records of one flow that pass its filter.
#[derive(Debug)]
pub(super) struct RepeatClassifier {
    /// Present if the flow has `order: increasing`.
    pub(super) order: Option<Box<Repeats>>,
    /// Present if the flow has `continuity`.
    pub(super) merge: Option<Box<ConnectionMerge>>,
    /// Another holder may have stored the records at or above this position.
    contested_from: Option<Box<Position>>,
    evidence: FrameEvidence,
    /// The cause of the frame's first doubtful record.
    doubt: Option<Doubt>,
    /// Whether the sink has a unique key, or stores records at least once.
    writes_doubtful: bool,
}

impl RepeatClassifier {
    pub(super) fn new(spec: &Spec, stored: Option<Position>) -> Box<RepeatClassifier> {
        Box::new(RepeatClassifier {
            order: Repeats::above(spec, stored),
            merge: None,
            contested_from: None,
            evidence: FrameEvidence::default(),
            doubt: None,
            writes_doubtful: spec.sink.database().is_none() || skips_repeats(spec),
        })
    }

    /// Classifies a record. `stray` is a value that it has in place of a position, and `context` is a hash of the
    /// values that it inherits from its message.
    #[inline]
    pub(super) fn classify(
        &mut self,
        (text, context): (&str, u64),
        mark: Option<&Mark<'_>>,
        stray: Option<&Mark<'_>>,
    ) -> Novelty {
        let novelty = self.by_position((text, context), mark, stray, self.evidence.proof);
        self.resolve(novelty, self.is_contested(mark.or(stray)))
    }

    /// Like [`RepeatClassifier::classify`], for a flow with `continuity`. `row` is absent if the record has no values.
    pub(super) fn classify_merged(
        &mut self,
        record: (&str, u64),
        mark: Option<&Mark<'_>>,
        stray: Option<&Mark<'_>>,
        row: Option<Row<'_>>,
    ) -> Novelty {
        let Some(merge) = &mut self.merge else { return self.classify(record, mark, stray) };
        let (sameness, rule, follows_position) =
            (merge.classify(record.0, row, mark), merge.rule, merge.follows_position);
        // The record lies among matched ones, so reaching the last stored record does not show that it is stored.
        let is_missed = matches!(sameness, Sameness::New | Sameness::Ambiguous) && merge.is_anchored_below(mark);
        let was_alone = sameness != Sameness::Stored && merge.was_read_alone();
        let proof = match sameness {
            Sameness::Stored => ReplayProof::Found,
            _ if is_missed || rule == RepeatRule::UniqueKey || merge.would_be_logged(mark) => ReplayProof::Missing,
            _ if was_alone => ReplayProof::Missing,
            _ => self.evidence.proof,
        };
        let is_in_overlap = merge.is_in_overlap();
        let by_position = self.by_position(record, mark, stray, proof);
        let is_copy = mark.is_some() && self.order.as_ref().is_some_and(|order| order.is_exact_copy());
        let is_contested =
            (is_in_overlap || self.is_contested(mark.or(stray))) && !(follows_position && mark.is_some());
        let novelty = match (sameness, rule) {
            _ if is_copy => Novelty::Repeat,
            // The key of an existing table may differ from the one in the document.
            (Sameness::Stored, RepeatRule::UniqueKey) if row.is_some() => Novelty::RISING,
            (Sameness::Stored, _) => Novelty::Repeat,
            (_, RepeatRule::UniqueKey) => {
                let has_moved_on = self.order.as_ref().is_some_and(|order| order.has_moved_on());
                Novelty::New { is_late: by_position != Novelty::RISING && has_moved_on }
            }
            (Sameness::New, _) if is_missed => Novelty::RISING,
            (Sameness::New, _) => self.resolve(by_position, false),
            (Sameness::Ambiguous, RepeatRule::Sequence) => Novelty::Doubtful(Doubt::Connection),
            (Sameness::Ambiguous | Sameness::Unlogged, _) => self.resolve(by_position, is_contested),
        };
        self.merge.iter_mut().filter(|_| novelty == Novelty::Repeat).for_each(|merge| merge.note_repeat());
        let is_recovered =
            is_in_overlap && (is_missed || was_alone) && by_position != Novelty::RISING && novelty != Novelty::Repeat;
        self.merge.iter_mut().for_each(|merge| merge.note_recovery(mark.filter(|_| is_recovered)));
        novelty
    }

    #[inline]
    fn by_position(
        &mut self,
        (text, context): (&str, u64),
        mark: Option<&Mark<'_>>,
        stray: Option<&Mark<'_>>,
        proof: ReplayProof,
    ) -> Novelty {
        match (&mut self.order, mark, stray) {
            (Some(order), Some(mark), _) => order.classify(mark, text, context, proof),
            (Some(order), None, Some(stray)) => order.classify_stray(stray, text, context),
            _ => Novelty::RISING,
        }
    }

    #[inline]
    fn is_contested(&self, mark: Option<&Mark<'_>>) -> bool {
        let is_from = |from: &Position| mark.and_then(|it| it.compare(from)).is_some_and(|it| it.is_ge());
        self.evidence.is_contested || self.contested_from.as_deref().is_some_and(is_from)
    }

    /// Decides what to do with a record that is doubtful or contested.
    #[inline]
    fn resolve(&mut self, novelty: Novelty, is_contested: bool) -> Novelty {
        let doubt = match novelty {
            Novelty::New { .. } if is_contested => Doubt::Backlog,
            Novelty::Doubtful(doubt) => doubt,
            Novelty::New { .. } | Novelty::Repeat => return novelty,
        };
        self.doubt.get_or_insert(doubt);
        let is_late = doubt == Doubt::Position && self.order.as_ref().is_some_and(|order| !order.may_be_replaying());
        if self.writes_doubtful { Novelty::New { is_late } } else { Novelty::Doubtful(doubt) }
    }

    /// True if a record is certain to be new if its position is higher than all earlier ones.
    pub(super) fn is_steady(&self) -> bool {
        self.merge.is_none()
            && self.contested_from.is_none()
            && !self.evidence.is_contested
            && !self.needs_search()
            && self.order.as_ref().is_none_or(|order| order.is_steady())
    }

    /// See [`FrameDecoder::needs_search`].
    #[inline]
    pub(super) fn needs_search(&self) -> bool {
        (self.doubt, self.evidence.proof) == (Some(Doubt::Position), ReplayProof::Unsearched)
            && self.order.as_ref().is_some_and(|order| order.last_record().is_some())
    }

    /// Ends a frame, unless it must be decoded again. See [`ConnectionMerge::end_frame`].
    #[inline]
    pub(super) fn end_frame(&mut self, bytes: &[u8], is_rejected: bool) -> bool {
        self.merge.is_some()
            && !self.needs_search()
            && self.merge.as_mut().is_some_and(|it| it.end_frame(bytes, is_rejected))
    }

    /// Returns the error with which a doubtful record is rejected.
    pub(super) fn error(&self, doubt: Doubt, mark: Option<&Mark<'_>>) -> String {
        let shown = |text: &str| text[..text.floor_char_boundary(80)].to_owned();
        match (doubt, mark.zip(self.order.as_ref().and_then(|order| order.highest()))) {
            (Doubt::Position, Some((mark, highest))) => format!(
                "position {} is not higher than the earlier position {}, so this record may be a duplicate; Tenure \
                 cannot determine whether it is already stored",
                shown(&mark.text),
                shown(&highest.0)
            ),
            (Doubt::Connection, _) => {
                "the flow's two connections delivered different records at the same time, so this \
                record may be a duplicate; filter out heartbeats with `where`, do not store fields that differ by \
                connection, or give the table a unique key"
                    .to_owned()
            }
            _ => "the record has waited in a backlog and may be a duplicate; Tenure cannot determine whether another \
                  node has stored it"
                .to_owned(),
        }
    }
}

impl FrameDecoder {
    /// Sets what is known about the next frame of a backlog.
    #[inline]
    pub fn set_evidence(&mut self, evidence: FrameEvidence) {
        (self.records.repeats.evidence, self.records.repeats.doubt) = (evidence, None);
    }

    /// Marks the records at or above a position as [contested](FrameEvidence::is_contested).
    pub fn contest_from(&mut self, position: Position) {
        self.records.repeats.contested_from = Some(Box::new(position));
    }

    /// True if the latest frame was not decoded, because only later frames can show whether its records are repeats.
    /// The caller must examine those with a [scout](FrameDecoder::scout), and then decode the frame again.
    #[inline]
    pub fn needs_search(&self) -> bool {
        self.records.repeats.needs_search()
    }

    /// Returns the highest position of the records that have passed the filter, if the flow has `order: increasing`.
    pub fn highest_position(&self) -> Option<&Position> {
        self.records.repeats.order.as_ref()?.highest()
    }

    /// Returns the hash of the last new record at that position, if the flow reads a stream.
    pub fn last_record(&self) -> Option<RecordHash> {
        self.records.repeats.order.as_ref()?.last_record()
    }

    /// Gives a new decoder the hash of the last record that is stored.
    pub fn set_last_record(&mut self, record: Option<RecordHash>) {
        self.records.repeats.order.iter_mut().for_each(|order| order.set_last_record(record));
    }
}
