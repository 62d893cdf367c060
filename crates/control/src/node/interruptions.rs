//! Remembers why a flow is not reading its feed, so that the next claim can record that in the gap ledger.

use tenure_document::{
    flow::{Reason, reason::Code},
    moment::Moment,
};
use tenure_flow_rules::{
    gap::{ConnectionEnd, GapKind, Interruption, SinkTime, SourceFacts, reasons},
    supervisor::Exit,
};

use crate::store_entry::{Desired, InboxOrder, Phase, Purpose, Why};

/// Whether a flow is reading its feed on this node, and if not, why.
#[derive(Clone, Debug)]
pub struct InterruptionTracker(Reading);

#[derive(Clone, Debug)]
enum Reading {
    /// The flow was assigned to this node at this time, and no pipeline has opened its source or exited since.
    NotYet(Moment),
    Open,
    /// The node is stopping the pipeline for this reason, which its order does not show.
    Stopping(Box<Interruption>),
    Interrupted(Box<Interruption>),
}

impl Default for InterruptionTracker {
    fn default() -> InterruptionTracker {
        InterruptionTracker::arrived(Moment(0))
    }
}

impl InterruptionTracker {
    pub(super) fn arrived(now: Moment) -> InterruptionTracker {
        InterruptionTracker(Reading::NotYet(now))
    }

    pub(super) fn opened(&mut self) {
        self.0 = Reading::Open;
    }

    pub(super) fn renewed(&mut self, now: Moment) {
        if let Reading::Open = self.0 {
            let renewal =
                Interruption::new(GapKind::Planned, reasons::RENEWED, "the connection was renewed", Some(now));
            self.0 = Reading::Stopping(Box::new(renewal));
        }
    }

    /// Notes that the flow is to be handed over to its standby because of `error`. `since` is when the holder's connection
    /// ended, if it has.
    pub(super) fn yielded(&mut self, error: &Reason, since: Option<Moment>, order: &InboxOrder) {
        let cause = || Interruption::failure(error, since);
        self.0 = Reading::Stopping(Box::new(self.pending(order).unwrap_or_else(cause)));
    }

    /// Notes the exit of a pipeline that was carrying out `ran`. `wanted` is the node's current instruction.
    pub(super) fn exited(&mut self, now: Moment, exit: &Exit, ran: &InboxOrder, wanted: Option<&InboxOrder>) {
        let new = match exit {
            Exit::Failed(reason) if reason.code == Code::Paced && !matches!(self.0, Reading::Open) => return,
            // A flow stops storing records well before it gives up on a sink or on a silent feed.
            Exit::Failed(reason) if is_noticed_late(reason.code) => Interruption::failure(reason, None),
            Exit::Failed(reason) => Interruption::failure(reason, Some(now)),
            Exit::Finished => completed(now),
            Exit::Stopped if matches!(self.0, Reading::Stopping(_)) => return,
            Exit::Stopped => requested(now, ran, wanted),
            Exit::Fenced { .. } | Exit::Regressed { .. } => {
                Interruption::failure(&Reason::new(Code::Fenced, "the node lost the right to write to the sink"), None)
            }
        };
        let next = match self.pending(ran) {
            None => new,
            Some(earlier) => match (earlier.kind, new.kind) {
                (GapKind::Stopped, GapKind::Failure) => Interruption { since: Some(now), ..new },
                // The sink may also have kept the previous holder from writing, so its last commit is the safer start.
                (GapKind::Planned, GapKind::Failure) if new.since.is_none() => new,
                (_, GapKind::Failure) => {
                    Interruption { kind: new.kind, reason: new.reason, detail: new.detail, ..earlier }
                }
                (_, GapKind::Planned | GapKind::Stopped) => earlier,
            },
        };
        self.0 = Reading::Interrupted(Box::new(next));
    }

    /// Notes when the connection of the pipeline that has just exited had ended.
    pub(super) fn backdate(&mut self, end: Option<ConnectionEnd>) {
        if let Reading::Stopping(interruption) | Reading::Interrupted(interruption) = &mut self.0 {
            interruption.backdate(end);
        }
    }

    /// Returns what a claim that starts the flow must record.
    pub fn before_start(&self, order: &InboxOrder) -> Vec<Interruption> {
        let stuck = || Interruption::failure(&Reason::new(Code::Stuck, "the flow's pipeline was abandoned"), None);
        with_source(vec![self.pending(order).unwrap_or_else(stuck)], order)
    }

