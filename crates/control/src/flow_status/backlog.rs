//! Decides when users see a flow's backlog, and which problems the backlog causes.

use std::time::Duration;

use tenure_document::{
    flow::{Reason, reason::Code},
    moment::Moment,
};
use tenure_flow_rules::{
    backlog::BacklogStatus,
    problems::{FlowProblem, ProblemSet},
    symptom::STALL_REPORT_DELAY,
};

use super::HolderStage;

/// Minimum age of a backlog that is shown.
const MIN_SHOWN_AGE: Duration = Duration::from_secs(2);
/// A backlog must be absent for this long to count as stored. Records do not count as delayed at the start of a write,
/// so each retry hides them for a moment.
const CLEAR_DELAY: Duration = Duration::from_millis(1500);

const KEPT: &str = "received records are kept in a backlog";

/// How far a flow is behind its feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Delay {
    #[default]
    Negligible,
    /// The backlog is shown, but causes no warning.
    Short,
    Long,
}

/// Follows the measurements of one flow's backlog on one node.
#[derive(Clone, Debug, Default)]
pub struct WatchedBacklog {
    status: BacklogStatus,
    /// The first and the latest time at which records were found waiting.
    waiting: Option<(Moment, Moment)>,
    delay: Delay,
    last_arrival: Option<Moment>,
}

impl WatchedBacklog {
    /// Notes a measurement. Call this about once a second. Returns true if the servers need a report at once.
    pub fn observe(&mut self, now: Moment, measured: BacklogStatus) -> bool {
        let (before, delay_before) = (self.status, self.delay);
        self.status = measured;
        if measured.records > 0 {
            self.waiting.get_or_insert((now, now)).1 = now;
        } else if self.waiting.is_some_and(|(_, latest)| now.since(latest) < CLEAR_DELAY) {
            self.status = BacklogStatus { dropped: measured.dropped, since_drop: measured.since_drop, ..before };
        } else {
            self.waiting = None;
        }
        // Age alone proves no delay, because a sink that writes files collects records for minutes.
        let lasted = self.waiting.map_or(Duration::ZERO, |(first, latest)| latest.since(first));
        self.delay = match self.status.age {
            age if age.min(lasted) >= STALL_REPORT_DELAY => Delay::Long,
            age if age >= MIN_SHOWN_AGE && !lasted.is_zero() => Delay::Short,
            _ => Delay::Negligible,
        };
        if self.status.records > before.records && before.records > 0 || self.status.dropped > before.dropped {
            self.last_arrival = Some(now);
        } else if measured.records > 0 {
            self.last_arrival = self.last_arrival.max(now.0.checked_sub(measured.age.as_millis() as u64).map(Moment));
        }
        (delay_before, before.drop_note()) != (self.delay, self.status.drop_note())
    }

    /// True if there is nothing left to follow.
    pub fn is_over(&self) -> bool {
        self.waiting.is_none() && self.status.since_drop.is_none()
    }

    /// True if the flow has been behind its feed for long enough to cause a warning.
    pub fn is_far_behind(&self) -> bool {
        self.delay == Delay::Long
    }

    /// Returns the backlog, unless it is too young to be of interest.
    pub fn shown(&self) -> Option<BacklogStatus> {
        (self.delay != Delay::Negligible || self.status.since_drop.is_some()).then_some(self.status)
    }

    /// Returns roughly when the reader last received a record that the writer may not have seen.
    pub fn last_arrival(&self) -> Option<Moment> {
        self.last_arrival.filter(|_| self.shown().is_some())
    }

    /// Adds the backlog's problems to the flow's others. The texts have no numbers, so that flows with the same problem
    /// can be grouped.
    pub fn amend(&self, problems: &mut ProblemSet, stage: HolderStage, last_error: Option<&Reason>) {
        let is_delayed = self.delay != Delay::Negligible;
        let Some(note) = self.status.drop_note().or(is_delayed.then_some(KEPT)) else { return };
        if is_delayed && stage == HolderStage::Running {
            // The writer measures silence, and has not seen the waiting records yet.
            problems.take(Code::Quiet);
        }
        problems
            .add(last_error.filter(|it| is_delayed && stage == HolderStage::Starting && it.code.is_of_sink()).cloned());
        problems.annotate(note);
        problems.add(self.status.drop_warning().map(|reason| FlowProblem::counted(reason, self.status.dropped)));
        let is_slow = self.is_far_behind() && problems.of_kind(Code::RateLimited).is_none();
        problems.add(is_slow.then(|| Reason::new(Code::SinkSlow, format!("the sink is behind the feed; {note}"))));
    }
}

