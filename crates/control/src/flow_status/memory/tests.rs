use std::{sync::Arc, time::Duration};

use serde_json::json;
use tenure_document::{
    flow::{Reason, reason::Code},
    id::{NodeName, Revision, SessionId},
    moment::Moment,
};
use tenure_flow_rules::gap::GapKind;

use super::*;
use crate::{
    flow_status::{FlowCondition, HolderStage},
    node::{Local, Stage},
    store_entry::{Assignment, Desired, Flow, InboxOrder, Purpose, Why},
};

const DAY: Duration = Duration::from_secs(86_400);

fn at(seconds: u64) -> Moment {
    Moment(seconds * 1000)
}

fn token(epoch: u64) -> Token {
    Token::first(1, epoch)
}

/// Returns a flow that expects a record every 30 seconds.
fn flow() -> Flow {
    let document = json!({
        "id": "a", "source": {"tcp": {"address": "h:1"}}, "codec": {"lines": {}}, "sink": {"stdout": {}},
        "supervision": {"freshness": "30s"},
    });
    Flow::new(serde_json::from_value(document).unwrap())
}

fn order(why: Why, origin: u64) -> Arc<InboxOrder> {
    let assignment = Assignment::first(NodeName::new("n").unwrap(), SessionId(1), 1, Purpose::Run, Revision(1), why);
    Arc::new(InboxOrder { assignment, flow: Flow { origin, ..flow() } })
}

fn enter(memory: &mut HolderMemory, now: u64, stage: Stage) {
    let mut local = Local::default();
    local.stage = stage;
    memory.observe(at(now), &local);
}

fn running(why: Why, origin: u64, open_since: Option<u64>) -> Stage {
    Stage::Running { token: token(1), order: order(why, origin), open_since: open_since.map(at) }
}

fn run(last_record: Option<u64>, position: Option<&str>) -> RunFacts {
    RunFacts {
        last_record: last_record.map(at),
        has_claimed: position.is_some(),
        position: position.map(Box::from),
        is_final: false,
    }
}

fn facts(memory: &HolderMemory, now: u64) -> HolderFacts {
    memory.facts(at(now), &FlowId::new("a").unwrap()).unwrap()
}

/// A flow that has just opened its source, and has received nothing.
const OPENED: RunningFlow =
    RunningFlow { lasted: Duration::ZERO, has_record: false, code: None, rejected: 0, filtered: 0 };

/// Observes a flow that has just opened its source, without a record on its holder. Returns the detail of its warning.
fn warning(memory: &mut FlowMemory, now: u64) -> Option<String> {
    memory.observe(at(now), &flow(), FlowCondition::Running, Some(OPENED));
    memory.reason(at(now), &flow().document, HolderStage::Running, None).map(|reason| reason.detail)
}

fn with_record_at(seconds: u64) -> FlowMemory {
    let mut memory = FlowMemory::default();
    memory.note_status(token(1), HolderStage::Running, Some(at(seconds).into()), Some("63"));
    memory.observe(at(seconds), &flow(), FlowCondition::Running, None);
    memory
}

#[test]
fn the_age_of_an_event_can_exceed_the_uptime_of_the_machine() {
    assert_eq!(PastMoment::before(at(1), DAY).age(at(3)), DAY + Duration::from_secs(2));
    assert!(PastMoment::before(Moment(0), Duration::MAX).age(Moment(u64::MAX)) > DAY);
}

#[test]
fn connections_that_close_immediately_do_not_reset_the_downtime_of_a_flow() {
    let mut memory = HolderMemory::default();
    enter(&mut memory, 0, running(Why::New, 0, Some(0)));
    memory.run_ended(at(10), token(1), 0, run(Some(9), Some("63")));
    enter(&mut memory, 10, Stage::Queued);
    for now in [11, 20, 40] {
        enter(&mut memory, now, running(Why::New, 0, Some(now)));
        memory.run_ended(at(now), token(1), 0, run(None, None));
        enter(&mut memory, now + 1, Stage::Queued);
    }
    let known = facts(&memory, 50);
    assert_eq!((known.last_record_ms, known.down_ms), (Some(41_000), Some(40_000)));
    assert_eq!((memory.position(), memory.silent_since()), (Some("63"), Some(at(9))));
    enter(&mut memory, 60, running(Why::New, 0, Some(60)));
    assert_eq!(facts(&memory, 65).down_ms, None);
    assert!(memory.is_redundant(at(65), true) && !memory.is_redundant(at(65), false));
}

