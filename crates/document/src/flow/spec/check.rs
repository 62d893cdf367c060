//! Validates a flow document and collects all of its problems in one pass.

mod backfill;
mod continuity;
mod http;
mod source;
pub(super) mod sql_type;

pub use self::continuity::ContinuityObstacle;
pub(super) use self::{
    http::{check_method, check_reach, is_header_name},
    source::{check_interval, check_own_certificate, check_timeout, check_tls_files, is_host_port},
};
use super::{
    Document, MAX_POINTER_PARTS, MAX_WEIGHT, MIN_FRESHNESS_THRESHOLD, Place, Placement, RecordForm, Span, Spec,
    SpecProblem, problems::ProblemList,
};
use crate::{
    flow::guarantees::{Fencing, OnLeaseLoss, guarantees, stops_on_lease_loss},
    sharing::Shared,
};

impl Shared<Document> {
    /// Like [`Document::check`], but the spec shares the memory of this document.
    pub fn check(self) -> Result<Spec, Vec<SpecProblem>> {
        let mut problems = ProblemList::default();
        self.check_params(&mut problems);
        self.source.check(&self, &mut problems);
        self.codec.check(&self, &mut problems);
        self.sink.check(&self, &mut problems);
        self.check_placement(&mut problems);
        self.check_freshness(&mut problems);
        self.check_lag(&mut problems);
        self.check_max_rate(&mut problems);
        self.check_continuity(&mut problems);
        self.check_backfill(&mut problems);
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

    fn check_max_rate(&self, problems: &mut ProblemList) {
        let message = match &self.sink {
            _ if self.supervision.max_rate.is_none() => return,
            _ if self.continuity.is_some() => {
                "cannot be combined with `continuity`, whose second connection would take a delayed record for a missed one"
            }
            _ if self.copies_body() => "counts records, and the codec `bytes` has none",
            super::Sink::Serve(_) => "has no effect on a `serve` sink, whose reader sets the pace",
            _ => return,
        };
        problems.add("supervision.max_rate", message);
    }

    fn check_lag(&self, problems: &mut ProblemList) {
        let Some(lag) = &self.supervision.lag else { return };
        let path = "supervision.lag.at";
        if self.codec.capabilities().records != RecordForm::Json {
            problems.add(path, "requires records with fields; use the codec ndjson, csv or regex");
        } else if matches!(lag.at.as_str(), "" | "^") {
            problems.add(path, format!("{:?} is not a field; name the field that holds the time, as in /ts", lag.at));
        } else if !Place::parse(&lag.at).is_independent_of_steps()
            && self.sink.columns_with_time(&lag.at).next().is_none()
        {
            problems.add(path, format!("{:?} depends on a step of `each`, so a column must store it too", lag.at));
        } else {
            self.codec.check_place(path, &lag.at, problems);
        }
        if lag.max.0 < MIN_FRESHNESS_THRESHOLD {
            let message = format!("{} is too short; it must be at least {}", lag.max, Span(MIN_FRESHNESS_THRESHOLD));
            problems.add("supervision.lag.max", message);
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

pub(super) fn check_pointer(path: &str, pointer: &str, problems: &mut ProblemList) {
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
