use super::{GapKind::*, GapRecords::*, availability::Uptime, *};

/// A flow's ledger, on a sink whose clock is 1,000,000 ms ahead of the node's.
#[derive(Default)]
struct Course {
    gaps: Vec<Gap>,
    attempt: u32,
}

const AHEAD: i64 = 1_000_000;

fn token(attempt: u32) -> Token {
    Token { lineage: 1, epoch: 1, attempt }
}

impl Course {
    fn apply(&mut self, token: Token, event: GapEvent) {
        let clock = SinkClock { node: Moment(500_000), sink: 500_000 + AHEAD };
        record(&mut self.gaps, &FlowId::new("f").unwrap(), token, &event, clock);
    }

    /// Claims a fence row that was last changed at `at`, and holds batch number `seq` with the position `seq`.
    fn claim(&mut self, (seq, at): (u64, i64), kind: GapKind, reason: &'static str, since: Option<u64>) {
        let before = FenceBefore { token: token(self.attempt), seq, at: at + AHEAD, position: Some(seq.to_string()) };
        let interruption = Interruption::new(kind, reason, reason, since.map(Moment));
        self.attempt += 1;
        self.apply(token(self.attempt), GapEvent::Claimed { before: Some(before), interruptions: vec![interruption] });
    }

    fn resume(&mut self, opened: u64, committed: Option<u64>, from: &str, positions: &[&str]) {
        let evidence = evidence(from, positions);
        let event = GapEvent::Resumed { opened: Moment(opened), committed: committed.map(Moment), evidence };
        self.apply(token(self.attempt), event);
    }

    fn stall(&mut self, seq: u64, from: u64, to: u64) {
        let (from, to) = (Moment(from), Moment(to));
        self.apply(
            token(self.attempt),
            GapEvent::Stalled { seq, from, to, position_before: None, position_after: None, is_live: false },
        );
    }

    fn spans(&self) -> Vec<(&str, i64, Option<i64>)> {
        assert!(self.gaps.is_sorted_by(|a, b| a.key < b.key));
        self.gaps.iter().map(|gap| (&*gap.reason, gap.started_at - AHEAD, gap.ended_at.map(|at| at - AHEAD))).collect()
    }
}

fn evidence(from: &str, positions: &[&str]) -> ResumeEvidence {
    let positions = positions.iter().map(|it| it.to_string()).collect();
    ResumeEvidence { resumed_from: Some(from.to_owned()), positions, ..Default::default() }
}

#[test]
fn consecutive_failures_of_a_flow_are_recorded_as_one_gap() {
    let mut course = Course::default();
    course.claim((7, 900), Failure, "source_closed", Some(1_000));
    course.claim((7, 1_100), Failure, "source_unreachable", Some(1_000));
    course.claim((7, 3_000), Failure, "holder_gone", None);
    course.claim((7, 4_000), Planned, "balance", Some(5_000));
    assert_eq!(course.spans(), [("source_closed", 1_000, None)]);
    course.resume(6_000, Some(6_200), "7", &["8"]);
    assert_eq!(course.spans(), [("source_closed", 1_000, Some(6_000))]);
    let gap = &course.gaps[0];
    assert_eq!((gap.position_before.as_deref(), gap.position_after.as_deref()), (Some("7"), Some("8")));
    assert_eq!((gap.records, gap.last_commit_at, gap.is_start_exact), (Some(Replayed), Some(900 + AHEAD), true));
    assert_eq!(gap.last_error.as_deref(), Some("holder_gone"));
}

#[test]
fn a_handover_gap_starts_when_the_previous_holder_stopped_reading() {
    for (unread_since, expected) in [(1_000, 1_000), (100, 100), (-60_000, 900), (21_500, 21_000), (60_000, 900)] {
        let before = FenceBefore { token: token(0), seq: 7, at: 900 + AHEAD, position: None };
        let moved = Interruption {
            unread_since: Some(unread_since + AHEAD),
            ..Interruption::new(Planned, "balance", "", Some(Moment(21_000)))
        };
        let mut course = Course::default();
        course.apply(token(1), GapEvent::Claimed { before: Some(before), interruptions: vec![moved] });
        assert_eq!(course.spans(), [("balance", expected, None)]);
        assert_eq!(course.gaps[0].is_start_exact, expected != 900);
    }
}

