use serde_json::{Value, json};

use super::*;

fn document(table: &str, columns: &Value) -> Document {
    let document = json!({
        "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "ndjson": { "position": "/n" } },
        "sink": { "postgres": { "url": { "env": "PG" }, "table": table, "columns": columns } },
    });
    serde_json::from_value(document).unwrap()
}

fn usual() -> Document {
    document("t", &json!({ "n": "/n", "price": "/price", "remark": "/remark" }))
}

/// A run whose last record has just arrived. `counts` has its rows, rejected, filtered and repeated records.
fn run(epoch: u64, seconds: u64, counts: [u64; 4]) -> FlowOutput {
    let [rows, rejected, filtered, repeated] = counts;
    FlowOutput {
        token: Token::first(1, epoch),
        lasted: Duration::from_secs(seconds),
        counts: RecordCounts { rows, rejected, filtered, repeated },
        rows_per_second: 0.0,
        last_record_age: Some(Duration::ZERO),
        earlier_interval: None,
        columns: ColumnValues::default(),
        has_loss: Some(false),
        drift: Drift::NONE,
    }
}

fn with_columns(output: FlowOutput, unfilled: &[usize], sparse: &[usize]) -> FlowOutput {
    let [unfilled, sparse] = [unfilled, sparse].map(|indexes| ColumnSet::of(indexes.iter().copied()));
    FlowOutput { columns: ColumnValues { unfilled, sparse }, ..output }
}

/// Returns the harms, with a question mark after those that are not final.
fn harms(before: FlowOutput, new: &Document, after: FlowOutput, accepted: &[Harm]) -> String {
    let mut names = Vec::new();
    let baseline = Baseline::of(&before, &usual(), new, true, &mut names);
    let findings = baseline.compare(new, Some(&after), after.lasted, &names, &accepted.iter().cloned().collect());
    let word = |it: &Finding| format!("{:?}{}", it.harm, if it.is_final { "" } else { "?" }).replace('"', "");
    Vec::from_iter(findings.iter().map(word)).join(" ")
}

#[test]
fn a_changed_flow_is_compared_with_its_own_earlier_counts() {
    for (case, before, seconds, after, wanted) in [
        ("unchanged", [600, 0, 0, 0], 10, [8, 0, 0, 0], ""),
        ("silent", [600, 0, 0, 0], 10, [0, 0, 0, 0], "FewerRecords?"),
        ("only a greeting", [600, 0, 0, 0], 20, [1, 0, 0, 0], "FewerRecords"),
        ("a trickle", [6000, 0, 0, 0], 60, [20, 0, 0, 0], "FewerRecords"),
        ("only repeats", [600, 0, 0, 0], 20, [0, 0, 0, 20], "FewerRecords"),
        ("a list that is polled", [600, 0, 0, 6000], 20, [0, 0, 0, 200], ""),
        ("a slow feed before its next record", [10, 0, 0, 0], 400, [0, 0, 0, 0], "FewerRecords?"),
        ("a slow feed with one record", [10, 0, 0, 0], 70, [1, 0, 0, 0], ""),
        ("a slow feed that is overdue", [10, 0, 0, 0], 480, [0, 0, 0, 0], "FewerRecords"),
        ("all filtered", [600, 0, 0, 0], 20, [0, 0, 20, 0], "Filtered"),
        ("most filtered", [600, 0, 0, 0], 60, [10, 0, 50, 0], "Filtered"),
        ("mostly heartbeats, as before", [600, 0, 6000, 0], 20, [20, 0, 200, 0], ""),
        ("all rejected", [600, 0, 0, 0], 10, [0, 10, 0, 0], "Rejections"),
        ("a tenth rejected", [6000, 0, 0, 0], 10, [90, 10, 0, 0], "Rejections"),
        ("a greeting that was rejected before", [600, 3, 0, 0], 10, [8, 3, 0, 0], ""),
        ("the first rejections", [600, 0, 0, 0], 10, [7, 1, 0, 0], "Rejections?"),
        ("a quarter rejected", [600, 0, 0, 0], 20, [15, 5, 0, 0], "Rejections"),
        ("a single rejection", [600, 0, 0, 0], 40, [38, 1, 0, 0], ""),
        ("a tenth rejected, as before", [5400, 600, 0, 0], 10, [85, 15, 0, 0], ""),
    ] {
        assert_eq!(harms(run(1, 600, before), &usual(), run(2, seconds, after), &[]), wanted, "{case}");
    }
}