    /// Returns what a claim that stops the flow must record.
    pub fn before_stop(&self, now: Moment, order: &InboxOrder) -> Vec<Interruption> {
        let interruptions = match self.pending(order) {
            Some(stop) if stop.kind == GapKind::Stopped => vec![stop],
            earlier => earlier.into_iter().chain([stopped(now, order)]).collect(),
        };
        with_source(interruptions, order)
    }

    /// Returns the value of [`Assignment::unread_since`](crate::store_entry::Assignment::unread_since) for a handover.
    /// `wall_clock` is the time `now` on this node's wall clock.
    pub fn unread_since(&self, now: Moment, wall_clock: SinkTime, order: &InboxOrder) -> Option<SinkTime> {
        // Without a time, the next holder starts the gap at the last commit, and marks that as an estimate.
        let Interruption { since, unread_since, .. } = self.pending(order).filter(|it| it.last_data.is_none())?;
        since.map(|since| unread_since.unwrap_or(wall_clock - now.since(since).as_millis() as SinkTime))
    }

    fn pending(&self, order: &InboxOrder) -> Option<Interruption> {
        match &self.0 {
            Reading::NotYet(arrived) => Some(assigned(*arrived, order)),
            Reading::Open => None,
            Reading::Stopping(interruption) | Reading::Interrupted(interruption) => {
                Some(Interruption::clone(interruption))
            }
        }
    }
}

fn with_source(mut interruptions: Vec<Interruption>, order: &InboxOrder) -> Vec<Interruption> {
    let resumes = SourceFacts::of(&order.flow.document) == SourceFacts::Resumes;
    interruptions.iter_mut().for_each(|interruption| interruption.resumes = resumes);
    interruptions
}

fn is_noticed_late(code: Code) -> bool {
    matches!(code, Code::SinkUnreachable | Code::SinkRefuses | Code::Quiet)
}

/// Describes the interruption that ended with the flow's assignment to this node.
fn assigned(arrived: Moment, order: &InboxOrder) -> Interruption {
    let why = &order.assignment.why;
    let of = |kind, detail: String, since| Interruption::new(kind, why.cause().0.as_str(), detail, since);
    match why {
        Why::New => Interruption {
            is_before_first_run: true,
            ..of(GapKind::Failure, "the flow was created again".to_owned(), None)
        },
        Why::HolderGone { .. } => of(GapKind::Failure, why.to_string(), None),
        Why::Close => of(GapKind::Failure, "the flow's holder was lost or unresponsive".to_owned(), None),
        Why::Released => of(GapKind::Planned, "the previous holder shut down or released the flow".to_owned(), None),
        Why::Resumed => Interruption { reason: reasons::SUSPENDED, ..of(GapKind::Stopped, SUSPENDED.to_owned(), None) },
        // If the previous holder's last write failed, the flow stopped storing records before it stopped reading.
        Why::Standby { .. } => {
            let unread_since = order.assignment.unread_since.filter(|_| order.assignment.fenced_before.alone);
            Interruption { unread_since, ..of(GapKind::Failure, why.to_string(), unread_since.and(Some(arrived))) }
        }
        Why::Draining { .. } | Why::Balance { .. } | Why::Requirement { .. } | Why::Requested => {
            let unread_since = order.assignment.unread_since.filter(|_| order.assignment.fenced_before.alone);
            let moved = of(GapKind::Planned, format!("the flow was moved: {why}"), unread_since.and(Some(arrived)));
            Interruption { unread_since, ..moved }
        }
    }
}

const SUSPENDED: &str = "the flow was suspended";

/// Describes why the node stopped a pipeline.
fn requested(now: Moment, ran: &InboxOrder, wanted: Option<&InboxOrder>) -> Interruption {
    let planned = |reason, detail: &str| Interruption::new(GapKind::Planned, reason, detail, Some(now));
    let unconfirmed = || {
        Interruption::failure(&Reason::new(Code::LeaseDoubtful, "the node could not confirm its session"), Some(now))
    };
    let Some(wanted) = wanted else { return unconfirmed() };
    let (old, new) = (&ran.flow, &wanted.flow);
    match &wanted.assignment.phase {
        _ if wanted.assignment.purpose == Purpose::Close => stopped(now, wanted),
        Phase::Stopping => stopped(now, wanted),
        Phase::Leaving { why, .. } => moving(now, why),
        _ if old.origin != new.origin => planned(reasons::SEEK, "a user changed the flow's position"),
        _ if old.document != new.document => planned(reasons::UPDATED, "the flow's document was changed"),
        _ if new.has_backfill_since(old) => {
            planned(reasons::RESTARTED, "the flow's writer was restarted for a backfill")
        }
        _ if old.restarts != new.restarts && new.replay.is_some() => {
            planned(reasons::RESTARTED, "the flow was restarted to replay its rejected records")
        }
        _ if old.restarts != new.restarts => planned(reasons::RESTARTED, "a user restarted the flow"),
        Phase::Held | Phase::Released => unconfirmed(),
    }
}