#[cfg(test)]
mod tests {
    use super::{HolderStage::*, *};

    fn waiting(records: u64, age: u64) -> BacklogStatus {
        BacklogStatus { records, age: Duration::from_secs(age), ..BacklogStatus::default() }
    }

    /// Observes one measurement per second, starting at 1,000 s.
    fn watch(measurements: impl IntoIterator<Item = BacklogStatus>) -> WatchedBacklog {
        let mut watched = WatchedBacklog::default();
        for (second, measured) in (1000..).zip(measurements) {
            watched.observe(Moment(second * 1000), measured);
        }
        watched
    }

    fn outage(seconds: u64) -> impl Iterator<Item = BacklogStatus> {
        (0..=seconds).map(|second| waiting(second + 1, second))
    }

    fn reason(
        watched: &WatchedBacklog,
        stage: HolderStage,
        own: Option<Reason>,
        error: Option<&Reason>,
    ) -> Option<Reason> {
        let mut problems = ProblemSet::default();
        problems.add(own);
        watched.amend(&mut problems, stage, error);
        problems.reason()
    }

    fn code(watched: &WatchedBacklog, stage: HolderStage, own: Option<Code>) -> Option<Code> {
        reason(watched, stage, own.map(|code| Reason::new(code, "x")), None).map(|reason| reason.code)
    }

    #[test]
    fn a_backlog_causes_no_warning_unless_the_sink_stays_behind_the_feed() {
        assert_eq!(watch([waiting(5, 1); 60]).shown(), None);
        assert_eq!(code(&watch([waiting(5, 300); 4]), Running, None), None);
        assert_eq!(code(&watch(outage(9)), Running, Some(Code::Quiet)), None);
        assert_eq!(code(&watch(outage(10)), Running, None), Some(Code::SinkSlow));
    }

    #[test]
    fn a_flow_with_a_backlog_keeps_showing_the_sink_error_while_it_waits_to_retry() {
        let (watched, failure) = (watch(outage(3)), Reason::new(Code::SinkUnreachable, "refused"));
        let expected = Some(Reason::new(Code::SinkUnreachable, format!("refused; {KEPT}")));
        assert_eq!(reason(&watched, Waiting, Some(failure.clone()), None), expected);
        assert_eq!(reason(&watched, Starting, Some(Reason::new(Code::Paced, "x")), Some(&failure)), expected);
        assert_eq!(reason(&watched, Running, None, Some(&failure)), None);
    }

    #[test]
    fn a_backlog_counts_as_cleared_only_after_it_is_measured_as_empty_twice() {
        assert!(watch(outage(10).chain([waiting(0, 0)])).is_far_behind());
        assert!(watch(outage(10).chain([waiting(0, 0); 2])).is_over());
    }

    #[test]
    fn records_dropped_from_a_backlog_cause_a_warning_for_ten_minutes() {
        let after = |seconds| {
            watch([BacklogStatus { dropped: 3, since_drop: Some(Duration::from_secs(seconds)), ..waiting(0, 0) }])
        };
        for (stage, own) in [(Running, None), (Running, Some(Code::Notice)), (Starting, Some(Code::Paced))] {
            assert_eq!(code(&after(599), stage, own), Some(Code::RecordsDropped));
            assert_eq!(code(&after(600), stage, own), own);
        }
    }

    #[test]
    fn the_last_growth_of_a_backlog_gives_the_arrival_time_of_the_last_record() {
        let watched = watch(outage(5).chain([waiting(6, 6), waiting(6, 7)]));
        assert_eq!(watched.last_arrival(), Some(Moment(1_005_000)));
    }
}
