//! Tracks how long a flow has had its current reason. One outage can have several reasons in turn.

use std::time::Duration;

use tenure_document::{flow::reason::Code, moment::Moment};

use super::{condition::FlowCondition, past_moment::PastMoment};

/// When a flow's failure and its warning began. They are kept apart, because a failing flow may run between retries.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReasonAges {
    failure: Option<(Code, PastMoment)>,
    warning: Option<(Code, PastMoment)>,
}

impl ReasonAges {
    /// Records the flow's current condition and reason. `is_recovering` is true while a running flow's outage is not
    /// over yet.
    pub(super) fn observe(&mut self, now: Moment, condition: FlowCondition, code: Option<Code>, is_recovering: bool) {
        let current = code.map(|code| (code, self.start(code).unwrap_or(now.into())));
        match (condition, code) {
            // A retry or a missing status report does not show that a problem has ended.
            (FlowCondition::Starting, _) | (_, Some(Code::NoNews)) => (),
            (FlowCondition::Stopped, _) | (FlowCondition::Stopping, None | Some(Code::Stopping)) => {
                *self = ReasonAges::default();
            }
            (FlowCondition::Running | FlowCondition::Notable, _) => {
                self.failure = self.failure.filter(|_| is_recovering);
                self.warning = current.filter(|_| condition == FlowCondition::Notable);
            }
            (FlowCondition::NeedsYou | FlowCondition::Retrying | FlowCondition::Stopping, _) => {
                (self.failure, self.warning) = (current, None);
            }
        }
    }

    /// Notes that the flow has been failing with `code` since `start`, unless a different failure is known.
    pub(super) fn backdate(&mut self, code: Code, start: PastMoment) {
        let (known, since) = self.failure.get_or_insert((code, start));
        if *known == code {
            *since = start.min(*since);
        }
    }

    /// Returns how long the flow has had the reason `code`, if that is its failure or its warning.
    pub(super) fn age(&self, now: Moment, code: Code) -> Option<Duration> {
        self.start(code).map(|start| start.age(now))
    }

    fn start(&self, code: Code) -> Option<PastMoment> {
        [self.failure, self.warning].into_iter().flatten().find(|(known, _)| *known == code).map(|(_, start)| start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Observation = (FlowCondition, Option<Code>);

    const CLOSED: Observation = (FlowCondition::Retrying, Some(Code::SourceClosed));
    const STARTING: Observation = (FlowCondition::Starting, Some(Code::Starting));
    const QUIET: Observation = (FlowCondition::Notable, Some(Code::Quiet));
    const RUNNING: Observation = (FlowCondition::Running, None);

    /// Makes one observation per second, and returns the age of the last reason in seconds.
    fn last_age(course: &[Observation], is_recovering: bool) -> u64 {
        let (mut ages, mut age) = (ReasonAges::default(), None);
        for (second, &(condition, code)) in course.iter().enumerate() {
            let now = Moment(second as u64 * 1000);
            ages.observe(now, condition, code, is_recovering);
            age = code.and_then(|code| ages.age(now, code));
        }
        age.unwrap().as_secs()
    }

    #[test]
    fn retries_and_moves_do_not_reset_how_long_a_flow_has_had_its_reason() {
        let no_news = (FlowCondition::Retrying, Some(Code::NoNews));
        assert_eq!(last_age(&[CLOSED, STARTING, RUNNING, QUIET, CLOSED, no_news, STARTING, CLOSED], true), 7);
        assert_eq!(last_age(&[QUIET, (FlowCondition::Retrying, Some(Code::Quiet)), STARTING, QUIET], true), 3);
    }

    #[test]
    fn the_age_of_a_reason_is_reset_when_the_flow_recovers_stops_or_fails_differently() {
        let unreachable = (FlowCondition::Retrying, Some(Code::SourceUnreachable));
        for between in [unreachable, RUNNING, (FlowCondition::Stopped, None)] {
            assert_eq!(last_age(&[CLOSED, between, CLOSED, CLOSED], false), 1, "{between:?}");
            assert_eq!(last_age(&[QUIET, between, QUIET, QUIET], false), 1, "{between:?}");
        }
    }
}
