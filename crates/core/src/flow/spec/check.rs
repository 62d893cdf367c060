//! Validates a flow document and collects all of its problems in one pass.

mod bytes;
mod http;
mod sink;
mod source;
mod sql_type;

use super::{
    Codec, Document, MAX_POINTER_PARTS, MAX_WEIGHT, MAX_WHERE_CONDITIONS, MIN_FRESHNESS_THRESHOLD, Ndjson, Placement,
    Span, Spec, SpecProblem, envelope_pointer,
};
use crate::{
    flow::guarantees::{Fencing, OnLeaseLoss, guarantees, stops_on_lease_loss},
    sharing::Shared,
};

impl Shared<Document> {
    /// Like [`Document::check`], but the spec shares the memory of this document.
    pub fn check(self) -> Result<Spec, Vec<SpecProblem>> {
        let mut problems = ProblemList::default();
        self.check_source(&mut problems);
        self.check_codec(&mut problems);
        self.check_sink(&mut problems);
        self.check_placement(&mut problems);
        self.check_freshness(&mut problems);
        let flow_guarantees = guarantees(&self);
        let on_lease_loss = match (self.supervision.on_lease_loss, flow_guarantees.fencing) {
            (Some(OnLeaseLoss::RideThrough), Fencing::LeaseOnly) => {
                problems.add(
                    "supervision.on_lease_loss",
                    "ride_through requires a sink that enforces the fence (a database); this sink is protected \
                     only by the lease, so use stop",
                );
                OnLeaseLoss::Stop
            }
            (Some(chosen), _) => chosen,
            (None, _) => flow_guarantees.on_lease_loss,
        };
        if problems.0.is_empty() { Ok(Spec { document: self, on_lease_loss }) } else { Err(problems.0) }
    }

    /// Like [`Document::into_fence_spec`], but the spec shares the memory of this document.
    pub fn into_fence_spec(self) -> Spec {
        let on_lease_loss = if stops_on_lease_loss(&self) { OnLeaseLoss::Stop } else { OnLeaseLoss::RideThrough };
        Spec { document: self, on_lease_loss }
    }
}

impl Document {
    /// Validates the document and turns it into a spec, or returns all of its problems.
    pub fn check(self) -> Result<Spec, Vec<SpecProblem>> {
        Shared::from(self).check()
    }

    /// Creates a spec without validating the document. The spec may be used only to read or raise the flow's fence.
    /// Validation is skipped because a stored document may exceed a limit that a later release added. It must still be
    /// possible to stop, replace or remove that flow.
    pub fn into_fence_spec(self) -> Spec {
        Shared::from(self).into_fence_spec()
    }

    fn check_codec(&self, problems: &mut ProblemList) {
        let (name, max_line) = match &self.codec {
            Codec::Ndjson(c) => {
                if let Some(position) = &c.position {
                    check_pointer("codec.ndjson.position", position.pointer(), problems);
                    if let Some(session) = position.session() {
                        check_pointer("codec.ndjson.position.session", session, problems);
                    }
                }
                if let Some(each) = &c.each {
                    check_pointer("codec.ndjson.each", each, problems);
                }
                c.only.keys().for_each(|place| self.check_place("codec.ndjson.where", place, problems));
                if c.only.len() > MAX_WHERE_CONDITIONS {
                    problems.add("codec.ndjson.where", format!("has more than {MAX_WHERE_CONDITIONS} conditions"));
                }
                ("ndjson", c.max_line)
            }
            Codec::Lines(c) => ("lines", c.max_line),
            Codec::Bytes(_) => return self.check_bytes(problems),
        };
        if max_line.is_some_and(|n| !(1..=64 * 1024 * 1024).contains(&n)) {
            problems.add(format!("codec.{name}.max_line"), "must be between 1 and 67108864 bytes");
        }
    }

    /// Validates a JSON pointer. A pointer normally refers to a value in the record. If it starts with `^`, it refers
    /// to a value in the message that contains the record.
    fn check_place(&self, path: &str, place: &str, problems: &mut ProblemList) {
        let has_messages = matches!(&self.codec, Codec::Ndjson(Ndjson { each: Some(_), .. }));
        if envelope_pointer(place).is_some() && !has_messages {
            problems.add(
                path,
                format!(
                    "{place:?} points into the message that contains the record, which requires `each` in codec.ndjson"
                ),
            );
        } else if matches!(self.codec, Codec::Lines(_)) && place.starts_with('/') {
            let fix = "use the codec ndjson, or \"\" for the whole line";
            problems.add(
                path,
                format!(
                    "{place:?} would always be NULL, because the `lines` codec reads plain text, which has no \
                     fields; {fix}"
                ),
            );
        } else {
            check_pointer(path, envelope_pointer(place).unwrap_or(place), problems);
        }
    }

    fn check_freshness(&self, problems: &mut ProblemList) {
        if let Some(freshness) = self.supervision.freshness
            && freshness.0 < MIN_FRESHNESS_THRESHOLD
        {
            let message = format!("{freshness} is too short; it must be at least {}", Span(MIN_FRESHNESS_THRESHOLD));
            problems.add("supervision.freshness", message);
        }
        if let Some(reconnect) = self.supervision.reconnect
            && !reconnect.0.is_zero()
            && reconnect.0 < self.supervision.freshness.map_or(MIN_FRESHNESS_THRESHOLD, |freshness| freshness.0)
        {
            let message = format!(
                "{reconnect} is too short; it must be at least as long as freshness (and 1s), or 0s to never reconnect"
            );
            problems.add("supervision.reconnect", message);
        }
    }

    fn check_placement(&self, problems: &mut ProblemList) {
        let Placement { weight, require: _, spread } = &self.placement;
        if !(1..=MAX_WEIGHT).contains(weight) {
            problems.add("placement.weight", format!("{weight} is out of range; it must be 1 to {MAX_WEIGHT}"));
        }
        if let Some(label) = spread
            && !self.labels.contains_key(label)
        {
            problems.add(
                "placement.spread",
                format!("the flow has no label {label:?}; add it under labels, or remove spread"),
            );
        }
    }
}

/// Maximum number of problems reported for one document.
const MAX_PROBLEMS: usize = 100;

/// The problems found so far, and the number of placeholders seen.
#[derive(Default)]
struct ProblemList(Vec<SpecProblem>, usize);

impl ProblemList {
    fn add(&mut self, path: impl Into<String>, message: impl Into<String>) {
        if self.0.len() < MAX_PROBLEMS {
            self.0.push(SpecProblem { path: path.into(), message: message.into() });
        }
    }
}

fn check_pointer(path: &str, pointer: &str, problems: &mut ProblemList) {
    if !(pointer.is_empty() || pointer.starts_with('/')) {
        problems.add(
            path,
            format!("{pointer:?} is not a JSON pointer; write one such as /seq, or \"\" for the whole record"),
        );
    } else if pointer.contains('\0') {
        problems.add(path, "contains a NUL character, which a database cannot store");
    } else if let parts = pointer.matches('/').count()
        && parts > MAX_POINTER_PARTS
    {
        problems.add(
            path,
            format!(
                "the pointer has {parts} parts, but a record can be nested at most {MAX_POINTER_PARTS} levels deep"
            ),
        );
    }
}
