//! What a node remembers about its own past, as far as it affects which flows the node gets.

use std::time::Duration;

use tenure_document::moment::Moment;

use super::SelfCheck;

/// How long a node gets no flows after it has lost a session. The time doubles with each further loss.
const MIN_PROBATION_PERIOD: Duration = Duration::from_secs(10);
const MAX_PROBATION_PERIOD: Duration = Duration::from_secs(10 * 60);
/// Earlier losses are forgotten once a session has lasted for this long after its probation.
const FORGIVENESS_PERIOD: Duration = Duration::from_secs(10 * 60);
/// How long a node that has joined a working cluster counts as a newcomer. Most deployments end within this time.
const NEWCOMER_PERIOD: Duration = Duration::from_secs(15 * 60);

/// The history of one process's sessions.
#[derive(Clone, Copy, Debug, Default)]
pub struct TrackRecord {
    /// The number of sessions that were lost in a row.
    losses: u32,
    /// When the current session was opened.
    opened: Option<Moment>,
    /// When the node found that other nodes already held flows.
    joined: Option<Moment>,
}

impl TrackRecord {
    /// Notes that the node is starting while other nodes hold flows.
    pub fn joins_working_cluster(&mut self, now: Moment) {
        self.joined = Some(now);
    }

    /// Notes that the node has opened a session.
    pub fn session_opened(&mut self, now: Moment) {
        self.opened = Some(now);
    }

    /// Notes that the store has ended the node's session.
    pub fn session_lost(&mut self, now: Moment) {
        let Some(opened) = self.opened.take() else { return };
        let is_forgiven = now.since(opened) >= self.probation_period() + FORGIVENESS_PERIOD;
        self.losses = if is_forgiven { 1 } else { self.losses.saturating_add(1) };
    }

    /// Notes that the node is no longer unfit. Its fault may come back, so that counts like a lost session.
    pub fn recovered(&mut self, now: Moment) {
        if self.opened.is_some() {
            self.session_lost(now);
            self.session_opened(now);
        }
    }

    /// Returns the results of the node's checks together with its current standing.
    pub fn added_to(&self, checks: SelfCheck, now: Moment) -> SelfCheck {
        let is_newcomer = self.joined.is_some_and(|at| now.since(at) < NEWCOMER_PERIOD);
        SelfCheck { is_on_probation: self.is_on_probation(now), is_newcomer, ..checks }
    }

    fn is_on_probation(&self, now: Moment) -> bool {
        self.opened.map_or(Duration::ZERO, |opened| now.since(opened)) < self.probation_period()
    }

    fn probation_period(&self) -> Duration {
        let delay = |doublings| tenure_backoff::delay(MIN_PROBATION_PERIOD, MAX_PROBATION_PERIOD, doublings);
        self.losses.checked_sub(1).map_or(Duration::ZERO, delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds of probation in each session. The sessions last for the given numbers of seconds.
    fn probations<const N: usize>(sessions: [u64; N]) -> [usize; N] {
        let (mut record, mut start) = (TrackRecord::default(), 0);
        sessions.map(|seconds| {
            record.session_opened(Moment(start * 1000));
            let probation = (start..).take_while(|second| record.is_on_probation(Moment(second * 1000))).count();
            start += seconds;
            record.session_lost(Moment(start * 1000));
            assert!(record.is_on_probation(Moment(start * 1000 + 60_000)), "the next session starts on probation");
            probation
        })
    }

    #[test]
    fn the_probation_doubles_with_each_lost_session_until_a_session_lasts() {
        assert_eq!(probations([7; 9]), [0, 10, 20, 40, 80, 160, 320, 600, 600]);
        assert_eq!(probations([7, 7, 619, 640, 7]), [0, 10, 20, 40, 10]);
    }

    #[test]
    fn the_probation_also_doubles_each_time_that_the_node_was_unfit() {
        let mut record = TrackRecord::default();
        record.session_opened(Moment(0));
        let periods = [40, 80, 120].map(|second| {
            record.recovered(Moment(second * 1000));
            (second..).take_while(|second| record.is_on_probation(Moment(second * 1000))).count()
        });
        assert_eq!(periods, [10, 20, 40]);
    }
}
