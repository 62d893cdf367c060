//! Runs `tenure verify` against real sinks that were filled by Tenure's own writers. A healthy sink must pass, and each
//! kind of damage must be detected and named.

use std::time::Instant;

use serde_json::Value;

use crate::{
    support::cluster::TIMEOUT,
    verify_bed::{self, Bed, check, check_text, each, held},
};

/// Returns every violation in a report, as (flow, code) pairs.
fn violations(report: &Value) -> Vec<(String, String)> {
    let sinks = report["sinks"].as_array().or_else(|| report.as_array()).expect("sinks");
    let all = sinks.iter().flat_map(|sink| sink["findings"].as_array().expect("findings"));
    let text = |value: &Value| value.as_str().unwrap_or("-").to_owned();
    all.filter(|f| f["weight"] == "violation").map(|f| (text(&f["flow"]), text(&f["code"]))).collect()
}

fn pairs(expected: &[(&str, &str)]) -> Vec<(String, String)> {
    expected.iter().map(|(flow, code)| ((*flow).to_owned(), (*code).to_owned())).collect()
}

const ROWS: [&str; 4] = ["--sequence", "n", "--per", "feed"];

/// A kind of damage: its description, the SQL that causes it, and the expected (flow, code) violations.
type Damage = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

/// Fills a healthy sink. Flow `a` has changed holders, `b` has one rejected record, and `c` has only a fence row.
async fn healthy(bed: &dyn Bed) {
    let a = held(bed, "a", 1).await;
    a.write(1, 1..=40).await;
    a.write(2, 41..=50).await;
    let a = held(bed, "a", 2).await;
    a.write(3, 51..=60).await;
    let b = held(bed, "b", 1).await;
    b.write_with_one_refused(1, 1..=5, 3).await;
    held(bed, "c", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_healthy_sink_passes_every_check() {
    for bed in each() {
        let bed = &*bed;
        let documents = bed.documents(&["a", "b", "c"]);
        let files = ["-f", documents.path().to_str().unwrap()];
        healthy(bed).await;
        for (args, how) in [(&files[..], "documents"), (&bed.address(), "an address")] {
            let table: &[&str] = if how == "documents" { &[] } else { &["--table", "t"] };
            let (code, report) = check(&[args, table, &ROWS].concat());
            assert_eq!((code, violations(&report)), (0, vec![]), "{how}: {report:#}");
            assert_eq!(report["sinks"][0]["flows"].as_array().unwrap().len(), 3, "{how}: {report:#}");
        }
        let (code, report) = check(&files);
        assert_eq!((code, violations(&report)), (0, vec![]), "{report:#}");
        let (code, _) = check(&bed.address());
        assert_eq!(code, 0, "fence rows alone");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_damage_to_a_sink_is_reported_as_the_matching_violation() {
    let damage: [Damage; 12] = [
        ("a hole", "DELETE FROM t WHERE feed = 'a' AND n BETWEEN 7 AND 9", &[("a", "hole")]),
        ("a duplicate", "INSERT INTO t SELECT * FROM t WHERE feed = 'b' AND n = 2", &[("b", "duplicate")]),
        ("a stale row past the fence", "INSERT INTO t (feed, n) VALUES ('a', 61)", &[("a", "past_the_fence")]),
        ("a lost tail", "DELETE FROM t WHERE feed = 'a' AND n > 55", &[("a", "short_of_the_fence")]),
        ("a flow's lost rows", "DELETE FROM t WHERE feed = 'a'", &[("a", "short_of_the_fence")]),
        ("an empty table", "DELETE FROM t", &[("a", "short_of_the_fence"), ("b", "short_of_the_fence")]),
        ("a lost table", "DROP TABLE t", &[("a", "short_of_the_fence"), ("b", "short_of_the_fence")]),
        ("a row without a number", "INSERT INTO t (feed, n) VALUES ('a', NULL)", &[("a", "unnumbered")]),
        ("a missing fence row", "DELETE FROM tenure_flow_fence WHERE flow = 'a'", &[("a", "no_fence_row")]),
        (
            "a mangled holder",
            "UPDATE tenure_flow_fence SET holder = 'me' WHERE flow = 'c'",
            &[("c", "malformed_fence")],
        ),
        ("no token", "UPDATE tenure_flow_fence SET epoch = 0 WHERE flow = 'c'", &[("c", "malformed_fence")]),
        (
            "two at once",
            "DELETE FROM t WHERE feed = 'b' AND n = 2; INSERT INTO t (feed, n) VALUES ('b', 7)",
            &[("b", "hole"), ("b", "past_the_fence")],
        ),
    ];
    for kind in 0..2 {
        for (name, sql, expected) in damage {
            let bed = each().nth(kind).unwrap();
            let bed = &*bed;
            let documents = bed.documents(&["a", "b", "c"]);
            healthy(bed).await;
            bed.run(sql);
            let args = [&["-f", documents.path().to_str().unwrap()][..], &ROWS].concat();
            let (code, report) = check(&args);
            let mut found = violations(&report);
            found.dedup();
            assert_eq!((code, found), (1, pairs(expected)), "{name}: {report:#}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_table_that_a_flow_has_not_written_to_yet_is_not_a_violation() {
    for bed in each() {
        held(&*bed, "a", 1).await.write(1, 1..=5).await;
        let mut sink = bed.sink();
        sink.as_object_mut().unwrap().values_mut().for_each(|sink| sink["table"] = "t2".into());
        let documents = verify_bed::documents_of(&[("a", sink)]);
        let (code, report) = check(&["-f", documents.path().to_str().unwrap()]);
        assert_eq!((code, violations(&report)), (0, vec![]), "{report:#}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_text_output_has_a_table_of_flows_and_one_line_per_finding() {
    for bed in each() {
        let bed = &*bed;
        let documents = bed.documents(&["a", "b", "c"]);
        healthy(bed).await;
        let args = [&["-f", documents.path().to_str().unwrap()][..], &ROWS].concat();
        let (code, output) = check_text(&args);
        assert!(code == 0 && output.contains("3 fence rows, 64 rows: no violations, 1 note"), "{output}");
        bed.run("DELETE FROM t WHERE feed = 'a' AND n BETWEEN 7 AND 9");
        let (code, output) = check_text(&args);
        let line = "violation: a: t.n: missing: 7..9 (3 numbers); check with the feed's provider";
        assert!(code == 1 && output.lines().any(|printed| printed.starts_with(line)), "{output}");
        let row: Vec<&str> = output.lines().find(|l| l.starts_with("a ")).unwrap().split_whitespace().collect();
        assert_eq!(row[..4], ["a", "7.2.0", "3", "60"], "the flow with the violation is listed first: {output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_reports_rows_past_the_fence_position_by_default() {
    for bed in each() {
        let bed = &*bed;
        let documents = bed.documents(&["a"]);
        let a = held(bed, "a", 1).await;
        a.write(1, 1..=5).await;
        bed.run("DELETE FROM t WHERE n = 2");
        let args = ["-f", documents.path().to_str().unwrap()];
        assert_eq!(check(&args).0, 0, "gaps are allowed without --sequence");
        bed.run("INSERT INTO t (feed, n) VALUES ('a', 9)");
        let (code, report) = check(&args);
        assert_eq!((code, violations(&report)), (1, pairs(&[("a", "past_the_fence")])), "{report:#}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_uses_the_gap_ledger_to_recognise_duplicates_caused_by_a_seek() {
    for bed in each() {
        let bed = &*bed;
        let documents = bed.documents(&["a"]);
        let a = held(bed, "a", 1).await;
        a.write(1, 1..=10).await;
        a.write(2, 6..=20).await;
        // This table cannot be read as a ledger yet.
        bed.run(
            "UPDATE tenure_flow_fence SET origin = 1800000000000; DROP TABLE IF EXISTS tenure_gaps;
             CREATE TABLE tenure_gaps (flow text, lineage int, epoch int, attempt int, seq int, part int, reason text,
                 position_before text, position_after text)",
        );
        let strict = ["-f", documents.path().to_str().unwrap(), "--strict"];
        assert_eq!(check(&strict).0, 6);
        bed.run(
            "ALTER TABLE tenure_gaps ADD COLUMN records text; INSERT INTO tenure_gaps VALUES
             ('a', 7, 1, 1, 1, 0, 'seek', '10', '6', 'replayed'), ('a', 7, 1, 0, 0, 0, 'first_start', NULL, '1', NULL)",
        );
        assert_eq!(check(&strict).0, 0);
        bed.run("INSERT INTO t (feed, n) VALUES ('a', 7), ('a', 11), ('a', 12)");
        for rows in [&ROWS[..], &ROWS[2..]] {
            let (code, report) = check(&[&strict[..], rows].concat());
            assert_eq!((code, violations(&report)), (1, pairs(&[("a", "duplicate")])), "{report:#}");
            assert_eq!(report["sinks"][0]["findings"][0]["ranges"], serde_json::json!([[7, 7], [11, 12]]));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sequence_column_of_type_text_is_checked_numerically() {
    for bed in each() {
        let bed = &*bed;
        bed.run("CREATE TABLE t (feed text, n text)");
        let documents = bed.documents(&["a"]);
        let a = held(bed, "a", 1).await;
        a.write(1, 8..=11).await;
        let args = [&["-f", documents.path().to_str().unwrap()][..], &ROWS].concat();
        let (code, report) = check(&args);
        assert_eq!((code, violations(&report)), (0, vec![]), "{report:#}");
        let line = &report["sinks"][0]["flows"][0];
        assert_eq!(
            (line["first"].as_i64(), line["last"].as_i64()),
            (Some(8), Some(11)),
            "ordered numerically, not as text"
        );
        bed.run("DELETE FROM t WHERE n = '9'; INSERT INTO t VALUES ('a', 'nine')");
        let (_, report) = check(&args);
        assert_eq!(violations(&report), pairs(&[("a", "unnumbered"), ("a", "hole")]), "{report:#}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_that_times_out_suggests_the_timeout_flag() {
    for bed in each() {
        let bed = &*bed;
        held(bed, "a", 1).await;
        bed.run(
            "DROP TABLE t; CREATE VIEW t AS WITH RECURSIVE c (n) AS (SELECT 1 UNION ALL SELECT (n + 1) % 1000 FROM c)
             SELECT 'a' AS feed, n FROM c",
        );
        let (code, output) = check_text(&[&bed.address()[..], &["--table", "t", "--timeout", "300ms"]].concat());
        assert!(code == 1 && output.contains("--timeout"), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_sink_does_not_prevent_the_check_of_other_sinks() {
    let (here, away) = (verify_bed::File::new(), verify_bed::unreachable_url_file());
    held(&here, "a", 1).await.write(1, 1..=2).await;
    here.run("DELETE FROM t WHERE n = 2");
    let columns = serde_json::json!({ "n": "/n" });
    let sink = serde_json::json!({ "postgres": { "url": { "file": away.path() }, "table": "t", "columns": columns } });
    let documents = verify_bed::documents_of(&[("a", here.sink()), ("b", sink)]);
    let (code, report) = check(&["-f", documents.path().to_str().unwrap()]);
    assert_eq!((code, violations(&report)), (1, pairs(&[("a", "short_of_the_fence")])));
    here.run("INSERT INTO t (feed, n) VALUES ('a', 2)");
    let (code, report) = check(&["-f", documents.path().to_str().unwrap()]);
    assert_eq!((code, violations(&report)), (5, vec![]), "not all of it was checked");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_reports_invalid_changes_to_a_fence_row() {
    let sound = |sql: &str| format!("UPDATE tenure_flow_fence SET {sql} WHERE flow = 'a'");
    let damage: [(&str, String, &[&str]); 7] = [
        ("a token that went down", sound("epoch = 1"), &["token_fell"]),
        ("a number that jumped", sound("seq = seq + 2, nonce = 5"), &["seq_jumped"]),
        ("a number that fell", sound("seq = seq - 1"), &["seq_fell"]),
        ("another holder", sound("holder = 'ffffffffffffffffffffffffffffffff'"), &["two_holders"]),
        ("a stale batch", sound("epoch = 1, seq = seq + 1, nonce = 5"), &["token_fell", "batch_without_claim"]),
        ("a moved position", sound("position = '7'"), &["position_moved"]),
        ("a removed row", "DELETE FROM tenure_flow_fence WHERE flow = 'a'".to_owned(), &["fence_lost"]),
    ];
    for kind in 0..2 {
        let bed = each().nth(kind).unwrap();
        let bed = &*bed;
        let documents = bed.documents(&["a"]);
        let files = ["-f", documents.path().to_str().unwrap()];
        let with = |args: &[&str]| check(&[&files[..], args].concat());
        let before = held(bed, "a", 1).await;
        before.write(1, 1..=5).await;
        assert_eq!(with(&["--audit"]).0, 3, "there is no trail yet");
        let began = || assert_eq!(with(&["--install-audit", "--apply"]).0, 0);
        began();
        before.write(2, 6..=9).await;
        let a = held(bed, "a", 2).await;
        a.write(3, 10..=12).await;
        let (code, report) = with(&["--audit"]);
        assert_eq!((code, violations(&report)), (0, vec![]), "{report:#}");
        let count = |name: &str| report[0][name].as_u64().unwrap();
        assert_eq!([count("changes"), count("claims"), count("batches"), count("flows")], [3, 1, 2, 1]);
        for (name, sql, expected) in &damage {
            began();
            let undo = bed.fence_of("a");
            bed.run(sql);
            let (code, report) = with(&["--audit"]);
            let expected: Vec<(&str, &str)> = expected.iter().map(|code| ("a", *code)).collect();
            assert_eq!((code, violations(&report)), (1, pairs(&expected)), "{name}: {report:#}");
            bed.run(&undo);
        }
        began();
        bed.run(bed.audit_off());
        a.write(4, 13..=13).await;
        let (code, report) = with(&["--audit"]);
        assert_eq!((code, violations(&report)), (1, pairs(&[("a", "trail_broken")])), "{report:#}");
        assert_eq!(with(&["--remove-audit", "--apply"]).0, 0);
        assert_eq!(with(&["--audit"]).0, 3, "it is gone");
        a.write(5, 14..=14).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_finds_rows_that_bypassed_the_fence_in_postgresql() {
    let bed = verify_bed::Db::new();
    let documents = bed.documents(&["a"]);
    let a = held(&bed, "a", 1).await;
    a.write(1, 1..=5).await;
    bed.run("INSERT INTO t (feed, n) VALUES ('a', 1)");
    let with = |args: &[&str]| check(&[&["-f", documents.path().to_str().unwrap()], args].concat());
    assert_eq!(with(&["--install-audit", "--apply"]).0, 0);
    a.write(2, 6..=9).await;
    let (code, report) = with(&["--audit"]);
    assert_eq!((code, violations(&report)), (0, vec![]), "rows from before the audit are not reported: {report:#}");
    bed.run("INSERT INTO t (feed, n) VALUES ('a', 3)");
    let (code, report) = with(&["--audit"]);
    assert_eq!((code, violations(&report)), (1, pairs(&[("-", "stray_row")])), "{report:#}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_that_packs_its_commits_passes_the_checks_and_the_audit() {
    let bed = verify_bed::Db::new();
    let (documents, a) = (bed.documents(&["a"]), bed.fill_packed().await);
    let with = |args: &[&str]| {
        let (code, report) = check(&[&["-f", documents.path().to_str().unwrap()], args].concat());
        assert_eq!(code, 0, "{args:?}: {report:#}");
    };
    with(&ROWS);
    with(&["--install-audit", "--apply"]);
    a.write(4, 31..=40).await;
    a.write(5, 41..=50).await;
    with(&["--audit"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_mode_reports_a_fencing_token_that_decreases_between_polls() {
    for bed in each() {
        let bed = &*bed;
        let a = held(bed, "a", 2).await;
        a.write(1, 1..=5).await;
        let mut watch = verify_bed::Watch::start(&bed.address());
        assert_eq!(watch.next()["flows"], 1);
        a.write(2, 6..=7).await;
        let start = Instant::now();
        let mut batches = 0;
        while batches == 0 {
            let poll = watch.next();
            assert_eq!(poll["findings"].as_array().unwrap().len(), 0, "{poll:#}");
            batches += poll["batches"].as_i64().unwrap();
            assert!(start.elapsed() < TIMEOUT, "the batch is not seen");
        }
        bed.run("UPDATE tenure_flow_fence SET epoch = 1");
        let found = watch.until(|poll| poll["findings"][0].is_object())["findings"][0].clone();
        assert_eq!((found["flow"].as_str(), found["code"].as_str()), (Some("a"), Some("token_fell")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_mode_exits_with_code_1_for_a_violation_even_if_another_sink_is_unreachable() {
    let (here, away) = (verify_bed::File::new(), verify_bed::File::new());
    held(&here, "a", 2).await.write(1, 1..=5).await;
    away.run("CREATE TABLE tenure_flow_fence (flow text)");
    let documents = verify_bed::documents_of(&[("a", here.sink()), ("b", away.sink())]);
    let files = ["-f", documents.path().to_str().unwrap()];
    let mut watch = verify_bed::Watch::start(&files);
    assert_eq!(watch.next()["unreachable"].as_array().unwrap().len(), 1);
    here.run("UPDATE tenure_flow_fence SET epoch = 1");
    watch.until(|poll| poll["findings"][0].is_object());
    assert_eq!(watch.end(), 1);
    let mut watch = verify_bed::Watch::start(&files);
    watch.next();
    assert_eq!(watch.end(), 5, "not all of it was watched");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_mode_exits_with_code_5_if_a_sink_stays_unreachable() {
    for bed in each() {
        held(&*bed, "a", 1).await.write(1, 1..=5).await;
        for (comes_back, code) in [(true, 0), (false, 5)] {
            let mut watch = verify_bed::Watch::start(&bed.address());
            watch.next();
            bed.run("ALTER TABLE tenure_flow_fence RENAME COLUMN lineage TO away");
            let silent = |poll: &Value| poll["unreachable"][0].is_string();
            watch.until(silent);
            if comes_back {
                bed.run("ALTER TABLE tenure_flow_fence RENAME COLUMN away TO lineage");
                watch.until(|poll| !silent(poll));
            }
            assert_eq!(watch.end(), code);
        }
    }
}

#[test]
fn watch_mode_reports_only_once_that_a_sink_cannot_be_checked() {
    for bed in each() {
        let bed = &*bed;
        bed.run("CREATE TABLE t (n bigint)");
        let watch = |args: &[&str]| check_text(&[&bed.address()[..], &["--watch", "10ms"], args].concat());
        let (code, output) = watch(&["--table", "t"]);
        assert!(code == 0 && output.contains("no flow has ever claimed this sink"), "{output}");
        assert!(output.contains("(1 unchecked item)"), "the note is printed once, not on every poll: {output}");
        assert_eq!(watch(&["--table", "nosuch"]).0, 3);
        assert_eq!(watch(&["--table", "t", "--sequence", "n"]).0, 2, "--watch does not read rows");
        assert_eq!(watch(&["--table", "t", "--per", "n"]).0, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verifying_through_a_connection_pooler_does_not_change_the_settings_of_other_clients() {
    let bed = verify_bed::Db::new();
    held(&bed, "a", 1).await.write(1, 1..=5).await;
    let (_pooler, pooled) = bed.pooled();
    let documents = pooled.documents(&["a"]);
    let (code, report) = check(&["-f", documents.path().to_str().unwrap(), "--sequence", "n"]);
    assert_eq!((code, violations(&report)), (0, vec![]));
    let settings = "SHOW default_transaction_read_only; SHOW statement_timeout; SHOW lock_timeout";
    assert_eq!(pooled.query(settings), "off\n0\n0");
    pooled.query("INSERT INTO t VALUES ('b', 1)");
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_fails_instead_of_hanging_when_the_fence_table_is_locked() {
    let bed = verify_bed::Db::new();
    let documents = bed.documents(&["a"]);
    let a = held(&bed, "a", 1).await;
    a.write(1, 1..=5).await;
    let other_session = bed.session().await;
    other_session.batch_execute("BEGIN; SELECT FROM tenure_flow_fence FOR UPDATE").await.unwrap();
    let (code, report) = check(&["-f", documents.path().to_str().unwrap()]);
    assert_eq!((code, violations(&report)), (0, vec![]), "a locked fence row is read all the same");
    other_session
        .batch_execute("ROLLBACK; BEGIN; LOCK TABLE tenure_flow_fence IN ACCESS EXCLUSIVE MODE")
        .await
        .unwrap();
    let (code, _) = check(&["-f", documents.path().to_str().unwrap()]);
    assert_eq!(code, 1, "the check gives up on a locked table");
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_has_different_exit_codes_for_a_missing_table_and_an_unreachable_database() {
    for bed in each() {
        let bed = &*bed;
        held(bed, "a", 1).await.write(1, 1..=2).await;
        let absent = ["--table", "t", "--sequence", "m"];
        assert_eq!(check(&[&bed.address()[..], &absent].concat()).0, 3);
        let mistyped = ["--table", "trads", "--sequence", "n"];
        assert_eq!(check(&[&bed.address()[..], &mistyped].concat()).0, 3, "no such table");
        assert_eq!(check(&[&bed.address()[..], &["--sequence", "n"]].concat()).0, 2, "--sequence requires --table");
    }
    assert_eq!(check(&["--sqlite", "/no/such/feeds.db"]).0, 3);
    assert_eq!(check(&["--url-env", "TENURE_TEST_NOT_SET"]).0, 3);
    assert_eq!(check(&["--url-file", verify_bed::unreachable_url_file().path().to_str().unwrap()]).0, 5);
    assert_eq!(check(&[]).0, 2);
    assert_eq!(check(&["--sqlite", "x", "--url-env", "Y"]).0, 2);
}
