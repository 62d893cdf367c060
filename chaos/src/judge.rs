//! Merges the recorded events into one history, and checks the simulator's invariants against it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tenure_control::store_entry::{Phase, Why};
use tenure_document::{
    id::{FlowId, NodeName},
    token::Holder,
};
use tenure_sim::{
    event::Event,
    executor::Pid,
    invariant::{self, Violation},
    time::Time,
};

use crate::{
    machine::Lives,
    sink::{Durable, FenceChange},
};

/// Maximum number of violations that are reported for each invariant. Further violations are only counted.
const TOLD_MAX: usize = 3;
/// Maximum number of preceding events that are shown with a violation.
const STORY: usize = 40;

/// The invariants that only the simulator checks.
///
/// Most depend on events that are not visible from outside a process: renewals and their responses, claims that have
/// not reached the sink, and the preconditions of commits. This test checks unrequested exits by their exit codes
/// instead. It also requests no replays, does not check the times of gaps, and has no stops without faults.
pub(crate) const LEFT_TO_THE_SIMULATOR: [&str; 13] = [
    "claims_are_fresh",
    "claims_are_own",
    "doubt_comes_in_time",
    "gaps_are_true",
    "lost_is_final",
    "nobody_gives_up",
    "only_commits_are_acknowledged",
    "replays_are_exact",
    "session_outlives_validity",
    "starts_are_paced",
    "stops_are_answered",
    "stops_close_seconds",
    "writes_are_guarded",
];
/// The invariants that need the feed server's record of which process was reading. They cannot be checked if the
/// processes share one network interface.
pub(crate) const SEEN_BY_FEEDS: [&str; 4] = ["fence_before_reading", "no_overlap", "orphans_notice", "settled_is_kept"];
/// This invariant can be violated by the mere passing of time, so it needs periodic events. The simulator's nodes emit
/// such events, whereas this test inserts them.
const JUDGES_BY_TIME: &str = "orphans_notice";
/// The interval between the events that are inserted for [`JUDGES_BY_TIME`].
const TICK: Duration = Duration::from_secs(1);

/// The result of checking the invariants.
#[derive(Default)]
pub(crate) struct Judgement {
    /// The number of checked events, by kind.
    pub(crate) events: BTreeMap<&'static str, usize>,
    /// For each invariant, the number of events that could have violated it.
    pub(crate) judged: BTreeMap<&'static str, usize>,
    /// The violations, each with its time and the events that led to it.
    pub(crate) violations: Vec<(Time, Violation, Vec<String>)>,
    /// The number of further violations that were omitted from `violations`.
    pub(crate) untold: usize,
}

/// Fills in the holder ID of each `Up` event. A process generates its own random holder ID, so the test learns the ID
/// only when the process opens a session.
pub(crate) fn name_holders(lines: &mut [(Time, Event)]) {
    let lives = Lives::of(lines);
    let mut holders: BTreeMap<Pid, Holder> = BTreeMap::new();
    let mut known: BTreeSet<Holder> = BTreeSet::new();
    for (at, event) in lines.iter() {
        if let Event::SessionOpened { node, holder, .. } = event
            && known.insert(*holder)
            && let Some(pid) = lives.at(node.as_str(), *at)
        {
            holders.entry(pid).or_insert(*holder);
        }
    }
    for (_, event) in lines.iter_mut() {
        if let Event::Up { pid, holder, .. } = event {
            *holder = holders.get(pid).copied().unwrap_or(*holder);
        }
    }
}

/// Returns the commit that first made each position of each flow durable.
pub(crate) fn durable(changes: &[FenceChange]) -> Durable {
    let mut durable = Durable::new();
    for change in changes {
        if let (Event::Committed { flow, token, seq, .. }, Some(position)) = (&change.event, change.position) {
            durable.entry(flow.to_string()).or_default().entry(position).or_insert((change.at, *token, *seq));
        }
    }
    durable
}