#[test]
fn a_gap_is_not_reported_as_replayed_if_a_table_change_skipped_records() {
    let mut course = Course::default();
    course.claim((501, 900), Stopped, "suspended", Some(1_000));
    let before = FenceBefore { token: token(1), seq: 501, at: 1_000 + AHEAD, position: Some("475".to_owned()) };
    course.apply(token(1), GapEvent::Claimed { before: Some(before), interruptions: Vec::new() });
    course.claim((501, 2_000), Failure, "new", None);
    course.resume(3_000, Some(3_000), "501", &["502", "503", "504"]);
    let gap = course.gaps.last().unwrap();
    assert_eq!((gap.position_before.as_deref(), gap.records), (Some("475"), Some(Unknown)));
}

#[test]
fn a_gap_starts_at_the_last_commit_if_the_holder_dies() {
    let mut course = Course::default();
    course.claim((7, 900), Failure, "holder_gone", None);
    assert_eq!((course.spans(), course.gaps[0].is_start_exact), (vec![("holder_gone", 900, None)], false));
}

#[test]
fn the_time_that_a_flow_is_suspended_does_not_reduce_its_availability() {
    let mut course = Course::default();
    course.claim((7, 900), Failure, "source_closed", Some(1_000));
    course.claim((7, 1_100), Stopped, "suspended", Some(2_000));
    course.claim((7, 2_000), Failure, "new", None);
    course.claim((7, 7_000), Failure, "source_unreachable", Some(7_000));
    course.resume(8_000, Some(8_000), "7", &["8"]);
    let expected = [
        ("source_closed", 1_000, Some(2_000)),
        ("suspended", 2_000, Some(7_000)),
        ("source_unreachable", 7_000, Some(8_000)),
    ];
    assert_eq!(course.spans(), expected);
    assert_eq!(course.gaps[2].last_commit_at, Some(900 + AHEAD));
    let uptime = Uptime::of(&course.gaps, AHEAD + 1_500, AHEAD + 12_500);
    assert_eq!(uptime, Uptime { expected_ms: 6_000, failed_ms: 1_500, planned_ms: 0 });
    assert_eq!(uptime.availability(), Some(0.75));
}

#[test]
fn a_failure_right_after_a_flow_starts_is_recorded_as_a_separate_gap() {
    let mut course = Course::default();
    let new = vec![Interruption::new(Failure, "new", "", None)];
    course.apply(token(0), GapEvent::Claimed { before: None, interruptions: new });
    course.claim((0, 500_000), Failure, "source_unreachable", None);
    assert_eq!(course.spans(), [("first_start", 500_000, Some(500_000)), ("source_unreachable", 500_000, None)]);

    let mut course = Course::default();
    course.claim((7, 900), Stopped, "suspended", Some(1_000));
    course.claim((7, 1_000), Failure, "close", None);
    course.claim((7, 2_000), Stopped, "suspended", None);
    course.claim((7, 5_000), Failure, "sink_refuses", None);
    assert_eq!(course.spans(), [("suspended", 1_000, Some(5_000)), ("sink_refuses", 5_000, None)]);
}

#[test]
fn a_period_without_data_is_recorded_as_a_gap_even_without_a_reconnect() {
    let silent = |from, to, has_recovered| GapEvent::Silent {
        seq: 7,
        from: Moment(from),
        to: Moment(to),
        has_recovered,
        position: Some("7".to_owned()),
    };
    let mut course = Course::default();
    course.apply(token(0), silent(1_000, 40_000, true));
    course.apply(token(0), silent(50_000, 90_000, false));
    course.claim((7, 50_000), Planned, "restarted", Some(90_000));
    course.resume(91_000, Some(99_000), "7", &["8"]);
    course.apply(token(1), silent(91_000, 98_990, true));
    assert_eq!(course.spans(), [("quiet", 1_000, Some(40_000)), ("quiet", 50_000, Some(99_000))]);
}

