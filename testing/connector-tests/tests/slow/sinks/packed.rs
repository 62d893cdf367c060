//! Tests the PostgreSQL sink with `commits: packed`.

use std::{
    ops::RangeInclusive,
    sync::atomic::{AtomicU64, Ordering},
};

use futures_util::future::join_all;
use tenure_codec::record::{Batch, Position, RecordHash};
use tenure_connector::sink::{ClaimError, Written};
use tenure_document::flow::reason::Code;
use tenure_flow_rules::grant::Grant;
use tenure_testbed::{pooler::PgBouncer, size::size};

use super::{
    commit_faults::{CommitFaults, Cut},
    database::{Db, server, with_role},
};
use crate::support::{
    eventually,
    sinks::{Claim, Database, at, claimed, committed, fenced, first_claim, first_claims, grant, rows, sinks, write},
};

crate::tables_contract!(super::Db::new().packed(), server);
crate::sharing_contract!(super::Db::new().packed());
crate::fence_contract!(super::Db::new().packed();
    rows_and_position_land_together_and_the_next_claim_reads_them
    a_stale_token_and_a_stale_sequence_write_nothing
    a_fence_never_goes_back
    a_fence_is_raised_without_the_users_table
    a_fence_keeps_what_the_next_claim_goes_on_from
    a_table_that_does_not_fit_keeps_no_flow_from_being_fenced_off
    a_position_counts_for_the_rows_that_it_is_about_and_for_no_others
    a_flow_resumes_under_another_spelling_and_in_each_earlier_table
    a_position_field_resumes_where_it_ended_unless_the_flow_is_reset
    flows_that_return_to_a_dropped_table_all_start_again
);

/// Query for the flows that have a slot.
const SLOTS: &str = "SELECT flow FROM tenure_packed_slots WHERE revoked_after IS NULL";

/// Writes one batch for each number. The number is also its row and its position.
async fn write_each((sink, grant): &Claim, seqs: RangeInclusive<u64>) {
    for seq in seqs {
        let batch = at(&seq.to_string(), rows([seq.cast_signed()]));
        assert_eq!(write(sink, grant, seq, batch).await, committed(1, 0), "batch {seq} of {}", grant.flow);
    }
}

fn prevent_folds(db: &Db) {
    db.sql(
        "CREATE OR REPLACE FUNCTION tenure_packed_fold_v1(w bigint, b bigint) RETURNS void LANGUAGE plpgsql
         AS $$ BEGIN RAISE EXCEPTION 'no fold in this test'; END $$",
    );
}