fn moving(now: Moment, why: &Why) -> Interruption {
    Interruption::new(GapKind::Planned, why.cause().0.as_str(), format!("the flow was to be moved: {why}"), Some(now))
}

fn stopped(now: Moment, order: &InboxOrder) -> Interruption {
    let (reason, detail) = match order.flow.desired {
        Desired::Terminated if order.flow.completed => return completed(now),
        Desired::Terminated if order.flow.forget => (reasons::TERMINATED, "the flow was removed"),
        Desired::Terminated => (reasons::TERMINATED, "the flow was terminated"),
        Desired::Suspended | Desired::Run => (reasons::SUSPENDED, SUSPENDED),
    };
    Interruption::new(GapKind::Stopped, reason, detail, Some(now))
}

fn completed(now: Moment) -> Interruption {
    let detail = "the flow reached the end of its finite feed";
    Interruption::new(GapKind::Stopped, Code::Completed.as_str(), detail, Some(now))
}

#[cfg(test)]
mod tests {
    use tenure_document::id::{NodeName, Revision, SessionId};

    use super::*;
    use crate::store_entry::{Assignment, Flow};

    fn order(why: Why) -> InboxOrder {
        let document = r#"{"id":"a","source":{"tcp":{"address":"h:1"}},"codec":{"lines":{}},"sink":{"stdout":{}}}"#;
        let assignment =
            Assignment::first(NodeName::new("n").unwrap(), SessionId(1), 1, Purpose::Run, Revision(1), why);
        InboxOrder { assignment, flow: Flow::new(serde_json::from_str(document).unwrap()) }
    }

    fn failed(code: Code) -> Exit {
        Exit::Failed(Reason::new(code, "x"))
    }

    fn summary(interruptions: Vec<Interruption>) -> Vec<(&'static str, Option<u64>)> {
        interruptions.into_iter().map(|it| (it.reason, it.since.map(|since| since.0))).collect()
    }

    #[test]
    fn a_gap_starts_at_the_first_failure_even_after_several_retries() {
        let (mut tracker, order) = (InterruptionTracker(Reading::Open), order(Why::New));
        tracker.exited(Moment(10), &failed(Code::SourceClosed), &order, Some(&order));
        tracker.exited(Moment(20), &failed(Code::SourceUnreachable), &order, Some(&order));
        tracker.exited(Moment(25), &failed(Code::Paced), &order, Some(&order));
        assert_eq!(summary(tracker.before_start(&order)), [("source_unreachable", Some(10))]);
        let stop = [("source_unreachable", Some(10)), ("suspended", Some(30))];
        assert_eq!(summary(tracker.before_stop(Moment(30), &order)), stop);
    }

    #[test]
    fn the_time_of_the_last_data_is_kept_through_retries_and_is_not_passed_on_as_an_exact_start() {
        let (mut tracker, order) = (InterruptionTracker(Reading::Open), order(Why::New));
        for (now, last_data) in [(31_000, Some(Moment(1_000))), (42_000, None)] {
            tracker.exited(Moment(now), &failed(Code::SourceClosed), &order, Some(&order));
            tracker.backdate(last_data.map(ConnectionEnd::Silent));
        }
        assert_eq!(tracker.before_start(&order)[0].last_data, Some(Moment(1_000)));
        assert_eq!(tracker.unread_since(Moment(43_000), 50_000, &order), None);
    }

