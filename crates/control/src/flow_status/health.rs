//! Tracks a flow's health across retries and holders: how long it has been failing, and which changes should be
//! published as events. If a flow fails, is retried and fails again, that counts as one outage, however often its state
//! changes.

use std::time::Duration;

use tenure_document::{flow::reason::Code, moment::Moment};
use tenure_flow_rules::supervisor::RECOVERY_PERIOD;

use super::{condition::FlowCondition, past_moment::PastMoment};

/// The recent history of one flow: when its outage began, and which condition was last reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Health {
    down_since: Option<PastMoment>,
    /// Whether the flow was seen running normally or stopped, so that the start of any later outage was seen too.
    has_been_up: bool,
    runs_since: Option<Moment>,
    last_reported: Option<(FlowCondition, Option<Code>)>,
}

impl Health {
    /// Records the flow's current condition. Call this when the condition may have changed, and every few seconds while
    /// the flow [is recovering](Health::is_recovering).
    pub fn observe(&mut self, now: Moment, condition: FlowCondition) {
        match condition {
            FlowCondition::Running | FlowCondition::Notable => {
                let since = *self.runs_since.get_or_insert(now);
                if now.since(since) >= RECOVERY_PERIOD {
                    (self.down_since, self.has_been_up) = (None, true);
                }
            }
            FlowCondition::Stopping | FlowCondition::Stopped => {
                (self.down_since, self.runs_since, self.has_been_up) = (None, None, true);
            }
            FlowCondition::NeedsYou | FlowCondition::Retrying | FlowCondition::Starting => {
                self.runs_since = None;
                self.down_since.get_or_insert(now.into());
            }
        }
    }

    /// Moves the start of the current outage back to `start`, if the flow was already down when it was first observed.
    pub fn backdate(&mut self, start: PastMoment) {
        if !self.has_been_up {
            self.down_since = self.down_since.map(|since| since.min(start));
        }
    }

    /// Returns true if an event should be published for the last observed condition, and marks the condition as
    /// reported. Call this only if you will publish the event.
    pub fn should_report(&mut self, condition: FlowCondition, code: Option<Code>) -> bool {
        let was_down = self.last_reported.is_some_and(|(last_reported, _)| last_reported.is_failing());
        let is_retry = match condition {
            FlowCondition::Starting => was_down,
            FlowCondition::Running | FlowCondition::Notable => was_down && self.down_since.is_some(),
            _ => false,
        };
        !is_retry && self.last_reported.replace((condition, code)) != Some((condition, code))
    }

    /// Returns true if the latest event about the flow had the reason `code`.
    pub fn has_reported(&self, code: Code) -> bool {
        self.last_reported.is_some_and(|(_, reported)| reported == Some(code))
    }

    /// Returns true if the flow is running again after an outage, but has not run for [`RECOVERY_PERIOD`] yet.
    pub fn is_recovering(&self) -> bool {
        self.down_since.is_some() && self.runs_since.is_some()
    }

    /// Returns the duration of the current outage, or `None` if the flow is running or was stopped on request.
    pub fn down_for(&self, now: Moment) -> Option<Duration> {
        self.down_since.filter(|_| self.runs_since.is_none()).map(|since| since.age(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLOSED: (FlowCondition, Option<Code>) = (FlowCondition::Retrying, Some(Code::SourceClosed));
    const STARTING: (FlowCondition, Option<Code>) = (FlowCondition::Starting, Some(Code::Starting));
    const RUNNING: (FlowCondition, Option<Code>) = (FlowCondition::Running, None);

    /// Feeds the conditions to a `Health`, one per second. Returns the indices of those that cause an event, and the
    /// final `Health`.
    fn reported_changes(course: &[(FlowCondition, Option<Code>)]) -> (Vec<usize>, Health) {
        let mut health = Health::default();
        let should_report = |(second, (condition, code)): (usize, &(FlowCondition, Option<Code>))| {
            health.observe(Moment(second as u64 * 1000), *condition);
            health.should_report(*condition, *code).then_some(second)
        };
        (course.iter().enumerate().filter_map(should_report).collect(), health)
    }

    #[test]
    fn a_starting_flow_is_reported_once_as_starting_and_once_as_running() {
        assert_eq!(reported_changes(&[STARTING, RUNNING, RUNNING]).0, [0, 1]);
    }

    #[test]
    fn repeated_failures_with_the_same_reason_count_as_one_outage() {
        let course = [RUNNING, CLOSED, STARTING, CLOSED, STARTING, RUNNING, CLOSED];
        let (reported, health) = reported_changes(&course);
        assert_eq!(reported, [0, 1]);
        assert_eq!(health.down_for(Moment(7000)), Some(Duration::from_secs(6)));
    }

    #[test]
    fn a_retry_for_a_different_reason_is_reported() {
        let refused = (FlowCondition::Retrying, Some(Code::SourceUnreachable));
        assert_eq!(reported_changes(&[CLOSED, STARTING, refused]).0, [0, 2]);
    }

    #[test]
    fn an_outage_ends_after_the_flow_has_run_for_five_seconds() {
        let mut course = vec![CLOSED];
        course.extend([RUNNING; 7]);
        let (reported, health) = reported_changes(&course);
        assert_eq!(reported, [0, 6], "five seconds after it began to run");
        assert_eq!(health.down_for(Moment(8000)), None);
    }

    #[test]
    fn stopping_a_failing_flow_ends_its_outage() {
        let stopped = (FlowCondition::Stopped, None);
        let (reported, health) = reported_changes(&[CLOSED, stopped, STARTING, RUNNING]);
        assert_eq!(reported, [0, 1, 2, 3]);
        assert_eq!(health.down_for(Moment(4000)), None);
    }
}