#[test]
fn a_feed_that_was_quiet_need_not_send_records() {
    let silent = |seconds, output| FlowOutput { last_record_age: Some(Duration::from_secs(seconds)), ..output };
    let never = FlowOutput { last_record_age: None, ..run(1, 600, [0; 4]) };
    let (stopped, hourly) = (silent(30, run(1, 600, [600, 0, 0, 0])), run(1, 36_000, [10, 0, 0, 0]));
    for before in [never, stopped, hourly, silent(60, run(1, 60, [1, 0, 0, 0]))] {
        assert_eq!(harms(before, &usual(), run(2, 9999, [0, 0, 500, 0]), &[]), "", "{before:?}");
    }
    assert_eq!(silent(90, run(1, 3600, [60, 0, 0, 0])).interval(&usual()), Some(Duration::from_secs(85)));
}

#[test]
fn a_slow_feed_is_not_quiet_after_its_first_record_since_a_restart() {
    assert_eq!(run(1, 60, [1, 0, 0, 0]).interval(&usual()), Some(Duration::from_secs(60)));
}

#[test]
fn a_flow_that_has_moved_after_the_change_gets_more_time() {
    let baseline = Baseline::of(&run(1, 600, [600, 0, 0, 0]), &usual(), &usual(), true, &mut Vec::new());
    let is_final = |waited| {
        let (moved, waited) = (run(3, 6, [1, 0, 0, 0]), Duration::from_secs(waited));
        baseline.compare(&usual(), Some(&moved), waited, &[], &BTreeSet::new())[0].is_final
    };
    assert_eq!([79, 80].map(is_final), [false, true]);
}

#[test]
fn a_filled_column_must_stay_filled_even_if_its_index_changes() {
    let (before, new) = (
        run(1, 600, [600, 0, 0, 0]),
        document("t", &json!({ "a": "/a", "n": "/n", "price": "/prise", "remark": "/remark" })),
    );
    let after = |seconds, rows| with_columns(run(2, seconds, [rows, 0, 0, 0]), &[2], &[2]);
    assert_eq!(harms(before, &new, after(10, 10), &[]), "EmptyColumn(price)?");
    assert_eq!(harms(before, &new, after(20, 20), &[]), "EmptyColumn(price)");
    assert_eq!(harms(before, &new, after(10, 200), &[]), "EmptyColumn(price)");
    assert_eq!(harms(run(1, 600, [10, 0, 0, 0]), &new, after(70, 1), &[]), "EmptyColumn(price)?");
    assert_eq!(harms(before, &new, after(20, 20), &[Harm::EmptyColumn("price".to_owned())]), "");
}

#[test]
fn an_optional_column_must_get_a_value_only_if_it_is_redefined() {
    let (before, after) = (run(1, 600, [600, 0, 0, 0]), with_columns(run(2, 20, [20, 0, 0, 0]), &[2], &[2]));
    let redefined = document("t", &json!({ "n": "/n", "price": "/price", "remark": "/note" }));
    assert_eq!(harms(with_columns(before, &[], &[2]), &usual(), after, &[]), "");
    assert_eq!(harms(with_columns(before, &[], &[2]), &redefined, after, &[]), "EmptyColumn(remark)");
    assert_eq!(harms(with_columns(before, &[2], &[2]), &redefined, after, &[]), "");
}

