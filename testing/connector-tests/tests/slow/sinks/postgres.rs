//! Tests the PostgreSQL sink against a real server.

use std::sync::Arc;

use futures_util::future::join_all;
use serde_json::json;
use tenure_codec::record::{Batch, Cell, MAX_REJECTED_PER_FLOW};
use tenure_connector::sink::{ClaimError, Written};
use tenure_document::flow::reason::Code;
use tenure_testbed::server::Postgres;

use super::database::{Db, server};
use crate::support::{
    eventually,
    sinks::{
        Database, at, claimed, committed, fenced, first_claim, first_claims, grant, open, rows, sinks, spec,
        unreadable, with_rejected, write,
    },
};

crate::fence_contract!(super::Db::new());
crate::sharing_contract!(super::Db::new());
crate::value_contract!(super::Db::new());
crate::fault_contract!(super::Db::new(), locks);
crate::tables_contract!(super::Db::new(), sql, server);

fn batch<'a, R: AsRef<[Cell<'a>]>>(rows: impl IntoIterator<Item = R>) -> Batch {
    Batch { rows: rows.into_iter().collect(), ..Batch::default() }
}

fn text(text: &str) -> Cell<'_> {
    Cell::Text(text)
}

#[tokio::test]
async fn a_flow_that_is_fenced_off_does_not_stop_other_flows_in_the_same_transaction() {
    let db = Db::new();
    let (one, two) = (sinks("a/1"), sinks("b/2"));
    let handles = first_claims(&db, &one, 20).await;
    db.handle(&two, "f7").claim(&grant("f7", 2, 2)).await.unwrap();
    let written = join_all(handles.iter().map(|(sink, g)| write(sink, g, 1, rows(0..1)))).await;
    for (n, written) in written.into_iter().enumerate() {
        assert_eq!(written, if n == 7 { fenced(2) } else { committed(1, 0) }, "f{n}");
    }
    assert_eq!(db.sql("SELECT count(*) FROM t"), "19");
}