#[test]
fn a_handover_gap_is_reclassified_as_a_failure_if_the_source_is_unreachable() {
    let mut course = Course::default();
    course.claim((7, 900), Planned, "draining", Some(1_000));
    course.claim((7, 1_000), Failure, "source_unreachable", Some(1_000));
    assert_eq!((course.spans(), course.gaps[0].kind), (vec![("source_unreachable", 1_000, None)], Failure));
}

#[test]
fn the_gap_of_a_silent_feed_stays_open_until_a_record_arrives() {
    let mut course = Course::default();
    course.claim((7, 900), Failure, "quiet", None);
    course.resume(5_000, None, "7", &[]);
    assert_eq!(course.spans(), [("quiet", 900, None)]);
    course.resume(5_000, Some(9_000), "7", &["8"]);
    assert_eq!(course.spans(), [("quiet", 900, Some(9_000))]);
}

#[test]
fn the_number_of_missing_records_in_a_gap_is_updated_as_more_records_arrive() {
    let mut course = Course::default();
    course.claim((63, 900), Failure, "source_closed", Some(1_000));
    course.resume(2_000, None, "63", &[]);
    course.resume(2_000, Some(60_000), "63", &["168"]);
    assert_eq!(course.gaps[0].records, Some(Unknown));
    course.resume(2_000, Some(60_000), "63", &["168", "169", "170"]);
    assert_eq!((course.gaps[0].records, course.gaps[0].missing), (Some(Missing), Some(104)));
    assert_eq!(course.spans(), [("source_closed", 1_000, Some(2_000))]);
}

#[test]
fn a_gap_left_open_by_a_dead_holder_ends_at_the_time_of_the_last_commit() {
    let mut course = Course::default();
    course.claim((7, 900), Failure, "source_closed", Some(1_000));
    course.claim((8, 2_000), Failure, "holder_gone", None);
    assert_eq!(course.spans(), [("source_closed", 1_000, Some(2_000)), ("holder_gone", 2_000, None)]);
    assert_eq!(course.gaps[0].records, Some(Unknown));
}

#[test]
fn a_gap_cannot_be_closed_with_an_outdated_fencing_token() {
    let mut course = Course { attempt: 5, ..Course::default() };
    course.claim((7, 900), Stopped, "suspended", Some(1_000));
    course.attempt = 5;
    course.resume(500, Some(600), "7", &["8"]);
    assert_eq!(course.spans(), [("suspended", 1_000, None)]);
}

#[test]
fn consecutive_sink_stalls_are_merged_into_one_gap() {
    let mut course = Course::default();
    course.stall(3, 1_000, 5_000);
    course.stall(4, 5_010, 9_000);
    course.stall(9, 20_000, 24_000);
    assert_eq!(course.spans(), [("sink_stalled", 1_000, Some(9_000)), ("sink_stalled", 20_000, Some(24_000))]);
}

#[test]
fn the_gap_of_a_stalled_sink_omits_its_start_position_if_records_may_be_lost() {
    for (first, expected) in [("8", Some("7")), ("20", None)] {
        let mut course = Course::default();
        course.claim((7, 900), Stopped, "suspended", Some(1_000));
        course.resume(6_000, Some(16_000), "7", &[first]);
        let (position_before, position_after) = (Some("7".to_owned()), Some(first.to_owned()));
        let (from, to) = (Moment(6_000), Moment(16_000));
        course.apply(token(1), GapEvent::Stalled { seq: 8, from, to, position_before, position_after, is_live: true });
        assert_eq!((course.gaps[1].records, course.gaps[1].position_before.as_deref()), (Some(Delayed), expected));
    }
}

#[test]
fn the_gap_of_a_stalled_sink_omits_its_start_position_if_the_flow_may_have_reconnected() {
    for (is_live, second, expected) in
        [(true, Some("8"), Some("7")), (true, None, None), (true, Some("19"), None), (false, Some("19"), Some("7"))]
    {
        let mut course = Course::default();
        for (seq, from, before, after) in [(8, 1_000, Some("7"), "8"), (10, 5_000, second, "20")] {
            let (position_before, position_after) = (before.map(str::to_owned), Some(after.to_owned()));
            let (from, to) = (Moment(from), Moment(from + 4_000));
            course.apply(token(1), GapEvent::Stalled { seq, from, to, position_before, position_after, is_live });
        }
        let found = (course.gaps.len(), course.gaps[0].position_before.as_deref());
        assert_eq!(found, (1, expected), "{is_live}, {second:?}");
    }
}