/// Returns the sort order for events with the same timestamp, which puts causes before their effects.
fn rank(event: &Event) -> u8 {
    match event {
        Event::Up { .. } => 0,
        Event::Claimed { .. } | Event::Committed { .. } => 1,
        Event::ReadOff { .. } => 2,
        Event::ReadOn { .. } => 3,
        Event::Settled { .. } => 4,
        _ => 5,
    }
}

/// Merges the events of all sources by time and [`rank`]. Events that are equal in both keep their original order.
pub(crate) fn merge(sources: Vec<Vec<(Time, Event)>>) -> Vec<(Time, Event)> {
    let mut all: Vec<(Time, Event)> = sources.into_iter().flatten().collect();
    all.sort_by_key(|(at, event)| (*at, rank(event)));
    all
}

/// Checks a history against every invariant.
pub(crate) fn judge(history: &[(Time, Event)]) -> Judgement {
    let mut judgement = Judgement::default();
    let mut told: BTreeMap<&'static str, usize> = BTreeMap::new();
    let mut invariants = invariant::all();
    judgement.judged = invariants.iter().map(|invariant| (invariant.rule(), 0)).collect();
    let mut before = Before::default();
    let mut ticked = Time(0);
    for (number, (at, event)) in history.iter().enumerate() {
        *judgement.events.entry(word(event)).or_default() += 1;
        before.note(event);
        let tick = at.since(ticked) >= TICK;
        ticked = if tick { *at } else { ticked };
        for invariant in &mut invariants {
            let rule = invariant.rule();
            *judgement.judged.entry(rule).or_default() += usize::from(before.lets_break(rule, event));
            let on_time = match tick && rule == JUDGES_BY_TIME {
                true => invariant.see(*at, &Event::Live(NOBODY)),
                false => Ok(()),
            };
            let is_late = on_time.is_err();
            let Err(violation) = on_time.and(invariant.see(*at, event)) else { continue };
            let count = told.entry(violation.rule).or_default();
            *count += 1;
            if *count > TOLD_MAX {
                judgement.untold += 1;
                continue;
            }
            // A violation that a timer tick has revealed is unrelated to the current event, so take its subject from
            // its message.
            let named = violation.detail.split(':').next().unwrap_or_default();
            let about = if is_late { vec![named.to_owned()] } else { subject(event) };
            let story = story(&history[..=number], &about);
            judgement.violations.push((*at, violation, story));
        }
    }
    judgement
}

/// A process ID that no process has.
const NOBODY: Pid = Pid(0);

/// The earlier events without which some invariants cannot be violated.
#[derive(Default)]
struct Before {
    /// Nodes that have a capacity limit.
    rooms: BTreeSet<NodeName>,
    /// Flows for which a stop request has succeeded.
    stopped: BTreeSet<FlowId>,
    /// Flows that have a stop record that was not forced.
    closed: BTreeSet<FlowId>,
}

impl Before {
    fn note(&mut self, event: &Event) {
        match event {
            Event::Up { node, capacity: Some(_), .. } => drop(self.rooms.insert(node.clone())),
            Event::Stopped { flow, .. } => drop(self.stopped.insert(flow.clone())),
            Event::Judged { flow, verdict, .. } if !verdict.forced => drop(self.closed.insert(flow.clone())),
            _ => (),
        }
    }