#[tokio::test]
async fn a_sink_without_columns_writes_to_a_single_json_column_named_record() {
    let db = Db::new();
    let (sink, g) = first_claim(open(&sinks("a/1"), &spec("f", db.sink(json!({}))))).await;
    let both = batch([[Cell::Json(r#"{"a": 1}"#)], [text("a \"line\"")]]);
    assert_eq!(write(&sink, &g, 1, both).await, committed(2, 0));
    assert_eq!(db.sql("SELECT record, pg_typeof(record) FROM t"), "{\"a\": 1}|json\n\"a \\\"line\\\"\"|json");
}

#[tokio::test]
async fn values_of_all_common_column_types_are_stored_correctly() {
    let db = Db::new();
    let types = [
        "boolean",
        "smallint",
        "integer",
        "real",
        "double precision",
        "text",
        "varchar(3)",
        "jsonb",
        "date",
        "uuid",
        "timestamptz",
        "timestamp",
    ];
    let columns: serde_json::Map<_, _> =
        types.iter().enumerate().map(|(i, t)| (format!("c{i:02}"), json!({"at": "/x", "type": t}))).collect();
    let (sink, g) = first_claim(open(&sinks("a/1"), &spec("f", db.sink(columns.into())))).await;
    let row = [
        Cell::Bool(true),
        Cell::Number("-3"),
        text("70000"),
        Cell::Number("0.5"),
        Cell::Number("2"),
        Cell::Number("1.25"),
        text("äöü"),
        Cell::Json(r#"{"k":[1]}"#),
        text("2024-02-29"),
        text("12345678-1234-1234-1234-123456789abc"),
        text("2026-11-21T10:20:30.5+02:00"),
        text("1999-12-31 23:59:59"),
    ];
    let nulls = [Cell::Null; 12];
    assert_eq!(write(&sink, &g, 1, batch([row, nulls])).await, committed(2, 0));
    assert_eq!(
        db.sql("SET timezone = 'UTC'; SELECT * FROM t WHERE c00"),
        "t|-3|70000|0.5|2|1.25|äöü|{\"k\": [1]}|2024-02-29|12345678-1234-1234-1234-123456789abc|2026-11-21 08:20:30.5+00|1999-12-31 23:59:59"
    );
    assert_eq!(db.sql("SELECT count(*) FROM t WHERE c00 IS NULL AND c11 IS NULL"), "1");
}

#[tokio::test]
async fn a_decimal_number_keeps_every_digit() {
    let db = Db::new();
    let (sink, g) =
        first_claim(open(&sinks("a/1"), &spec("f", db.sink(json!({"n": {"at": "/n", "type": "numeric"}}))))).await;
    let numbers = "0 -0.0 7 1.50 -12345678901234567.89 0.1234567890123456789 0.00001 99999 10000 1e3 1.5E+2 12.345e-6 1e-20 \
        123456789012345678901234567890 9999.9999 10000.0001 1e100 0.0000e5";
    let numbers: Vec<&str> = numbers.split_whitespace().collect();
    let written = write(&sink, &g, 1, batch(numbers.iter().map(|n| [Cell::Number(n)]))).await;
    assert_eq!(written, committed(numbers.len() as u64, 0));
    let wanted = numbers.iter().map(|n| format!("({n})::text")).collect::<Vec<_>>().join(" || ' ' || ");
    assert_eq!(db.sql("SELECT string_agg(n::text, ' ' ORDER BY ctid) FROM t"), db.sql(&format!("SELECT {wanted}")));
    let words = batch([[text(" NaN ")], [text("-infinity")], [text("1.2.3")], [text("")], [text("e5")]]);
    assert_eq!(write(&sink, &g, 2, words).await, committed(2, 3));
}

#[tokio::test]
async fn column_types_without_a_binary_encoder_are_written_in_text_format() {
    let db = Db::new();
    db.sql("CREATE TABLE t (price numeric(10,2), ip inet, doc json, note text DEFAULT 'mine')");
    let columns = json!({"doc": "", "ip": "/i", "price": "/p"});
    let (sink, g) = first_claim(open(&sinks("a/1"), &spec("f", db.table("public.t", columns)))).await;
    let too_big = [Cell::Json("{}"), text("10.0.0.1"), Cell::Number("18446744073709551616")];
    let fits = [text("a\tb"), text("::1"), text("1.239")];
    let bad = [Cell::Null, text("not an address"), Cell::Number("1")];
    assert_eq!(write(&sink, &g, 1, batch([fits, bad, too_big])).await, committed(1, 2));
    assert_eq!(db.sql("SELECT price, ip, doc, note FROM t"), "1.24|::1|\"a\\tb\"|mine");
    let errors = db.sql("SELECT error FROM tenure_rejected ORDER BY id");
    assert!(errors.contains("not an address") && errors.contains("overflow"), "{errors}");
}

#[tokio::test]
async fn a_value_that_does_not_fit_its_column_type_is_rejected() {
    let db = Db::new();
    let (sink, g) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    let mixed = batch([[Cell::Number("1")], [text("one")], [Cell::Number("2")]]);
    assert_eq!(write(&sink, &g, 1, with_rejected(mixed, "torn")).await, committed(2, 2));
    assert_eq!(
        db.sql("SELECT flow, seq, error, convert_from(raw, 'UTF8'), length FROM tenure_rejected ORDER BY id"),
        "f|1|bad|torn|4\nf|1|column n: \"one\" is not a 64-bit integer|{\"n\":\"one\"}|11"
    );
}

#[tokio::test]
async fn rows_that_violate_a_constraint_are_rejected_and_the_other_rows_are_stored() {
    let db = Db::new();
    db.sql("CREATE TABLE t (n bigint PRIMARY KEY CHECK (n <> 613))");
    let sinks = sinks("a/1");
    let handles = first_claims(&db, &sinks, 4).await;
    let of = |i: i64| if i == 2 { rows([600, 601, 601, 613, 614]) } else { rows(i * 100..i * 100 + 5) };
    let all = join_all(handles.iter().enumerate().map(|(i, (sink, g))| write(sink, g, 1, of(i as i64)))).await;
    assert_eq!(all, [committed(5, 0), committed(5, 0), committed(3, 2), committed(5, 0)]);
    assert_eq!(db.sql("SELECT array_agg(n ORDER BY n) FROM t WHERE n >= 600"), "{600,601,614}");
    let rejected = db.sql("SELECT convert_from(raw, 'UTF8'), error FROM tenure_rejected ORDER BY raw");
    assert!(rejected.starts_with("{\"n\":601}|duplicate key value violates unique constraint"), "{rejected}");
    assert!(rejected.contains("{\"n\":613}|new row for relation \"t\" violates check constraint"), "{rejected}");
    // The next batch is not affected.
    assert_eq!(write(&handles[2].0, &handles[2].1, 2, rows(700..702)).await, committed(2, 0));
}

#[tokio::test]
async fn a_deferred_constraint_rejects_only_the_row_that_violates_it() {
    let db = Db::new();
    db.sql("CREATE TABLE t (n bigint UNIQUE DEFERRABLE INITIALLY DEFERRED); INSERT INTO t VALUES (3)");
    let (sink, g) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    assert_eq!(write(&sink, &g, 1, rows(0..8)).await, committed(7, 1));
    assert_eq!(db.sql("SELECT count(*), count(DISTINCT n) FROM t"), "8|8");
}

#[tokio::test]
async fn a_write_fails_if_the_table_rejects_every_row_of_a_large_batch() {
    let db = Db::new();
    db.sql("CREATE TABLE t (n bigint CHECK (n < 0))");
    let sinks = sinks("a/1");
    let (bad, good) = (db.handle(&sinks, "bad"), db.handle(&sinks, "good"));
    let (g1, g2) = (grant("bad", 1, 1), grant("good", 1, 1));
    bad.claim(&g1).await.unwrap();
    good.claim(&g2).await.unwrap();
    let (failed, fine) = tokio::join!(write(&bad, &g1, 1, rows(0..2000)), write(&good, &g2, 1, rows(-5..0)));
    assert_eq!(fine, committed(5, 0));
    let Written::Failed(reason) = failed else { panic!("{failed:?}") };
    assert_eq!(reason.code, Code::SinkRefuses);
    assert!(reason.detail.contains("violates check constraint"), "{reason}");
    assert_eq!(db.sql("SELECT seq FROM tenure_flow_fence WHERE flow = 'bad'"), "0");
}

#[tokio::test]
async fn only_the_newest_rejected_records_are_kept() {
    let db = Db::new();
    let (sink, g) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    let some = MAX_REJECTED_PER_FLOW / 20;
    for seq in 1..=21 {
        assert_eq!(write(&sink, &g, seq, unreadable(some)).await, committed(0, some as u64));
    }
    assert_eq!(write(&sink, &g, 22, unreadable(1_000)).await, committed(0, 1_000));
    let kept =
        "SELECT count(*), count(*) FILTER (WHERE seq = 1), count(*) FILTER (WHERE seq = 22) FROM tenure_rejected";
    assert_eq!(db.sql(kept), format!("{MAX_REJECTED_PER_FLOW}|0|1000"));
}

#[tokio::test]
async fn a_missing_column_or_privilege_is_named_in_the_error() {
    let db = Db::new();
    db.sql("CREATE TABLE t (other bigint)");
    let a = sinks("a/1");
    let Err(ClaimError::Failed(reason)) = db.handle(&a, "f").claim(&grant("f", 1, 1)).await else { panic!() };
    assert_eq!(reason.code, Code::SinkRefuses);
    assert!(reason.detail.contains("table t has no column \"n\" (it has other)"), "{reason}");
    db.sql("ALTER TABLE t ADD COLUMN n bigint");
    let (sink, g) = first_claim(db.handle(&a, "f")).await;
    assert_eq!(write(&sink, &g, 1, rows(0..1)).await, committed(1, 0));
    db.sql("CREATE ROLE guest LOGIN; GRANT SELECT, INSERT, UPDATE ON tenure_flow_fence, tenure_rejected TO guest");
    let guest = Db::at(&db.url.replace("postgres@", "guest@"));
    let (b, g2) = (sinks("b/2"), grant("f", 2, 2));
    let sink = guest.handle(&b, "f");
    sink.claim(&g2).await.unwrap();
    let Written::Failed(reason) = write(&sink, &g2, 2, rows(0..1)).await else { panic!() };
    assert_eq!(reason.code, Code::SinkRefuses);
    assert!(reason.detail.contains("permission denied for table t"), "{reason}");
}

#[tokio::test]
async fn the_table_definition_is_reloaded_when_it_changes_between_writes() {
    let db = Db::new();
    let sinks = sinks("a/1");
    let (sink, g) = first_claim(db.handle(&sinks, "f")).await;
    assert_eq!(write(&sink, &g, 1, rows(0..1)).await, committed(1, 0));
    db.sql("ALTER TABLE t ALTER COLUMN n TYPE integer");
    assert_eq!(write(&sink, &g, 2, rows(1..2)).await, committed(1, 0));
    db.sql("DROP TABLE t");
    assert_eq!(write(&sink, &g, 3, rows(2..3)).await, committed(1, 0), "the table is created again");
    db.sql("ALTER TABLE t DROP COLUMN n, ADD COLUMN m int");
    let Written::Failed(reason) = write(&sink, &g, 4, rows(3..4)).await else { panic!() };
    assert!(reason.detail.contains("has no column \"n\" (it has m)"), "{reason}");
}

#[tokio::test]
async fn a_batch_is_stored_correctly_if_a_column_type_changes_while_it_is_being_built() {
    let db = Db::new();
    let (sink, g) = first_claim(db.handle(&sinks("a/1"), "f")).await;
    let begun = || {
        let mut waiting = batch([[Cell::Number("1")], [text("one")]]);
        sink.pacing().prepare(&mut waiting);
        for cell in [Cell::Number("2"), text("two")] {
            waiting.rows.add(1);
            waiting.rows.set(0, cell);
        }
        waiting
    };
    let two = begun();
    assert_eq!(write(&sink, &g, 1, begun()).await, committed(2, 2));
    assert_eq!(db.sql("SELECT string_agg(n::text, ' ') FROM t"), "1 2");
    db.sql("TRUNCATE t; ALTER TABLE t ALTER n TYPE text");
    assert_eq!(write(&sink, &g, 2, rows(0..1)).await, committed(1, 0));
    assert_eq!(write(&sink, &g, 3, two).await, committed(4, 0));
    assert_eq!(db.sql("SELECT string_agg(n, ' ') FROM t"), "0 1 one 2 two");
}

#[tokio::test]
async fn an_unlogged_or_foreign_table_causes_a_warning() {
    let partitioned =
        "CREATE TABLE t (n bigint) PARTITION BY LIST (n); CREATE UNLOGGED TABLE part PARTITION OF t DEFAULT";
    let foreign = "CREATE FOREIGN DATA WRAPPER w; CREATE SERVER s FOREIGN DATA WRAPPER w; CREATE FOREIGN TABLE t (n bigint) SERVER s";
    for (table, wanted) in [
        ("CREATE UNLOGGED TABLE t (n bigint)", "ALTER TABLE t SET LOGGED"),
        (partitioned, "ALTER TABLE part SET LOGGED"),
        (foreign, "a crash may lose or duplicate a batch"),
    ] {
        let db = Db::new();
        db.sql(table);
        let (sink, _) = first_claim(db.handle(&sinks("a/1"), "f")).await;
        let remark = sink.warnings().remove(0);
        let kind = if table == foreign { Code::ForeignTable } else { Code::UnloggedTable };
        assert!(remark.code == kind && remark.detail.contains(wanted), "{remark}");
    }
}

#[tokio::test]
async fn a_table_name_that_differs_only_in_case_from_an_existing_table_fails_the_claim() {
    let db = Db::new();
    db.sql("CREATE TABLE trades (n bigint)");
    for (written, there) in
        [("Trades", "trades"), ("public.Trades", "public.trades"), ("Public.trades", "public.trades")]
    {
        let sink = open(&sinks("a/1"), &spec("f", db.table(written, json!({"n": "/n"}))));
        let Err(ClaimError::Failed(reason)) = sink.claim(&grant("f", 1, 1)).await else { panic!() };
        assert!(reason.detail.contains(&format!("but {there} does;")), "{reason}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_flows_share_transactions_and_connections() {
    let db = Db::new();
    let sinks = sinks("a/1");
    let handles = first_claims(&db, &sinks, 1000).await;
    for seq in 1..=5 {
        let all = handles.iter().map(|(sink, g)| write(sink, g, seq, at(&seq.to_string(), rows(0..2))));
        assert!(join_all(all).await.iter().all(|w| *w == committed(2, 0)), "batch {seq}");
    }
    assert_eq!(db.sql("SELECT count(*) FROM t"), "10000");
    assert_eq!(db.sql("SELECT count(*), min(seq), max(position) FROM tenure_flow_fence"), "1000|5|5");
    let transactions: u64 = db.sql("SELECT count(DISTINCT xmin::text) FROM t").parse().unwrap();
    assert!(transactions < 100, "{transactions} transactions for five batches of a thousand flows");
    // The writers and the claimer may have closed their idle connections. The probe shows that the query matches.
    let _probe = db.session("probe").await;
    let clients = "SELECT count(*) FROM pg_stat_activity
        WHERE backend_type = 'client backend' AND application_name <> 'psql' AND datname = current_database()";
    let connections: usize = db.sql(clients).parse().unwrap();
    assert!((1..=4).contains(&connections), "{connections} connections for the probe, two writers and the claimer");
    drop(handles);
    eventually("the hub to close", || db.sql(clients) == "1").await;
}

#[tokio::test]
async fn concurrent_updates_of_many_fences_share_one_transaction() {
    let db = Db::new();
    let sinks = sinks("a/1");
    let names = (0..100).map(|n| format!("f{n}"));
    let handles: Vec<_> = names.map(|name| (db.handle(&sinks, &name), grant(&name, 1, 1))).collect();
    let (starting, stopping) = handles.split_at(50);
    // All of these requests are queued before the sink's background task first runs, so they should share one
    // transaction.
    let claims = join_all(starting.iter().map(|(sink, g)| sink.claim(g)));
    let fences = join_all(stopping.iter().map(|(sink, g)| sink.fence(g)));
    let (claims, fences) = tokio::join!(claims, fences);
    assert!(claims.iter().all(|claim| *claim == claimed(0, None)) && fences.iter().all(Result::is_ok));
    assert_eq!(db.sql("SELECT count(*), count(DISTINCT xmin::text) FROM tenure_flow_fence"), "100|1");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_start_together_can_create_the_same_tables_without_errors() {
    let db = Arc::new(Db::new());
    let starts = (0..8_u64).map(|node| {
        let db = Arc::clone(&db);
        async move {
            let flow = format!("f{node}");
            let sink = db.handle(&sinks(&format!("n{node}/1")), &flow);
            let g = grant(&flow, 1, node.into());
            sink.claim(&g).await.unwrap();
            write(&sink, &g, 1, rows(0..1)).await
        }
    });
    assert_eq!(join_all(starts).await, vec![committed(1, 0); 8]);
}

#[tokio::test]
async fn a_missing_secret_is_named_in_the_error() {
    let sink = json!({"postgres": {"url": {"env": "TENURE_TEST_NO_SUCH"}, "table": "t"}});
    let Err(reason) = sinks("a/1").handle(&spec("f", sink)) else { panic!() };
    assert_eq!(reason.code, Code::SecretMissing);
    assert!(reason.detail.starts_with("postgres table t (url: TENURE_TEST_NO_SUCH): "), "{reason}");
}

#[tokio::test]
async fn an_unreachable_server_is_reported_after_a_timeout() {
    let db = Db::at("postgres://postgres@127.0.0.1:1/x");
    let start = std::time::Instant::now();
    let Err(ClaimError::Failed(reason)) = db.handle(&sinks("a/1"), "f").claim(&grant("f", 1, 1)).await else {
        panic!()
    };
    assert_eq!(reason.code, Code::SinkUnreachable);
    assert!(reason.detail.starts_with("postgres 127.0.0.1:1/x: "), "{reason}");
    assert!(start.elapsed().as_secs() >= 5, "{:?}", start.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_survive_a_restart_and_a_crash_of_the_server() {
    let own = tokio::task::spawn_blocking(|| Arc::new(Postgres::start())).await.unwrap();
    let url = own.database();
    let db = Db::at(&url);
    let sinks = sinks("a/1");
    let (sink, g) = first_claim(db.handle(&sinks, "f")).await;
    let (done, mut stop) = tokio::sync::oneshot::channel();
    let (count, counted) = tokio::sync::watch::channel(0);
    let writing = tokio::spawn(async move {
        while stop.try_recv().is_err() {
            let seq = *count.borrow() + 1;
            assert_eq!(write(&sink, &g, seq, rows([seq as i64])).await, committed(1, 0), "batch {seq}");
            count.send_replace(seq);
        }
        *count.borrow()
    });
    let makes_progress = async || {
        let before = *counted.borrow();
        eventually("ten more batches are committed", || *counted.borrow() >= before + 10).await;
    };
    let disrupt = async |make: fn(&Postgres)| {
        let own = Arc::clone(&own);
        tokio::task::spawn_blocking(move || make(&own)).await.unwrap();
    };
    makes_progress().await;
    disrupt(Postgres::restart).await;
    makes_progress().await;
    disrupt(|own| {
        own.kill9();
        own.start_again();
    })
    .await;
    makes_progress().await;
    done.send(()).unwrap();
    let batches = writing.await.unwrap();
    let all = own.sql(&url, "SELECT count(*), count(DISTINCT n), max(n) FROM t");
    assert_eq!(all, format!("{batches}|{batches}|{batches}"));
    assert!(server().port() != own.port());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_requires_tls_is_used_with_a_verified_certificate() {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
    let (certificate, key) = (made.cert.pem(), made.signing_key.serialize_pem());
    let root = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(root.path(), &certificate).unwrap();
    let own = tokio::task::spawn_blocking(move || Postgres::start_with_tls(&certificate, &key)).await.unwrap();
    let sinks = sinks("a/1");
    let trusted = Db::at(&format!("{}?sslmode=verify-full&sslrootcert={}", own.url(), root.path().display()));
    let (sink, g) = first_claim(trusted.handle(&sinks, "f")).await;
    assert_eq!(write(&sink, &g, 1, rows(0..3)).await, committed(3, 0));
    let encrypted =
        "SELECT bool_and(ssl) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name LIKE 'tenure%'";
    assert_eq!(own.sql(&own.url(), encrypted), "t");
    let refused = |options: &'static str| {
        let untrusting = Db::at(&format!("{}{options}", own.url()));
        let sink = untrusting.handle(&sinks, "g");
        async move { sink.claim(&grant("g", 1, 1)).await.unwrap_err().to_string() }
    };
    let (plain, unknown) = tokio::join!(refused("?sslmode=disable"), refused("?sslmode=verify-full"));
    assert!(plain.contains("no encryption"), "{plain}");
    assert!(unknown.contains("certificate"), "{unknown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_health_checks_share_one_database_connection() {
    let (db, node) = (Db::new(), sinks("a/1"));
    let (sink, _) = first_claim(db.handle(&node, "f")).await;
    // This function records the connection that it runs on. The check calls it in place of the built-in one.
    db.sql(
        "CREATE TABLE backends (pid int);
         CREATE FUNCTION has_any_column_privilege(regclass, text) RETURNS boolean LANGUAGE sql
             AS 'INSERT INTO backends VALUES (pg_backend_pid()) RETURNING true'",
    );
    for logins in ["1", "2"] {
        let results = join_all((0..64).map(|_| sink.check().unwrap())).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        assert_eq!(db.sql("SELECT count(DISTINCT pid) FROM backends"), logins);
    }
}