#[test]
fn a_jump_in_positions_after_a_takeover_counts_as_data_loss_once_more_records_confirm_it() {
    let mut course = Course::default();
    course.claim((7, 900), Planned, "balance", Some(1_000));
    let takeover = TakeoverEvidence { token: token(1), is_covered: true };
    for (positions, records, before) in [(&["9"][..], Delayed, None), (&["9", "10", "11"][..], Missing, Some("7"))] {
        let evidence = ResumeEvidence { takeover: Some(Box::new(takeover)), ..evidence("7", positions) };
        course.apply(token(1), GapEvent::Resumed { opened: Moment(2_000), committed: Some(Moment(9_000)), evidence });
        assert_eq!((course.gaps[0].records, course.gaps[0].position_before.as_deref()), (Some(records), before));
    }
}

#[test]
fn replacing_the_cluster_records_a_gap_with_the_reason_cluster_replaced() {
    let new = || vec![Interruption::new(Failure, "new", "", None)];
    let mut course = Course::default();
    course.apply(token(0), GapEvent::Claimed { before: None, interruptions: new() });
    course.resume(500_100, Some(500_100), "", &["1"]);
    let before = FenceBefore { token: token(0), seq: 4, at: 600_000 + AHEAD, position: Some("4".to_owned()) };
    course.apply(Token::first(2, 1), GapEvent::Claimed { before: Some(before), interruptions: new() });
    assert_eq!(course.spans(), [("first_start", 500_000, Some(500_100)), ("cluster_replaced", 600_000, None)]);
    assert_eq!((course.gaps[0].kind, course.gaps[0].records), (Stopped, None));
}