#[test]
fn a_holder_recovers_the_time_of_the_last_record_from_the_previous_run() {
    let mut memory = HolderMemory::recovered();
    memory.run_ended(at(129), token(1), 0, run(Some(9), None));
    enter(&mut memory, 130, running(Why::Resumed, 0, Some(130)));
    assert_eq!((memory.silent_since(), facts(&memory, 130).is_resumed), (Some(at(9)), false));
}

#[test]
fn a_holder_stops_reporting_the_old_position_after_a_seek() {
    let mut memory = HolderMemory::default();
    memory.run_ended(at(1), token(1), 0, run(Some(1), Some("63")));
    enter(&mut memory, 2, running(Why::New, 7, None));
    memory.run_ended(at(3), token(1), 0, run(Some(1), Some("63")));
    assert_eq!((memory.position(), facts(&memory, 3).origin), (None, None));
}

#[test]
fn a_server_learns_from_the_holder_which_position_a_seek_replaced() {
    for (is_final, expected) in [(true, Some("157")), (false, None)] {
        let (mut holder, mut server) = (HolderMemory::default(), with_record_at(0));
        holder.run_ended(at(1), token(1), 0, RunFacts { is_final: true, ..run(Some(1), Some("157")) });
        holder.run_ended(at(2), token(1), 0, RunFacts { is_final, ..run(None, Some("157")) });
        holder.note_run(run(None, Some("157")));
        let sought = Flow { origin: 7, ..flow() };
        server.note_facts(at(2), &facts(&holder, 2), true);
        assert_eq!(server.replaced_position(&sought), None);

        enter(&mut holder, 3, running(Why::New, 7, None));
        server.note_facts(at(3), &facts(&holder, 3), true);
        assert_eq!(server.replaced_position(&sought).unwrap().position.as_deref(), expected);
        assert_eq!(server.replaced_position(&Flow { origin: 8, ..flow() }), None);
    }
}

#[test]
fn a_holder_does_not_count_suspended_time_as_silence_or_downtime() {
    let mut memory = HolderMemory::default();
    memory.run_ended(at(1), token(1), 0, run(Some(1), None));
    enter(&mut memory, 1, running(Why::New, 0, Some(1)));
    enter(&mut memory, 2, Stage::Closing { token: token(1), order: order(Why::New, 0), at: Revision(1) });
    enter(&mut memory, 500, running(Why::New, 0, Some(500)));
    assert_eq!((memory.silent_since(), facts(&memory, 500).down_ms), (Some(at(500)), None));
}

#[test]
fn a_new_server_restores_the_downtime_of_a_flow_from_the_gap_ledger() {
    let yesterday = PastMoment::before(at(0), DAY);
    for (why, kind, expected) in [
        (Why::Released, GapKind::Failure, DAY),
        (Why::Released, GapKind::Stopped, Duration::ZERO),
        (Why::Resumed, GapKind::Failure, Duration::ZERO),
    ] {
        let (mut holder, mut server) = (HolderMemory::default(), FlowMemory::default());
        enter(&mut holder, 0, running(why, 0, None));
        assert!(holder.note_ledger(LedgerFacts { last_commit: Some(yesterday), open_gap: Some((kind, yesterday)) }));
        server.note_facts(at(0), &facts(&holder, 0), true);
        server.observe(at(0), &flow(), FlowCondition::Retrying, None);
        assert_eq!((server.last_record_age(at(0)), server.health.down_for(at(0))), (Some(DAY), Some(expected)));
        assert_eq!(warning(&mut server, 0).is_some(), expected == DAY);
    }
}

#[test]
fn a_new_server_learns_from_the_holder_how_long_a_flow_has_been_failing() {
    let (mut holder, mut local) = (HolderMemory::default(), Local::default());
    enter(&mut holder, 0, running(Why::New, 0, None));
    local.stage = Stage::Backoff { until: at(1000), order: order(Why::New, 0), retry_of: None };
    for (now, code) in [(1, Code::SourceClosed), (40, Code::SourceUnreachable), (70, Code::SourceUnreachable)] {
        local.reason = Some(Reason::new(code, "x"));
        holder.observe(at(now), &local);
    }
    let mut server = FlowMemory::default();
    server.note_facts(at(100), &facts(&holder, 100), true);
    server.note_reason(at(100), FlowCondition::Retrying, Some(Code::SourceUnreachable));
    assert_eq!(server.reason_age(at(101), Code::SourceUnreachable), Some(Duration::from_secs(61)));
}

