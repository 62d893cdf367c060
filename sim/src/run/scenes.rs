//! Helpers for the scripted scenes that some runs play after their faults have ended.

use std::{collections::BTreeMap, time::Duration};

use tenure_document::{
    flow::{
        Spec,
        spec::{Secret, Sink},
    },
    id::{FlowId, NodeName},
};

use super::stage::Stage;
use crate::invariant::Violation;

/// The timeout for an expected state. It covers the longest interval between a quiet feed's records, the timeout of the
/// following write, the fitness checks and the handover.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

type Holders = BTreeMap<FlowId, NodeName>;

impl Stage {
    pub(super) fn holders(&self) -> Holders {
        let holders = self.cluster.look(|backend| {
            let snapshot = backend.read_model.snapshot();
            snapshot.records().assignments.iter().map(|(flow, it)| (flow.clone(), it.value.node.clone())).collect()
        });
        holders.unwrap_or_default()
    }

    pub(super) fn eventually(&self, rule: &'static str, what: &str, holds: impl Fn() -> bool) -> Option<()> {
        if self.reaches(TIMEOUT, holds)? {
            Some(())
        } else {
            self.fail(rule, format!("not within {TIMEOUT:?}: {what}"))
        }
    }

    pub(super) fn constantly(
        &self,
        rule: &'static str,
        what: &str,
        span: Duration,
        holds: impl Fn() -> bool,
    ) -> Option<()> {
        if self.reaches(span, || !holds())? { self.fail(rule, format!("no longer true: {what}")) } else { Some(()) }
    }

    /// Runs the simulation until the condition holds, for at most `span`. Returns whether the condition holds, or
    /// `None` if an invariant is violated meanwhile.
    pub(super) fn reaches(&self, span: Duration, condition: impl Fn() -> bool) -> Option<bool> {
        let (executor, end) = (&self.around.executor, self.around.executor.now().after(span));
        while !condition() {
            if executor.now() >= end {
                return Some(false);
            }
            self.until(executor.now().after(POLL_INTERVAL).min(end)).then_some(())?;
        }
        Some(true)
    }

    pub(super) fn fail(&self, rule: &'static str, detail: String) -> Option<()> {
        self.around.history.accuse(Violation { rule, detail });
        None
    }
}

pub(super) fn sink_of(spec: &Spec) -> Option<usize> {
    let Sink::Postgres(sink) = &spec.sink else { return None };
    let Secret::Env(name) = &sink.url else { return None };
    name.strip_prefix("DB")?.parse().ok()
}