#[test]
fn the_positions_before_and_after_a_gap_determine_whether_records_are_missing() {
    for (before, from, after, expected) in [
        ("7", "7", &["8"][..], (Replayed, None)),
        ("7", "7", &["8", "12", "15"], (Replayed, None)),
        ("7", "7", &["8", "8", "8"], (Unknown, None)),
        ("7", "7", &[], (Unknown, None)),
        ("7", "7", &["20", "21"], (Unknown, None)),
        ("7", "7", &["20", "21", "22"], (Missing, Some(12))),
        ("7", "7", &["20", "21", "25"], (Unknown, None)),
        ("1000", "1000", &["1250", "1700"], (Unknown, None)),
        ("2026-03-01T09:30:00Z", "2026-03-01T09:30:00Z", &["2026-03-01T09:30:27Z"], (Unknown, None)),
        ("a7", "a7", &["c1"], (Unknown, None)),
        ("100", "100", &["1", "2", "3"], (Unknown, None)),
        (r#"["a,b",7]"#, r#"["a,b",7]"#, &[r#"["a,b",9]"#, r#"["a,b",10]"#, r#"["a,b",11]"#], (Missing, Some(1))),
        (r#"["a",7]"#, r#"["a",7]"#, &[r#"["b",8]"#], (Unknown, None)),
        ("", "", &[], (Unknown, None)),
    ] {
        assert_eq!(evidence(from, after).judge(Some(before)), expected, "{before} {from} {after:?}");
    }
}

#[test]
fn missing_records_after_a_seek_are_detected_from_the_received_positions() {
    for (from, after, expected) in [
        (Some("50"), &["51"][..], (Replayed, None)),
        (Some("50"), &["1", "2", "3"], (Unknown, None)),
        (Some("50"), &["120", "121", "122"], (Missing, Some(19))),
        (Some("500"), &["501", "502", "503"], (Unknown, None)),
        (Some("500"), &["101"], (Replayed, None)),
        (Some("yesterday"), &["501", "502", "503"], (Unknown, None)),
        (None, &["1", "2", "3"], (Unknown, None)),
        (None, &["501", "502", "503"], (Unknown, None)),
    ] {
        let evidence = ResumeEvidence { resumed_from: from.map(str::to_owned), ..evidence("", after) };
        assert_eq!(evidence.judge(Some("100")), expected, "{from:?} {after:?}");
    }
}

#[test]
fn a_gap_counts_as_replayed_if_the_upstream_confirms_resuming_at_the_stored_position() {
    let overlap = ResumeEvidence { has_same_position: true, ..evidence("7", &["20", "21", "22"]) };
    let broker = ResumeEvidence { is_confirmed_by_broker: true, ..evidence("7", &[]) };
    for evidence in [overlap, broker] {
        assert_eq!(evidence.judge(Some("7")), (Replayed, None), "{evidence:?}");
        assert_eq!(evidence.judge(Some("3")), (Unknown, None), "{evidence:?}");
    }
}

#[test]
fn receiving_the_stored_position_again_does_not_prove_that_a_gap_is_lossless() {
    for (after, has_earlier_record, has_shared_position, expected) in [
        (&[""; 0][..], false, false, Unknown),
        (&["60"], false, false, Unknown),
        (&["60", "60", "60"], false, false, Unknown),
        (&["60", "120", "180"], false, true, Unknown),
        (&["8"], false, true, Unknown),
        (&["9", "10", "11"], false, true, Unknown),
        (&["60", "120", "180"], false, false, Replayed),
        (&["60", "60", "60"], true, true, Replayed),
        (&[], true, false, Replayed),
    ] {
        let evidence =
            ResumeEvidence { has_same_position: true, has_earlier_record, has_shared_position, ..evidence("7", after) };
        assert_eq!(evidence.judge(Some("7")), (expected, None), "{evidence:?}");
    }
}

#[test]
fn missing_records_are_counted_exactly_if_positions_are_declared_consecutive() {
    for (from, first, has_same_position, expected) in [
        ("7", "20", false, (Missing, Some(12))),
        ("7", "20", true, (Missing, Some(12))),
        ("7", "8", false, (Replayed, None)),
        ("7", "1", false, (Unknown, None)),
        ("19", "20", false, (Unknown, None)),
    ] {
        let evidence = ResumeEvidence { is_declared_consecutive: true, has_same_position, ..evidence(from, &[first]) };
        assert_eq!(evidence.judge(Some("7")), expected, "{evidence:?}");
    }
}

#[test]
fn a_jump_between_page_cursors_is_not_counted_as_missing_records() {
    let cursors = ResumeEvidence { has_cursors: true, ..evidence("100", &["110", "111", "112"]) };
    assert_eq!(cursors.judge(Some("100")), (Unknown, None));
}

#[test]
fn updating_the_gap_of_a_reconnect_does_not_change_the_next_gap() {
    let mut course = Course::default();
    course.claim((7, 900), Failure, "source_closed", Some(1_000));
    course.resume(2_000, Some(2_100), "7", &["8"]);
    let (from, to, position) = (Moment(2_100), Moment(90_000), Some("8".to_owned()));
    course.apply(token(1), GapEvent::Silent { seq: 9, from, to, has_recovered: true, position });
    course.resume(2_000, Some(2_100), "7", &["8", "9", "10"]);
    let outcomes = Vec::from_iter(course.gaps.iter().map(|gap| (gap.records, gap.position_after.as_deref())));
    assert_eq!(outcomes, [(Some(Replayed), Some("8")), (Some(Unknown), None)]);
}

fn lost(seq: u64, at: u64, count: Option<u64>) -> GapEvent {
    let (position_before, position_after) = (Some(format!("before {seq}")), Some(format!("after {seq}")));
    let loss = crate::broker::BrokerLoss { detail: format!("loss {seq}"), count, position_before, position_after };
    RecordLoss::from(loss).into_event(seq, Moment(at))
}

#[test]
fn a_data_loss_reported_by_the_source_adds_no_downtime() {
    let mut course = Course::default();
    course.claim((7, 900), Failure, "source_closed", Some(1_000));
    course.apply(token(1), lost(8, 3_000, Some(40)));
    course.resume(2_900, Some(3_000), "7", &["48"]);
    assert_eq!(course.spans(), [("source_closed", 1_000, Some(3_000)), ("gap", 3_000, Some(3_000))]);
    let records = Vec::from_iter(course.gaps.iter().map(|gap| (gap.records, gap.missing)));
    assert_eq!(records, [(Some(Unknown), None), (Some(Missing), Some(40))]);
    assert_eq!(Uptime::of(&course.gaps, AHEAD + 1_000, AHEAD + 9_000).failed_ms, 2_000);
}

#[test]
fn data_losses_within_one_minute_are_merged_into_one_gap() {
    let mut course = Course::default();
    for (attempt, seq, at) in [(0, 1, 1_000), (0, 2, 61_000), (0, 3, 61_001), (1, 4, 62_000)] {
        course.apply(token(attempt), lost(seq, at, Some(5)));
    }
    assert_eq!(Vec::from_iter(course.gaps.iter().map(|gap| gap.missing)), [Some(10), Some(5), Some(5)]);
    let Gap { position_before, position_after, last_error, .. } = &course.gaps[0];
    let texts = [position_before, position_after, last_error].map(|text| text.as_deref().unwrap());
    assert_eq!(texts, ["before 1", "after 2", "loss 2"]);
}

#[test]
fn a_gap_has_no_count_of_missing_records_if_the_size_of_the_loss_is_unknown() {
    let mut course = Course::default();
    course.apply(token(0), lost(1, 1_000, None));
    assert_eq!((course.gaps[0].records, course.gaps[0].missing), (Some(Unknown), None));
}

#[test]
fn consecutive_positions_after_a_backlog_do_not_prove_that_a_gap_is_lossless() {
    for (positions, expected) in [
        (["31", "32", "33"], (Some(GapRecords::Unknown), None)),
        (["41", "42", "43"], (Some(GapRecords::Missing), Some(10))),
    ] {
        let mut course = Course::default();
        course.claim((5, 1_000), GapKind::Failure, "sink_unreachable", None);
        for evidence in
            [ResumeEvidence::default(), ResumeEvidence { follows_backlog: true, ..evidence("30", &positions) }]
        {
            course.apply(token(1), GapEvent::Resumed { opened: Moment(9_000), committed: None, evidence });
        }
        assert_eq!((course.gaps[0].records, course.gaps[0].missing), expected);
    }
}

/// Ends the latest gap with a reader that was adopted under the latest claim. The stored position is 7.
fn take_over(course: &mut Course, is_covered: bool, first: &str) -> (Option<GapRecords>, Option<u64>) {
    let evidence = ResumeEvidence {
        takeover: Some(Box::new(TakeoverEvidence { token: token(course.attempt), is_covered })),
        is_declared_consecutive: true,
        ..evidence("7", &[first])
    };
    course.apply(token(course.attempt), GapEvent::Resumed { opened: Moment(9_000), committed: None, evidence });
    let gap = course.gaps.last().unwrap();
    (gap.records, gap.missing)
}

#[test]
fn records_that_the_standby_read_during_a_takeover_are_reported_as_delayed() {
    for (is_covered, first, expected) in [
        (true, "8", (Some(Delayed), None)),
        (false, "8", (Some(Unknown), None)),
        (true, "11", (Some(Missing), Some(3))),
    ] {
        let mut course = Course::default();
        course.claim((7, 900), Failure, "holder_gone", None);
        take_over(&mut course, false, first);
        assert_eq!(take_over(&mut course, is_covered, first), expected);
    }
}

#[test]
fn a_takeover_does_not_mark_an_earlier_outage_as_lossless() {
    let mut course = Course::default();
    course.claim((7, 900), Failure, "source_closed", Some(1_000));
    course.claim((7, 4_000), Planned, "balance", Some(5_000));
    assert_eq!(take_over(&mut course, true, "8"), (Some(Unknown), None));
}

#[test]
fn lost_commits_get_a_gap_of_their_own_that_a_later_rewind_keeps() {
    let mut course = Course::default();
    course.claim((7, 1_000), Failure, reasons::SINK_REWOUND, None);
    let outdated = course.gaps.clone();
    let lost = LostCommits { records: Some(12), until: Moment(5_000) };
    course.apply(token(1), GapEvent::Rewound { seq: 7, lost });
    course.apply(token(1), GapEvent::Rewritten { position: Some("30".to_owned()) });
    course.apply(token(2), GapEvent::Restored(outdated));
    course.resume(9_000, Some(9_000), "30", &["31"]);
    assert_eq!(course.spans(), [("sink_rewound", 1_000, Some(5_000)), ("sink_rewound", 5_000, Some(9_000))]);
    let verdicts = Vec::from_iter(course.gaps.iter().map(|gap| (gap.records, gap.missing)));
    assert_eq!(verdicts, [(Some(Missing), Some(12)), (Some(Replayed), None)]);

    let written = course.gaps.clone();
    course.gaps.truncate(1);
    course.gaps[0].ended_at = None;
    course.apply(token(2), GapEvent::Restored(written.clone()));
    assert_eq!(course.gaps, written);
}

#[test]
fn a_gap_starts_at_the_last_data_if_the_connection_has_failed_without_notice() {
    // The last commit can be later than the last data, because the flow commits its records before it reconnects.
    for since in [Some(Moment(31_000)), None] {
        let before = FenceBefore { token: token(0), seq: 7, at: 31_005 + AHEAD, position: None };
        let timeout =
            Interruption { last_data: Some(Moment(1_000)), ..Interruption::new(Failure, "source_closed", "", since) };
        let mut course = Course::default();
        course.apply(token(1), GapEvent::Claimed { before: Some(before), interruptions: vec![timeout] });
        assert_eq!((course.spans(), course.gaps[0].is_start_exact), (vec![("source_closed", 1_000, None)], false));
    }
}

/// Returns the verdict of the first gap, after a run that has resumed at `from` and has stored the positions `read`.
fn reread(mut course: Course, from: Option<&str>, read: &[u64]) -> Option<GapRecords> {
    let order = |a: &str, b: &str| Some(position_distance(b, a)?.cmp(&0));
    let mut ahead = GapsAhead::among(course.gaps.clone(), from, &order);
    let mut evidence = ResumeEvidence { read: Some(Box::default()), ..ResumeEvidence::default() };
    for position in read.iter().map(u64::to_string) {
        let positions = evidence.read.as_mut().unwrap();
        positions.note(&position);
        positions.note_record(&position);
        // The ledger accepts this event even from a former holder.
        course.apply(token(0), GapEvent::Fetched(ahead.pass(&position, &evidence, &order)));
    }
    assert_eq!(course.gaps[0].missing.is_some(), course.gaps[0].records == Some(Missing));
    course.gaps[0].records
}

/// Returns a ledger with one gap, between the position 7 and these positions.
fn resumed_at(positions: &[&str]) -> Course {
    let mut course = Course::default();
    course.claim((7, 900), Failure, "source_closed", Some(1_000));
    course.resume(2_000, Some(2_000), "7", positions);
    course
}

#[test]
fn a_rewind_settles_a_loss_only_if_each_missing_number_is_stored() {
    for (from, read, expected) in [
        (Some("7"), &[8, 9, 10][..], Replayed),
        (None, &[1, 7, 8, 8, 9, 10], Replayed),
        (Some("5"), &[6, 7, 8], Missing),
        (Some("5"), &[6, 7, 9, 10], Missing),
        (Some("5"), &[9, 10, 11], Missing),
        (Some("12"), &[7, 8, 9, 10, 13], Missing),
    ] {
        assert_eq!(reread(resumed_at(&["10", "11", "12"]), from, read), Some(expected), "{from:?} {read:?}");
    }
}

#[test]
fn a_rewind_settles_an_unknown_gap_only_if_the_upstream_goes_back_before_it() {
    for (read, expected) in [(&[3, 15, 30][..], Replayed), (&[3, 15], Unknown), (&[15, 30, 50], Unknown)] {
        assert_eq!(reread(resumed_at(&["30", "50", "90"]), Some("2"), read), Some(expected), "{read:?}");
    }
}

#[test]
fn a_rewind_does_not_settle_a_gap_from_before_the_feed_restarted_its_numbering() {
    let mut course = resumed_at(&["10", "11", "12"]);
    course.claim((12, 3_000), Failure, "source_closed", Some(4_000));
    course.resume(5_000, Some(5_000), "12", &["1", "2", "3"]);
    assert_eq!(reread(course, None, &Vec::from_iter(1..=20)), Some(Missing));
}

#[test]
fn a_gap_without_positions_is_complete_only_if_the_source_cannot_have_lost_records_in_it() {
    let polls = |seconds| SourceFacts::Polls(std::time::Duration::from_secs(seconds));
    for (source, kind, expected) in [
        (SourceFacts::Receives, Failure, Replayed),
        (SourceFacts::Receives, Stopped, Unknown),
        (polls(5), Planned, Delayed),
        (polls(4), Planned, Unknown),
        (SourceFacts::Resumes, Planned, Unknown),
        (SourceFacts::Broadcasts, Planned, Unknown),
    ] {
        let (mut course, evidence) = (Course::default(), ResumeEvidence { source, ..ResumeEvidence::default() });
        course.claim((7, 900), kind, "balance", Some(1_000));
        course.apply(token(1), GapEvent::Resumed { opened: Moment(6_000), committed: None, evidence });
        assert_eq!(course.gaps[0].records, Some(expected), "{source:?} {kind:?}");
    }
}

#[test]
fn a_flow_that_has_stored_nothing_has_lost_nothing_if_its_feed_resumes_at_the_first_record() {
    for (source, first, expected) in [
        (SourceFacts::Resumes, "1", Replayed),
        (SourceFacts::Resumes, "500", Unknown),
        (SourceFacts::Broadcasts, "1", Unknown),
    ] {
        let mut course = Course::default();
        let interruptions = vec![Interruption::new(Failure, "source_unreachable", "", None)];
        course.apply(token(0), GapEvent::Claimed { before: None, interruptions });
        let evidence = ResumeEvidence { source, positions: vec![first.to_owned()], ..ResumeEvidence::default() };
        course.apply(token(0), GapEvent::Resumed { opened: Moment(600_000), committed: None, evidence });
        assert_eq!(course.gaps[0].records, Some(expected), "{source:?} {first}");
    }
}

#[test]
fn the_next_gap_decides_the_gap_of_a_quiet_feed_only_if_that_feed_resumes() {
    for (resumes, seq, expected) in [(true, 7, None), (true, 8, Some(Unknown)), (false, 7, Some(Unknown))] {
        let mut course = resumed_at(&[]);
        let before = FenceBefore { token: token(1), seq, at: 1_000 + AHEAD, position: Some(seq.to_string()) };
        let moved = Interruption { resumes, ..Interruption::new(Planned, "balance", "", Some(Moment(60_000))) };
        course.apply(token(2), GapEvent::Claimed { before: Some(before), interruptions: vec![moved] });
        assert_eq!(course.gaps[0].records, expected);
    }
}

#[test]
fn an_acknowledgement_does_not_cover_a_later_loss_even_if_it_joins_the_same_gap() {
    let mut course = Course::default();
    course.apply(token(0), lost(1, 1_000, None));
    course.apply(token(0), lost(2, 100_000, Some(5)));
    let acknowledged = AcknowledgedLoss::of(&course.gaps);
    let remainder = |course: &Course| {
        let gaps = course.gaps.iter().filter_map(|gap| AcknowledgedLoss::remainder(acknowledged, gap.clone()));
        Vec::from_iter(gaps.map(|gap| gap.missing))
    };
    assert_eq!(remainder(&course), []);
    course.apply(token(0), lost(3, 101_000, Some(2)));
    course.apply(token(0), lost(4, 200_000, Some(9)));
    assert_eq!(remainder(&course), [Some(2), Some(9)]);
}

#[test]
fn numbers_that_are_skipped_again_after_a_rewind_are_counted_once() {
    let mut course = Course::default();
    course.claim((7, 900), Planned, reasons::SEEK, Some(1_000));
    let seek = course.gaps.remove(0);
    let skipped = |before: u64| Gap {
        reason: "numbers_skipped".to_owned(),
        position_before: Some(before.to_string()),
        position_after: Some((before + 11).to_string()),
        records: Some(Missing),
        missing: Some(10),
        backfill: None,
        ..seek.clone()
    };
    let count = |gaps: Vec<Gap>| without_recounts(gaps).iter().filter_map(|gap| gap.missing).sum::<u64>();
    assert_eq!(count(vec![skipped(7), seek.clone(), skipped(7), skipped(30)]), 20);
    assert_eq!(count(vec![seek.clone(), skipped(7), skipped(7)]), 20, "the feed has restarted its numbering");
}