#[test]
fn a_server_prefers_its_own_observations_to_the_times_in_the_gap_ledger() {
    let mut server = with_record_at(0);
    server.observe(at(100), &flow(), FlowCondition::Running, None);
    let mut holder = HolderMemory::default();
    enter(&mut holder, 101, running(Why::Released, 0, None));
    let commit = PastMoment::from(at(50));
    holder.note_ledger(LedgerFacts { last_commit: Some(commit), open_gap: Some((GapKind::Failure, commit)) });
    server.note_facts(at(101), &facts(&holder, 101), true);
    server.observe(at(101), &flow(), FlowCondition::Retrying, None);
    let seconds = |age: Option<Duration>| age.unwrap().as_secs();
    assert_eq!([server.last_record_age(at(102)), server.health.down_for(at(102))].map(seconds), [102, 1]);
}

#[test]
fn the_time_since_the_last_record_is_not_reset_when_the_holder_changes() {
    let mut memory = with_record_at(10);
    assert_eq!(warning(&mut memory, 44), None, "the previous holder may have received a later record");
    assert!(warning(&mut memory, 45).unwrap().starts_with("no record for 35 s (expected within 30 s)"));
    let reported = Reason::new(Code::Quiet, "no record received for 60 s; reconnecting");
    let total = memory.reason(at(200), &flow().document, HolderStage::Waiting, Some(&reported)).unwrap();
    assert_eq!(total.detail, "no record received for 190 s; reconnecting");
    memory.note_status(token(2), HolderStage::Running, Some(at(201).into()), None);
    assert_eq!(warning(&mut memory, 201), None);
}

#[test]
fn a_quiet_flow_keeps_its_warning_across_an_immediate_move() {
    let mut memory = with_record_at(10);
    let quiet = RunningFlow { lasted: DAY, has_record: true, code: Some(Code::Quiet), ..OPENED };
    memory.observe(at(40), &flow(), FlowCondition::Notable, Some(quiet));
    memory.observe(at(40), &flow(), FlowCondition::Starting, None);
    assert!(warning(&mut memory, 41).is_some());
}

#[test]
fn a_quiet_feed_warning_does_not_hide_a_warning_about_rejected_or_filtered_records() {
    let shown = |mut memory: FlowMemory, code: Code, rejected: u64, filtered: u64| {
        memory.observe(at(0), &flow(), FlowCondition::Running, Some(OPENED));
        let running = RunningFlow { code: Some(code), rejected, filtered, ..OPENED };
        memory.observe(at(60), &flow(), FlowCondition::Notable, Some(running));
        let reported = Reason::new(code, "x");
        memory.reason(at(60), &flow().document, HolderStage::Running, Some(&reported)).map(|reason| reason.to_string())
    };
    let quiet = Some("quiet: no record for 60 s (expected within 30 s); the connection is open");
    assert_eq!(shown(with_record_at(0), Code::BadRecords, 2, 0), None);
    assert_eq!(shown(with_record_at(0), Code::BadRecords, 1, 0).as_deref(), quiet);
    assert_eq!(shown(FlowMemory::default(), Code::Notice, 0, 2), None);
    assert_eq!(shown(FlowMemory::default(), Code::Notice, 0, 0).as_deref(), quiet);
    assert_eq!(shown(with_record_at(0), Code::Notice, 0, 2).as_deref(), quiet);
}

#[test]
fn the_time_that_a_flow_was_suspended_does_not_count_towards_a_quiet_feed_warning() {
    let mut memory = with_record_at(10);
    memory.observe(at(11), &Flow { desired: Desired::Suspended, ..flow() }, FlowCondition::Stopped, None);
    assert_eq!(memory.silent_for(at(900), &flow().document), None);
    assert_eq!([warning(&mut memory, 1000), warning(&mut memory, 1020)], [None, None]);
    assert!(warning(&mut memory, 1040).unwrap().starts_with("no record for 40 s"));
    assert_eq!(memory.last_record_age(at(1040)), Some(Duration::from_secs(1030)));
}

#[test]
fn a_server_shows_the_last_known_position_until_a_seek_replaces_it() {
    let mut memory = with_record_at(0);
    memory.note_status(token(2), HolderStage::Starting, None, None);
    assert_eq!(memory.position(&flow()), Some("63"));
    let (rewound, sought) = (Flow { origin: 7, ..flow() }, Flow { origin: 7, seek: Some("10".into()), ..flow() });
    // The old pipeline has not been stopped yet.
    memory.note_status(token(1), HolderStage::Running, None, Some("64"));
    memory.observe(at(1), &rewound, FlowCondition::Running, None);
    assert_eq!([memory.position(&rewound), memory.position(&sought)], [None, Some("10")]);
    memory.note_status(token(2), HolderStage::Running, None, Some("2"));
    memory.note_status(token(1), HolderStage::Stopping, None, Some("65"));
    memory.observe(at(2), &rewound, FlowCondition::Running, None);
    assert_eq!(memory.position(&rewound), Some("2"));
}