    #[test]
    fn a_gap_starts_when_the_upstream_has_closed_the_connection_even_if_the_sink_has_delayed_the_exit() {
        let (mut tracker, order) = (InterruptionTracker(Reading::Open), order(Why::New));
        tracker.exited(Moment(3_000), &failed(Code::SourceClosed), &order, Some(&order));
        tracker.backdate(Some(ConnectionEnd::Announced(Moment(1_000))));
        assert_eq!(summary(tracker.before_start(&order)), [("source_closed", Some(1_000))]);
        assert_eq!(tracker.unread_since(Moment(4_000), 50_000, &order), Some(47_000));

        let mut tracker = InterruptionTracker(Reading::Open);
        tracker.exited(Moment(3_000), &failed(Code::SinkUnreachable), &order, Some(&order));
        tracker.backdate(Some(ConnectionEnd::Announced(Moment(1_000))));
        let [interruption] = &tracker.before_start(&order)[..] else { panic!("one interruption") };
        assert_eq!((interruption.since, interruption.last_data), (None, Some(Moment(1_000))));
    }

    #[test]
    fn a_handover_passes_the_time_of_the_last_read_to_the_next_holder() {
        let (mut tracker, mut order) = (InterruptionTracker(Reading::Open), order(Why::Requested));
        tracker.exited(Moment(1_000), &Exit::Stopped, &order, Some(&order));
        assert_eq!(tracker.unread_since(Moment(3_000), 50_000, &order), Some(48_000));

        let never_started = InterruptionTracker::arrived(Moment(5));
        assert_eq!(never_started.unread_since(Moment(3_000), 50_000, &order), None);
        order.assignment.unread_since = Some(48_000);
        assert_eq!(never_started.unread_since(Moment(3_000), 90_000, &order), Some(48_000));
    }

    #[test]
    fn the_gap_of_a_standby_takeover_starts_when_the_holder_lost_its_connection() {
        let (order, error) = (order(Why::New), Reason::new(Code::SourceClosed, "x"));
        for (since, unread_since) in [(Some(900), Some(50_900)), (None, None)] {
            let mut tracker = InterruptionTracker(Reading::Open);
            tracker.yielded(&error, since.map(Moment), &order);
            tracker.yielded(&error, Some(Moment(1_100)), &order);
            tracker.exited(Moment(1_200), &Exit::Stopped, &order, Some(&order));
            assert_eq!(summary(tracker.before_start(&order)), [("source_closed", since)]);
            assert_eq!(tracker.unread_since(Moment(3_000), 53_000, &order), unread_since);
        }
    }

    #[test]
    fn the_start_time_of_a_handover_gap_is_known_only_if_the_previous_holder_reported_it() {
        let (mut tracker, mut order) = (InterruptionTracker::arrived(Moment(5)), order(Why::Requested));
        assert_eq!(summary(tracker.before_start(&order)), [("asked", None)]);
        order.assignment.unread_since = Some(48_000);
        assert_eq!(summary(tracker.before_start(&order)), [("asked", Some(5))]);
        assert_eq!(tracker.before_start(&order)[0].unread_since, Some(48_000));
        let mut after_failed_write = order.clone();
        after_failed_write.assignment.fenced_before.alone = false;
        assert_eq!(summary(tracker.before_start(&after_failed_write)), [("asked", None)]);
        tracker.exited(Moment(20), &failed(Code::SinkUnreachable), &order, Some(&order));
        assert_eq!(summary(tracker.before_start(&order)), [("sink_unreachable", None)]);
    }

    #[test]
    fn the_downtime_of_a_resumed_flow_excludes_the_time_that_it_was_suspended() {
        let (mut tracker, order) = (InterruptionTracker::arrived(Moment(5)), order(Why::Resumed));
        tracker.exited(Moment(20), &failed(Code::SinkUnreachable), &order, Some(&order));
        assert_eq!(summary(tracker.before_start(&order)), [("sink_unreachable", Some(20))]);
    }

    #[test]
    fn the_reason_recorded_for_a_stop_names_the_change_that_caused_it() {
        let ran = order(Why::New);
        let reason = |change: fn(&mut InboxOrder)| {
            let mut wanted = ran.clone();
            change(&mut wanted);
            requested(Moment(1), &ran, Some(&wanted)).reason
        };
        assert_eq!(reason(|it| it.flow.restarts += 1), "restarted");
        assert_eq!(reason(|it| (it.flow.restarts, it.flow.origin) = (1, 1)), "seek");
        assert_eq!(reason(|it| it.assignment.phase = Phase::Stopping), "suspended");
        assert_eq!(reason(|_| ()), "lease_doubtful");
    }
}
