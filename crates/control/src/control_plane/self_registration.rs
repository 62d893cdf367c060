//! Decides when the cluster registers itself with a control plane. Only the coordinator registers, so the control plane
//! gets one registration however many servers there are.

use std::time::Duration;

use tenure_document::moment::Moment;
use tenure_flow_rules::supervisor::backoff_span;

/// A request to the control plane.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegistrationStep {
    /// Check that the control plane has the current registration.
    LookUp,
    /// Send the registration.
    Register,
}

/// The outcome of a [`RegistrationStep`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegistrationOutcome {
    /// The control plane has the current registration.
    Registered,
    /// The look-up did not show the current registration.
    Missing,
    /// The request failed.
    Failed,
}

/// The registration requests of one server.
#[derive(Clone, Debug)]
pub struct RegistrationSchedule {
    first: RegistrationStep,
    interval: Duration,
    step: RegistrationStep,
    next: Moment,
    failures: u32,
}

impl RegistrationSchedule {
    /// Creates a schedule that looks up the registration every `interval`. Each time the server becomes the
    /// coordinator, it starts with the step `first`.
    pub fn new(first: RegistrationStep, interval: Duration) -> RegistrationSchedule {
        RegistrationSchedule { first, interval, step: first, next: Moment::default(), failures: 0 }
    }

    /// Returns the request to send now, if any. Report its outcome to [`RegistrationSchedule::record`].
    pub fn due(&mut self, now: Moment, is_coordinator: bool) -> Option<RegistrationStep> {
        if !is_coordinator {
            *self = RegistrationSchedule::new(self.first, self.interval);
        }
        (is_coordinator && now >= self.next).then_some(self.step)
    }

    /// Records the outcome of a request, and returns the delay before the next one.
    pub fn record(&mut self, now: Moment, outcome: RegistrationOutcome) -> Duration {
        self.failures = if outcome == RegistrationOutcome::Failed { self.failures.saturating_add(1) } else { 0 };
        let (step, delay) = match outcome {
            RegistrationOutcome::Registered => (RegistrationStep::LookUp, self.interval),
            RegistrationOutcome::Missing => (RegistrationStep::Register, Duration::ZERO),
            RegistrationOutcome::Failed => (self.step, backoff_span(self.failures).min(self.interval)),
        };
        (self.step, self.next) = (step, now.after(delay));
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::{RegistrationOutcome::*, RegistrationStep::*, *};

    const INTERVAL: Duration = Duration::from_secs(10);

    #[test]
    fn registration_with_the_control_plane_is_retried_until_it_succeeds() {
        let (mut schedule, mut now) = (RegistrationSchedule::new(Register, INTERVAL), Moment(0));
        let rest = [(Register, Registered), (LookUp, Registered), (LookUp, Failed), (LookUp, Missing)];
        for (step, outcome) in [(Register, Failed); 20].into_iter().chain(rest) {
            assert_eq!(schedule.due(now, true), Some(step));
            let delay = schedule.record(now, outcome);
            assert!(delay <= INTERVAL);
            assert_eq!(schedule.due(now, true).is_some(), outcome == Missing);
            now = now.after(delay);
        }
        assert_eq!(schedule.due(now, true), Some(Register));
    }

    #[test]
    fn a_node_registers_with_the_control_plane_each_time_it_becomes_coordinator() {
        let mut schedule = RegistrationSchedule::new(Register, INTERVAL);
        schedule.record(Moment(0), Registered);
        assert_eq!(schedule.due(Moment(1), false), None);
        assert_eq!(schedule.due(Moment(2), true), Some(Register));
    }
}