fn notice((sink, _): &Claim) -> String {
    let notice = sink.warnings().remove(0);
    assert_eq!(notice.code, Code::PackingUnused);
    notice.detail
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_leaves_the_fence_alone_and_a_fold_updates_it_later() {
    let (db, sinks) = (Db::new().packed(), sinks("a/1"));
    let flow = first_claim(db.handle(&sinks, "f")).await;
    write_each(&flow, 1..=1).await;
    let other_client = db.fence_locked("f").await;
    write_each(&flow, 2..=5).await;
    let both = "SELECT f.seq, f.position, p.seq, p.position, p.at > f.at
        FROM tenure_flow_fence f JOIN tenure_flow_progress p USING (flow) WHERE flow = 'f'";
    assert_eq!(db.sql(both), "1|1|5|5|t");
    other_client.batch_execute("ROLLBACK").await.unwrap();

    write_each(&flow, 6..=6).await;
    let period = tenure_flow_rules::packing::FOLD_INTERVAL;
    let fold = async {
        while db.sql(both) != "6|6|6|6|f" {
            tokio::time::sleep(period / 300).await;
        }
    };
    tokio::time::timeout(3 * period, fold).await.expect("the node folds its entries");
    assert_eq!(db.sql("SELECT count(slots) FROM tenure_packed_entries"), "0");
    write_each(&flow, 7..=7).await;
    assert_eq!((flow.0.claim(&grant("f", 2, 2)).await, flow.0.warnings()), (claimed(7, Some("7")), vec![]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_finds_the_latest_position_of_each_flow_whatever_its_characters() {
    let (db, sinks) = (Db::new().packed(), sinks("a/1"));
    let long = "é".repeat(20_000);
    let positions = ["NULL", "", " a ", r#"\'"{,}\"#, "'; DROP TABLE t; --", "é\n\t\\n", "$1", &long].repeat(5);
    let flows = first_claims(&db, &sinks, positions.len()).await;
    join_all(flows.iter().map(|flow| write_each(flow, 1..=1))).await;
    let writes = flows.iter().zip(&positions).map(|((sink, g), position)| write(sink, g, 2, at(position, rows([2]))));
    assert!(join_all(writes).await.iter().all(|written| *written == committed(1, 0)));
    // Half of the buckets are folded, and then a batch without a position keeps the previous one.
    db.sql("SELECT tenure_packed_fold_v1(writer, b) FROM tenure_packed_writers, generate_series(0, 7) b");
    join_all(flows.iter().map(|(sink, g)| write(sink, g, 3, rows([3])))).await;
    for ((sink, g), position) in flows.iter().zip(positions) {
        assert_eq!(sink.claim(g).await, claimed(3, Some(position)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_finds_the_hash_of_each_flows_last_record_before_and_after_a_fold() {
    let (db, sinks, position) = (Db::new().packed(), sinks("a/1"), Position("2".into()));
    let flows = first_claims(&db, &sinks, 50).await;
    let record = |n: usize| (!n.is_multiple_of(3)).then(|| RecordHash::of(&n.to_string()));
    let batch = |n| Batch { tag: record(n).map(|it| it.at(&position)).unwrap_or_default(), ..at("2", rows([2])) };
    join_all(flows.iter().map(|flow| write_each(flow, 1..=1))).await;
    join_all(flows.iter().enumerate().map(|(n, (sink, g))| write(sink, g, 2, batch(n)))).await;
    db.sql("SELECT tenure_packed_fold_v1(writer, b) FROM tenure_packed_writers, generate_series(0, 7) b");
    for (n, (sink, g)) in flows.iter().enumerate() {
        let found = sink.claim(g).await.unwrap();
        assert_eq!((found.seq, found.tag.record_at(&position)), (2, record(n)), "{}", g.flow);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_cannot_update_the_view_of_format_version_1_keeps_packing() {
    let (admin, ordinary) = with_role("finds_version_1");
    let (db, owner, node) = (ordinary.packed(), sinks("owner/1"), sinks("a/1"));
    Db::at(&admin.url).packed().handle(&owner, "g").claim(&grant("g", 1, 1)).await.unwrap();
    admin.sql(
        "COMMENT ON VIEW tenure_flow_progress IS 'Safe to read.';
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO finds_version_1",
    );
    let flow = first_claim(db.handle(&node, "f")).await;
    write_each(&flow, 1..=3).await;
    assert_eq!((flow.0.warnings(), admin.sql(SLOTS)), (vec![], "f".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_without_the_option_or_its_privileges_takes_over_and_the_other_flows_continue() {
    let (admin, ordinary) = with_role("unpacked");
    let (db, one, two) = (Db::at(&admin.url).packed(), sinks("a/1"), sinks("b/2"));
    let flows = first_claims(&db, &one, 3).await;
    join_all(flows.iter().map(|flow| write_each(flow, 1..=3))).await;
    admin.sql("GRANT ALL ON t, tenure_flow_fence, tenure_rejected TO unpacked");
    let successor = (ordinary.handle(&two, "f1"), grant("f1", 2, 2));
    assert_eq!(successor.0.claim(&successor.1).await, claimed(3, Some("3")));
    let written = join_all(flows.iter().map(|(sink, g)| write(sink, g, 4, rows([4])))).await;
    assert_eq!(written, [committed(1, 0), fenced(2), committed(1, 0)]);
    write_each(&successor, 4..=5).await;
    assert_eq!(db.sql("SELECT string_agg(seq || position, ' ' ORDER BY flow) FROM tenure_flow_progress"), "43 55 43");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_is_fenced_even_if_another_flows_commit_first_learns_of_the_takeover() {
    let (db, one, two) = (Db::new().packed(), sinks("a/1"), sinks("b/2"));
    let flows = first_claims(&db, &one, 2).await;
    join_all(flows.iter().map(|flow| write_each(flow, 1..=2))).await;
    let restarted = Grant { origin: 1, ..grant("f0", 2, 2) };
    assert_eq!(db.handle(&two, "f0").claim(&restarted).await, claimed(2, None));
    write_each(&flows[1], 3..=4).await;
    assert_eq!(write(&flows[0].0, &flows[0].1, 3, rows([3])).await, fenced(2));
    db.sql("SELECT tenure_packed_fold_v1(writer, b) FROM tenure_packed_writers, generate_series(0, 15) b");
    let state = "SELECT count(position), (SELECT count(*) FROM tenure_packed_writers) FROM tenure_flow_fence";
    assert_eq!(db.sql(state), "1|1", "the discarded position stays discarded, and the writer is kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_is_stored_once_wherever_its_connection_breaks() {
    let direct = Db::new();
    let faults = CommitFaults::start(server().port());
    let (db, sinks) = (Db::at(&faults.proxy.url(&direct.url)).packed(), sinks("a/1"));
    let flow = first_claim(db.handle(&sinks, "f")).await;
    for (cut, seq) in [(Cut::BeforeTheResponse, 1), (Cut::BeforeTheLastMessage, 4)] {
        write_each(&flow, seq..=seq + 1).await;
        faults.cut_once(cut);
        write_each(&flow, seq + 2..=seq + 2).await;
        assert!(faults.has_cut());
    }
    // The lock holds back the disconnected transaction until its retry, which adds no entry, has committed.
    write_each(&flow, 7..=8).await;
    let other_client = direct.session("psql").await;
    other_client.batch_execute("BEGIN; LOCK TABLE tenure_packed_entries IN SHARE MODE").await.unwrap();
    faults.cut_once(Cut::LeavingAZombie);
    write_each(&flow, 9..=9).await;
    other_client.batch_execute("ROLLBACK").await.unwrap();
    let open = "SELECT count(backend_xid) FROM pg_stat_activity WHERE datname = current_database()";
    eventually("the disconnected transaction to end", || direct.sql(open) == "0").await;
    write_each(&flow, 10..=11).await;
    assert_eq!(direct.numbers(), Vec::from_iter(1..=11));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_resumes_from_the_stored_position_if_the_database_loses_commits() {
    let (db, sinks) = (Db::new().packed(), sinks("a/1"));
    let flow = first_claim(db.handle(&sinks, "f")).await;
    // A real restore excludes the node's folds, but the one below does not.
    prevent_folds(&db);
    write_each(&flow, 1..=3).await;
    let tables = ["tenure_flow_fence", "tenure_packed_writers", "tenure_packed_slots", "tenure_packed_entries", "t"];
    let for_each = |sql: &str| tables.map(|table| sql.replace('?', table)).concat();
    db.sql(&format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {} COMMIT", for_each("CREATE TABLE saved_? AS TABLE ?;")));
    write_each(&flow, 4..=5).await;
    db.sql(&for_each("DELETE FROM ?; INSERT INTO ? TABLE saved_?;"));
    assert_eq!(write(&flow.0, &flow.1, 6, rows([6])).await, fenced(1));
    assert_eq!((flow.0.claim(&grant("f", 2, 1)).await, db.numbers()), (claimed(3, Some("3")), vec![1, 2, 3]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_resumes_from_its_packed_position_in_a_restored_dump_with_or_without_the_option() {
    let (db, node) = (Db::new().packed(), sinks("a/1"));
    let flow = first_claim(db.handle(&node, "f")).await;
    prevent_folds(&db);
    write_each(&flow, 1..=3).await;
    let without_view = ["-t", "t", "-t", "tenure_flow_fence", "-t", "tenure_rejected", "-t", "tenure_packed_*"];
    for options in [&[][..], &["-t", "t", "-t", "tenure_*"], &without_view] {
        for is_packed in [false, true] {
            let (copy, node) = (Db::at(&server().restored_copy(&db.url, options)), sinks("b/2"));
            let copy = if is_packed { copy.packed() } else { copy };
            assert_eq!(copy.sql("SELECT position FROM tenure_flow_fence WHERE flow = 'f'"), "1");
            let flow = (copy.handle(&node, "f"), grant("f", 2, 2));
            assert_eq!(flow.0.claim(&flow.1).await, claimed(3, Some("3")), "{options:?}, packed: {is_packed}");
            write_each(&flow, 4..=5).await;
            assert_eq!(copy.numbers(), [1, 2, 3, 4, 5]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_without_the_packed_tables_is_refused_until_the_operator_accepts_the_old_positions() {
    let (db, node) = (Db::new().packed(), sinks("a/1"));
    let flow = first_claim(db.handle(&node, "f")).await;
    prevent_folds(&db);
    write_each(&flow, 1..=3).await;
    for options in [&["-t", "t", "-t", "tenure_flow_fence"][..], &["-T", "tenure_packed_*"]] {
        for is_packed in [false, true] {
            let (copy, node) = (Db::at(&server().restored_copy(&db.url, options)), sinks("b/2"));
            let copy = if is_packed { copy.packed() } else { copy };
            let (sink, grant) = (copy.handle(&node, "f"), grant("f", 2, 2));
            let Err(ClaimError::Failed(reason)) = sink.claim(&grant).await else { panic!("{options:?} is accepted") };
            assert!(reason.code == Code::SinkRefuses && reason.detail.contains("restored without"), "{reason:?}");
            copy.sql(&tenure_sinks::postgres::schema("postgres"));
            assert_eq!(sink.claim(&grant).await, claimed(1, Some("1")), "{options:?}, packed: {is_packed}");
        }
    }
}

/// Returns a database whose flow `f` has position 1 in its fence, and position 3 in an entry.
async fn with_lagging_fence() -> Db {
    let (db, node) = (Db::new().packed(), sinks("a/1"));
    let flow = first_claim(db.handle(&node, "f")).await;
    prevent_folds(&db);
    write_each(&flow, 1..=3).await;
    db
}

/// Asserts that a new node cannot claim the flow `f` in `db`, until `admin` runs the SQL that accepts position 1.
async fn assert_refused_until_accepted(db: &Db, admin: &Db, case: &str) {
    let (node, grant) = (sinks("b/2"), grant("f", 2, 2));
    let sink = db.handle(&node, "f");
    let Err(ClaimError::Failed(reason)) = sink.claim(&grant).await else { panic!("{case} is accepted") };
    assert!(reason.code == Code::SinkRefuses && reason.detail.contains("restored without"), "{case}: {reason:?}");
    admin.sql(&tenure_sinks::postgres::schema("postgres"));
    assert_eq!(sink.claim(&grant).await, claimed(1, Some("1")), "{case}");
}

/// Copies the rows of the tables, like a dump with `--data-only`.
fn copy_rows(from: &Db, to: &Db, tables: &[&str]) {
    for table in tables {
        let rows = from.sql(&format!("SELECT quote_literal(jsonb_agg(r)) FROM {table} r"));
        to.sql(&format!("INSERT INTO {table} SELECT * FROM jsonb_populate_recordset(NULL::{table}, {rows})"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_without_the_rows_of_a_packed_table_is_refused_until_the_operator_accepts_the_old_positions() {
    let db = with_lagging_fence().await;
    let cases = [("tenure_packed_*", true), ("tenure_packed_entries", false), ("tenure_packed_slots", true)];
    join_all(cases.map(async |(tables, is_packed)| {
        let copy = Db::at(&server().restored_copy(&db.url, &["--exclude-table-data", tables]));
        let copy = if is_packed { copy.packed() } else { copy };
        assert_refused_until_accepted(&copy, &copy, tables).await;
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_may_create_nothing_detects_that_only_the_rows_of_the_fence_table_were_copied() {
    let prepare = |role: &str| {
        let (admin, ordinary) = with_role(role);
        admin.sql(&tenure_sinks::postgres::schema(role));
        admin.sql(&format!(
            "CREATE TABLE t (n bigint); GRANT ALL ON t TO {role}; REVOKE CREATE ON SCHEMA public FROM {role}, PUBLIC"
        ));
        (admin, ordinary.packed())
    };
    let ((source, writer), (target, reader), node) = (prepare("copied_from"), prepare("copied_to"), sinks("a/1"));
    let flow = first_claim(writer.handle(&node, "f")).await;
    prevent_folds(&source);
    write_each(&flow, 1..=3).await;
    // The target has packed rows of its own.
    let own = (reader.handle(&node, "g"), grant("g", 1, 1));
    own.0.claim(&own.1).await.unwrap();
    write_each(&own, 1..=2).await;
    copy_rows(&source, &target, &["tenure_flow_fence"]);
    assert_refused_until_accepted(&reader, &target, "a copy of the fences").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_resumes_from_its_packed_position_once_the_missing_rows_are_restored() {
    let (db, copy, node) = (with_lagging_fence().await, Db::new().packed(), sinks("b/2"));
    copy.sql(&tenure_sinks::postgres::schema("postgres"));
    copy_rows(&db, &copy, &["tenure_flow_fence"]);
    let sink = copy.handle(&node, "f");
    sink.claim(&grant("f", 2, 2)).await.unwrap_err();
    copy_rows(&db, &copy, &["tenure_packed_writers", "tenure_packed_slots", "tenure_packed_entries"]);
    assert_eq!(sink.claim(&grant("f", 2, 2)).await, claimed(3, Some("3")));
}

#[tokio::test(flavor = "multi_thread")]
async fn complete_copies_are_accepted_after_a_retirement_a_repair_of_the_triggers_or_without_a_marker() {
    let retire = "SELECT tenure_packed_retire_v1('0 s')";
    // Release 0.4.0 leaves the tables like this.
    let unmark = "DELETE FROM tenure_flow_fence WHERE flow <> 'f'; DELETE FROM tenure_packed_slots;
        DELETE FROM tenure_packed_entries";
    let (db, node) = (Db::new().packed(), sinks("a/1"));
    write_each(&first_claim(db.handle(&node, "f")).await, 1..=3).await;
    for change in [retire, unmark] {
        db.sql(change);
        for options in [&[][..], &["-t", "t", "-t", "tenure_*"]] {
            let copy = Db::at(&server().restored_copy(&db.url, options)).packed();
            // The second node checks what the first one has left.
            for (epoch, node) in [(2, sinks("b/2")), (3, sinks("c/3"))] {
                let resumed = copy.handle(&node, "f").claim(&grant("f", epoch, epoch.into())).await;
                assert_eq!(resumed, claimed(3, Some("3")), "{change}, {options:?}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_cannot_repair_the_triggers_is_refused_until_the_owner_has_repaired_them() {
    let (drop, disable) =
        ("DROP TRIGGER tenure_packed_revoke ON tenure_flow_fence", "ALTER TABLE tenure_flow_fence DISABLE TRIGGER ALL");
    let changes =
        [("lacks_trigger", drop, true), ("lacks_slots", drop, false), ("has_disabled_trigger", disable, true)];
    for (role, change, has_slot) in changes {
        let (admin, ordinary) = with_role(role);
        let (db, one, two, three) = (Db::at(&admin.url).packed(), sinks("a/1"), sinks("b/2"), sinks("c/3"));
        let flow = first_claim(db.handle(&one, "f")).await;
        write_each(&flow, 1..=3).await;
        if !has_slot {
            flow.0.fence(&grant("f", 2, 1)).await.unwrap();
            assert_eq!(admin.sql("SELECT count(*) FROM tenure_packed_slots WHERE revoked_after IS NULL"), "0");
        }
        admin.sql(&format!("{change}; GRANT ALL ON t, tenure_flow_fence, tenure_rejected TO {role}"));
        let successor = ordinary.handle(&two, "f");
        let error = successor.claim(&grant("f", 3, 2)).await.unwrap_err().to_string();
        assert!(error.contains("are missing or disabled") && error.contains("as the tables' owner"), "{error}");

        if change == disable {
            admin.sql("ALTER TABLE tenure_flow_fence ENABLE TRIGGER ALL");
        } else {
            assert!(error.contains("must be owner"), "{error}");
            admin.handle(&three, "g").claim(&grant("g", 1, 1)).await.unwrap();
        }
        assert_eq!(successor.claim(&grant("f", 3, 2)).await, claimed(3, Some("3")), "{role}");

        if role == "lacks_trigger" {
            // A later refusal shows its own cause, not that of the earlier repair.
            admin.sql(&format!("{disable}; REVOKE ALL ON tenure_packed_slots FROM {role}"));
            admin.sql("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = 'lacks_trigger'");
            let error = successor.claim(&grant("f", 4, 2)).await.unwrap_err().to_string();
            assert!(error.contains("permission denied for table tenure_packed_slots"), "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_may_create_nothing_runs_unpacked_until_the_owner_has_used_the_option() {
    let (admin, ordinary) = with_role("creates_nothing");
    let (db, owner, node) = (ordinary.packed(), sinks("owner/1"), sinks("a/1"));
    admin.handle(&owner, "g").claim(&grant("g", 1, 1)).await.unwrap();
    admin.sql(
        "REVOKE CREATE ON SCHEMA public FROM creates_nothing, PUBLIC;
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO creates_nothing",
    );
    let flow = first_claim(db.handle(&node, "f")).await;
    write_each(&flow, 1..=3).await;
    assert!(notice(&flow).contains("as the owner of tenure_flow_fence"), "{}", notice(&flow));

    Db::at(&admin.url).packed().handle(&owner, "g").claim(&grant("g", 2, 1)).await.unwrap();
    let flow = (db.handle(&node, "f"), grant("f", 2, 1));
    assert_eq!(flow.0.claim(&flow.1).await, claimed(3, Some("3")));
    write_each(&flow, 4..=6).await;
    assert_eq!((flow.0.warnings(), admin.sql(SLOTS)), (vec![], "f".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_batch_updates_its_fence_while_the_fence_table_has_another_trigger() {
    let (db, sinks) = (Db::new().packed(), sinks("a/1"));
    let flow = first_claim(db.handle(&sinks, "f")).await;
    write_each(&flow, 1..=3).await;
    db.sql(
        "CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$;
         CREATE TRIGGER watch AFTER UPDATE ON tenure_flow_fence FOR EACH ROW EXECUTE FUNCTION watch()",
    );
    write_each(&flow, 4..=6).await;
    assert_eq!(db.sql("SELECT seq FROM tenure_flow_fence WHERE flow = 'f'"), "6");
    assert!(notice(&flow).contains("another trigger"));
    db.sql("DROP TRIGGER watch ON tenure_flow_fence");
    write_each(&flow, 7..=8).await;
    assert_eq!(
        (flow.0.warnings(), db.sql("SELECT count(*) FROM tenure_packed_slots WHERE revoked_after IS NULL")),
        (vec![], "1".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_holder_cannot_write_after_an_operator_has_tampered_with_the_fence_table() {
    const REPLICA_ROLE: &str = "DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET session_replication_role = replica', current_database()); END $$";
    let changes = [
        ("TRUNCATE tenure_flow_fence", claimed(0, None)),
        ("DELETE FROM tenure_flow_fence", claimed(0, None)),
        ("DROP TABLE tenure_flow_fence CASCADE", claimed(0, None)),
        ("ALTER TABLE tenure_flow_fence DISABLE TRIGGER ALL", claimed(3, Some("3"))),
        ("ALTER TABLE tenure_flow_fence ENABLE ROW LEVEL SECURITY", claimed(3, Some("3"))),
        ("ALTER SCHEMA public RENAME TO postgres", claimed(3, Some("3"))),
        (REPLICA_ROLE, claimed(3, Some("3"))),
        ("DROP TRIGGER tenure_packed_revoke ON tenure_flow_fence", claimed(3, Some("3"))),
    ];
    for (change, expected) in changes {
        let (db, one, two) = (Db::new().packed(), sinks("a/1"), sinks("b/2"));
        let flow = first_claim(db.handle(&one, "f")).await;
        write_each(&flow, 1..=3).await;
        db.sql(change);
        let successor = (db.handle(&two, "f"), grant("f", 2, 2));
        let resumed = successor.0.claim(&successor.1).await;
        assert_eq!(resumed, expected, "{change}");
        assert_eq!(write(&flow.0, &flow.1, 4, rows([4])).await, fenced(2), "{change}");
        let seq = resumed.unwrap().seq;
        write_each(&successor, seq + 1..=seq + 2).await;
        assert_eq!(db.sql("SELECT seq FROM tenure_flow_progress WHERE flow = 'f'"), (seq + 2).to_string(), "{change}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retiring_a_writer_leaves_only_the_fences_and_the_marker_and_its_node_can_continue() {
    let (db, sinks) = (Db::new().packed(), sinks("a/1"));
    let flows = first_claims(&db, &sinks, 40).await;
    join_all(flows.iter().map(|flow| write_each(flow, 1..=3))).await;
    assert_eq!(db.sql("SELECT tenure_packed_retire_v1('1 hour'), tenure_packed_retire_v1('0 s')"), "f|t");
    let left =
        "SELECT min(seq), (SELECT count(*) FROM tenure_packed_writers) + (SELECT count(*) FROM tenure_packed_slots)
        + (SELECT count(*) FROM tenure_packed_entries) FROM tenure_flow_fence WHERE flow LIKE 'f%'";
    assert_eq!(db.sql(left), "3|2");
    join_all(flows.iter().map(|flow| write_each(flow, 4..=5))).await;
    assert_eq!(db.sql("SELECT count(*) FROM t"), "200");
}

/// Three nodes take the flows from each other as fast as they can, and each writes until it is fenced.
#[tokio::test(flavor = "multi_thread")]
async fn racing_takeovers_and_folds_through_a_pooler_store_each_record_once() {
    const FLOWS: u64 = 20;
    let records = size(60, 2_000) as u64;
    let direct = Db::new();
    let pooler = PgBouncer::start(server(), 8);
    let (db, epochs) = (Db::at(&pooler.url(&direct.url)).packed(), AtomicU64::new(1));
    let nodes = ["a/1", "b/2", "c/3"].map(sinks);
    let contend = async |node: usize, flow: u64| {
        let name = format!("f{flow}");
        let sink = db.handle(&nodes[node], &name);
        let mut pause = std::time::Duration::from_millis(150 + 20 * flow);
        loop {
            let grant = grant(&name, epochs.fetch_add(1, Ordering::Relaxed), node as u128);
            let Ok(resumed) = sink.claim(&grant).await.inspect_err(|error| {
                assert!(matches!(error, ClaimError::Higher(_)), "{error}");
            }) else {
                continue;
            };
            let first: u64 = resumed.position.map_or(0, |position| position.0.parse().unwrap());
            let mut next = first;
            for seq in resumed.seq + 1.. {
                if next == records {
                    return;
                }
                let batch = at(&(next + 1).to_string(), rows([(flow * records + next).cast_signed()]));
                match write(&sink, &grant, seq, batch).await {
                    Written::Committed { .. } => next += 1,
                    Written::Fenced { .. } => break,
                    Written::Failed(reason) => panic!("{reason}"),
                }
            }
            // Let the successor pack a few batches. If the machine is too busy for even one, wait longer next time.
            if next == first {
                pause += pause / 4;
            }
            tokio::time::sleep(pause).await;
        }
    };
    first_claim(db.handle(&nodes[0], "f")).await;
    let folder = direct.session("psql").await;
    let fold = async {
        loop {
            // A fold may lose against a claim, as it does in a node.
            let sql = "SET lock_timeout = '200ms'; SELECT tenure_packed_retire_v1('100 ms');
                SELECT tenure_packed_fold_v1(writer, (random() * 15)::int) FROM tenure_packed_writers";
            if let Err(error) = folder.batch_execute(sql).await {
                assert!(matches!(error.code().map(|code| code.code()), Some("55P03" | "40P01")), "{error:?}");
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        _ = join_all((0..3).flat_map(|node| (0..FLOWS).map(move |flow| (node, flow))).map(|(node, flow)| contend(node, flow))) => {}
        () = fold => {}
    }
    assert_eq!(direct.numbers(), Vec::from_iter(0..(FLOWS * records).cast_signed()));
    assert!(epochs.into_inner() > 5 * FLOWS, "the flows were taken over repeatedly");
}