    /// True if `event` could violate the invariant `rule`.
    fn lets_break(&self, rule: &str, event: &Event) -> bool {
        match event {
            Event::Assigned { assignment, .. } => match rule {
                "epoch_grows" | "tokens_are_for_the_living" | "moves_are_explained" => true,
                "rooms_are_respected" => self.rooms.contains(&assignment.node),
                "seconds_only_read" => assignment.connections.is_some(),
                "few_moves" => matches!(&assignment.phase, Phase::Leaving { why: Why::Balance { .. }, .. }),
                _ => false,
            },
            Event::Office { .. } => rule == "one_office",
            Event::Claimed { .. } => matches!(rule, "fence_grows" | "checkpoint_grows"),
            Event::Committed { flow, .. } => match rule {
                "fence_grows" | "one_writer" | "history_is_linear" => true,
                "stopped_is_silent" => self.stopped.contains(flow),
                "verdicts_are_true" => self.closed.contains(flow),
                _ => false,
            },
            Event::Settled { .. } => rule == "settled_is_kept",
            Event::ReadOn { alone, .. } => match rule {
                "fence_before_reading" | "orphans_notice" => true,
                "no_overlap" => *alone,
                _ => false,
            },
            Event::Watched { .. } => rule == "watch_is_whole",
            _ => false,
        }
    }
}

/// Returns the events that led to a violation: those that mention a word in `about`, such as a flow or node, and all
/// notes, such as injected faults.
fn story(history: &[(Time, Event)], about: &[String]) -> Vec<String> {
    let of_it = |line: &str| about.iter().any(|word| line.split([' ', ':', ',', '/']).any(|part| part == word));
    let mut lines: Vec<String> = Vec::new();
    for (at, event) in history.iter().rev() {
        let line = event.to_string();
        if matches!(event, Event::Note(_)) || of_it(&line) {
            lines.push(format!("{at} {line}"));
        }
        if lines.len() >= STORY {
            break;
        }
    }
    lines.reverse();
    lines
}

fn subject(event: &Event) -> Vec<String> {
    let flow = |flow: &FlowId| vec![flow.to_string()];
    match event {
        Event::Assigned { flow: of, .. }
        | Event::Judged { flow: of, .. }
        | Event::ClaimSent { flow: of, .. }
        | Event::Claimed { flow: of, .. }
        | Event::Committed { flow: of, .. }
        | Event::Rewound { flow: of, .. }
        | Event::Settled { flow: of, .. }
        | Event::ReadOn { flow: of, .. }
        | Event::Stopped { flow: of, .. }
        | Event::Sent { flow: of, .. }
        | Event::Wanted { flow: of, .. }
        | Event::Asked { flow: of, .. } => flow(of),
        Event::SessionOpened { node, .. }
        | Event::SessionEnded { node, .. }
        | Event::Cordoned { node, .. }
        | Event::Leaving(node)
        | Event::Suspected(node, _) => vec![node.to_string()],
        Event::Watched { watch, .. } => vec!["watch".to_owned(), watch.to_string()],
        Event::Office { .. } => vec!["office".to_owned()],
        _ => Vec::new(),
    }
}

fn word(event: &Event) -> &'static str {
    match event {
        Event::Note(_) => "notes",
        Event::Up { .. } | Event::Down(_) => "processes up and down",
        Event::Frozen(_) | Event::Thawed { .. } => "freezes and thaws",
        Event::SessionOpened { .. } | Event::SessionEnded { .. } => "sessions opened and ended",
        Event::Office { .. } => "changes of the office",
        Event::Assigned { .. } => "assignments",
        Event::Judged { .. } => "verdicts",
        Event::Claimed { .. } => "fences raised",
        Event::Committed { .. } => "batches committed",
        Event::Settled { .. } => "positions gone on from",
        Event::ReadOn { .. } | Event::ReadOff { .. } => "readers come and gone",
        Event::Stopped { .. } => "stops answered with 200",
        Event::Asked { .. } => "wishes",
        Event::Wanted { .. } => "flow records",
        Event::Cordoned { .. } | Event::Leaving(_) => "nodes to be left",
        Event::Suspected(..) => "suspicions",
        Event::Watched { .. } => "words of a watch",
        Event::Peace
        | Event::Live(_)
        | Event::ClockWrong(_)
        | Event::Jumped(_)
        | Event::Written { .. }
        | Event::Granted { .. }
        | Event::Sent { .. }
        | Event::Stored { .. }
        | Event::Renewed { .. }
        | Event::ToldGone { .. }
        | Event::Revoked { .. }
        | Event::Restored { .. }
        | Event::ClaimSent { .. }
        | Event::Unfenced { .. }
        | Event::Printed { .. }
        | Event::Shown { .. }
        | Event::GaveUp { .. }
        | Event::Acknowledged { .. }
        | Event::Replayed { .. }
        | Event::GapWritten { .. }
        | Event::GapsLost(_)
        | Event::LiveFeed(_)
        | Event::StopsAreUndisturbed
        | Event::FencePollFailed(..)
        | Event::ParcelAccepted { .. }
        | Event::GapAudit { .. }
        | Event::Rewound { .. } => "other",
    }
}