#[test]
fn another_table_another_position_and_a_removed_column_need_an_approval() {
    let (before, after) = (run(1, 600, [600, 0, 0, 0]), run(2, 10, [10, 0, 0, 0]));
    let columns = json!({ "n": "/n", "price": "/price", "remark": "/remark" });
    let mut repositioned = usual();
    repositioned.codec = serde_json::from_value(json!({ "ndjson": { "position": "/price" } })).unwrap();
    for (new, wanted) in [
        (document("u", &columns), "OtherTable"),
        (document("staging.t", &columns), "OtherTable"),
        (document("public.t", &columns), ""),
        (repositioned, "OtherPosition"),
        (document("t", &json!({ "n": "/n", "prise": "/price", "remark": "/remark" })), "EmptyColumn(price)"),
    ] {
        assert_eq!(harms(before, &new, after, &[]), wanted);
        let mut names = Vec::new();
        let baseline = Baseline::of(&before, &usual(), &new, false, &mut names);
        assert_eq!(baseline.compare(&new, Some(&after), after.lasted, &names, &BTreeSet::new()), []);
    }
}

#[test]
fn the_counters_of_the_run_before_the_change_do_not_count() {
    let before = run(1, 600, [600, 0, 0, 0]);
    assert_eq!(harms(before, &usual(), run(1, 59, [600, 0, 0, 0]), &[]), "Down?");
}

#[test]
fn a_loss_is_a_harm_only_for_a_flow_that_resumed_without_losses() {
    let mut resuming = usual();
    resuming.source = serde_json::from_value(json!({ "tcp": { "address": "h:1", "hello": "{position}" } })).unwrap();
    let lossy = |output| FlowOutput { has_loss: Some(true), ..output };
    let (before, after) = (run(1, 600, [600, 0, 0, 0]), lossy(run(2, 10, [10, 0, 0, 0])));
    for (old, before, expected) in
        [(&resuming, before, true), (&resuming, lossy(before), false), (&usual(), before, false)]
    {
        let baseline = Baseline::of(&before, old, &usual(), false, &mut Vec::new());
        let findings = baseline.compare(&usual(), Some(&after), after.lasted, &[], &BTreeSet::new());
        assert_eq!(findings, Vec::from_iter(expected.then_some(Finding { harm: Harm::LostRecords, is_final: true })));
    }
}

#[test]
fn an_approved_filter_may_also_reduce_the_number_of_records() {
    let (before, after) = (run(1, 600, [600, 0, 0, 0]), run(2, 20, [0, 0, 20, 0]));
    assert_eq!(harms(before, &usual(), after, &[Harm::Filtered]), "");
}

#[test]
fn a_lower_position_or_a_distant_time_is_a_harm_only_if_the_flow_had_none_before() {
    let (before, after) = (run(1, 600, [600, 0, 0, 0]), run(2, 10, [10, 0, 0, 0]));
    let back = Drift { has_gone_back: true, ..Drift::NONE };
    let sometimes = Drift { sometimes_distant: ColumnSet::of([1]), ..Drift::NONE };
    let always = Drift { always_distant: ColumnSet::of([1]), ..sometimes };
    for (earlier, later, expected) in [
        (Drift::NONE, back, "PositionWentBack"),
        (back, back, ""),
        (Drift::NONE, always, "TimeJump"),
        (Drift::NONE, sometimes, ""),
        (sometimes, always, ""),
        (always, Drift::NONE, ""),
    ] {
        let (before, after) = (FlowOutput { drift: earlier, ..before }, FlowOutput { drift: later, ..after });
        assert_eq!(harms(before, &usual(), after, &[]), expected, "{earlier:?} and then {later:?}");
    }
}

#[test]
fn a_slow_feed_that_has_just_restarted_is_judged_by_its_earlier_rate() {
    let silent = |epoch, seconds| FlowOutput { last_record_age: None, ..run(epoch, seconds, [0; 4]) };
    let slow = |output| FlowOutput { earlier_interval: Some(Duration::from_secs(60)), ..output };
    assert_eq!(harms(silent(1, 30), &usual(), silent(2, 480), &[]), "");
    assert_eq!(harms(slow(silent(1, 30)), &usual(), silent(2, 480), &[]), "FewerRecords");
    assert_eq!(harms(slow(silent(1, 600)), &usual(), silent(2, 480), &[]), "", "the feed has gone quiet");
}