#[cfg(test)]
mod tests {
    use tenure_control::store_entry::{Outcome, StopRecord};
    use tenure_document::{
        id::{NodeName, Revision, SessionId},
        token::Token,
    };

    use super::*;

    fn flow() -> FlowId {
        FlowId::new("f001").unwrap()
    }

    fn committed(epoch: u64, holder: u128, seq: u64, records: &[u64]) -> Event {
        let (token, holder, records) = (Token::first(1, epoch), Holder(holder), records.to_vec());
        Event::Committed { sink: 0, flow: flow(), token, holder, seq, records, position: None }
    }

    fn claimed(epoch: u64, holder: u128, seq: u64) -> Event {
        let (token, holder) = (Token::first(1, epoch), Holder(holder));
        Event::Claimed { sink: 0, flow: flow(), token, holder, seq, position: None, origin: 0 }
    }

    fn judged(events: Vec<Event>) -> Vec<&'static str> {
        let lines = (1..).map(|ms| Time(ms * 1000)).zip(events).collect();
        judge(&merge(vec![lines])).violations.iter().map(|(_, violation, _)| violation.rule).collect()
    }

    #[test]
    fn a_correct_takeover_violates_no_invariant() {
        let events = vec![claimed(1, 7, 0), committed(1, 7, 1, &[1, 2]), claimed(2, 8, 1), committed(2, 8, 2, &[3])];
        assert_eq!(judged(events), [""; 0]);
    }

    #[test]
    fn stale_writes_and_duplicate_or_lost_rows_are_reported_as_violations() {
        assert_eq!(judged(vec![claimed(2, 8, 0), committed(1, 7, 1, &[1])]), ["fence_grows", "checkpoint_grows"]);
        assert_eq!(judged(vec![committed(1, 7, 1, &[1, 2]), committed(1, 7, 2, &[2, 3])]), ["history_is_linear"]);
        assert_eq!(judged(vec![committed(1, 7, 1, &[1]), claimed(2, 8, 0)]), ["checkpoint_grows"]);
    }

    #[test]
    fn the_result_shows_how_often_each_invariant_was_checked() {
        let on = Event::ReadOn { reader: 1, pid: Pid(1), flow: flow(), alone: true };
        let judgement = judge(&merge(vec![vec![(Time(1), claimed(1, 7, 0)), (Time(2), on)]]));
        assert_eq!((judgement.judged["checkpoint_grows"], judgement.judged["no_overlap"]), (1, 1));
        let rules: BTreeSet<&str> = invariant::all().iter().map(|invariant| invariant.rule()).collect();
        assert_eq!(judgement.judged.keys().copied().collect::<BTreeSet<_>>(), rules);
        assert!(LEFT_TO_THE_SIMULATOR.iter().chain(&SEEN_BY_FEEDS).all(|rule| rules.contains(rule)));
    }

    #[test]
    fn a_batch_is_checked_against_the_stop_invariants_only_if_its_flow_has_stopped() {
        let verdict = |forced| {
            let (outcome, generation, token) = (Outcome::Suspended, Revision(1), Token::first(1, 1));
            Event::Judged { flow: flow(), at: Revision(2), verdict: StopRecord { outcome, generation, token, forced } }
        };
        let counts = |before: Option<Event>| {
            let lines = before.into_iter().chain([committed(2, 7, 1, &[1])]).map(|event| (Time(1), event));
            let judged = judge(&lines.collect::<Vec<_>>()).judged;
            (judged["stopped_is_silent"], judged["verdicts_are_true"])
        };
        assert_eq!(counts(None), (0, 0));
        assert_eq!(counts(Some(Event::Stopped { flow: flow(), at: Revision(1) })), (1, 0));
        assert_eq!(counts(Some(verdict(false))), (0, 1));
        assert_eq!(counts(Some(verdict(true))), (0, 0), "it closes nothing");
    }

    #[test]
    fn a_replaced_process_that_reads_its_feed_for_too_long_violates_an_invariant() {
        let on = |reader, pid| Event::ReadOn { reader, pid: Pid(pid), flow: flow(), alone: false };
        let note = || Event::Note("time passes".to_owned());
        let s = |seconds: u64| Time(seconds * 1_000_000);
        let rules = |last: u64| -> Vec<&str> {
            let lines = vec![(s(1), on(1, 1)), (s(2), on(2, 2)), (s(last), note())];
            judge(&lines).violations.iter().map(|(_, violation, _)| violation.rule).collect()
        };
        assert!(!rules(10).contains(&"orphans_notice"));
        assert!(rules(20).contains(&"orphans_notice"));
    }

    #[test]
    fn a_violation_report_omits_the_events_of_other_flows() {
        let other = Event::Asked { flow: FlowId::new("f002").unwrap(), what: "move".to_owned() };
        let lines = vec![
            (Time(1), Event::Note("fault: SIGSTOP w1".to_owned())),
            (Time(2), claimed(2, 8, 0)),
            (Time(3), other),
            (Time(4), committed(1, 7, 1, &[1])),
        ];
        let judgement = judge(&merge(vec![lines]));
        let (_, _, story) = &judgement.violations[0];
        assert_eq!(story.len(), 3, "{story:?}");
        assert!(story[0].contains("SIGSTOP") && !story.iter().any(|line| line.contains("f002")), "{story:?}");
    }

    #[test]
    fn merging_events_with_the_same_timestamp_causes_no_false_violation() {
        let on = Event::ReadOn { reader: 1, pid: Pid(1), flow: flow(), alone: true };
        let up =
            Event::Up { pid: Pid(1), node: NodeName::new("w1").unwrap(), holder: Holder(7), capacity: None, pace: 1 };
        let merged = merge(vec![vec![(Time(5), on)], vec![(Time(5), claimed(1, 7, 0))], vec![(Time(1), up)]]);
        assert!(judge(&merged).violations.is_empty());
    }

    #[test]
    fn each_process_in_the_event_history_is_labelled_with_the_holder_id_of_its_session() {
        let node = NodeName::new("w1").unwrap();
        let up = |pid, ms| {
            (Time(ms), Event::Up { pid: Pid(pid), node: node.clone(), holder: Holder(0), capacity: None, pace: 1 })
        };
        let opened = |holder, ms| {
            let (session, holder) = (SessionId(ms), Holder(holder));
            (Time(ms), Event::SessionOpened { node: node.clone(), session, holder, lease: ms })
        };
        // The first process opens two sessions, both with the same holder ID.
        let mut lines =
            vec![up(1, 10), opened(7, 11), opened(7, 12), (Time(20), Event::Down(Pid(1))), up(2, 30), opened(8, 31)];
        name_holders(&mut lines);
        let holders: Vec<Holder> = lines
            .iter()
            .filter_map(|(_, event)| match event {
                Event::Up { holder, .. } => Some(*holder),
                _ => None,
            })
            .collect();
        assert_eq!(holders, [Holder(7), Holder(8)]);
    }
}
