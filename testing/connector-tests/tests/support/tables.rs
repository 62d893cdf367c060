//! Contract tests for a sink with several tables, which every sink with `tables` or `collections` must pass.

use std::sync::Arc;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tenure_codec::{
    decoder::{Decoder, Replayer},
    record::Batch,
};
use tenure_connector::{
    committer::MAX_CONSECUTIVE_REJECTED,
    sink::{Written, archive::RejectedOrder},
};
use tenure_document::flow::{Reason, Spec, reason::Code};

use super::{
    archive::{rejected, replaying, texts},
    columns::entry,
    sinks::{
        Database, assert_refuses, at, claim_failure, claimed, committed, document, failure, fenced, first_claim, grant,
        open, rows, sinks, spec, token_in, write,
    },
};

/// Defines modules with one test for each guarantee below. The expression must create an empty database for
/// each test. Add `sql` for a database with columns and foreign keys, and `server` for one that is reached over the
/// network.
#[macro_export]
macro_rules! tables_contract {
    ($database:expr $(, $extra:ident)*) => {
        $crate::contract_tests!(several_tables, $crate::support::tables, $database;
            a_record_is_stored_in_each_table_that_it_matches
            a_record_that_one_table_rejects_is_in_no_table_until_it_is_replayed
            a_table_that_rejects_all_of_its_records_stops_the_flow
            a_former_holder_writes_to_no_table
            an_unusable_table_stops_its_flow_but_no_other
            the_position_is_kept_while_one_table_remains
            every_table_must_recognise_the_repeats_of_a_second_connection
        );
        $($crate::tables_contract!(@$extra $database);)*
    };
    (@sql $database:expr) => {
        $crate::contract_tests!(several_sql_tables, $crate::support::tables, $database;
            tables_are_written_in_the_order_of_the_list
            each_table_is_checked_and_gets_its_missing_columns
        );
    };
    (@server $database:expr) => {
        $crate::contract_tests!(several_remote_tables, $crate::sinks::faults, $database;
            each_table_gets_a_batch_once_if_its_commit_or_the_response_is_lost
        );
    };
}

/// A database in which a flow can write to several tables.
pub(crate) trait Tables: Database {
    /// Like [`Database::select`], for any table.
    fn select_from(&self, table: &str, columns: &[&str]) -> Vec<Vec<String>>;

    /// Returns the rows of a table, with spaces between their values.
    fn stored(&self, table: &str, columns: &[&str]) -> Vec<String> {
        self.select_from(table, columns).iter().map(|row| row.join(" ")).collect()
    }

    /// Returns the values of column `n` in each of these tables.
    fn numbers_in<const N: usize>(&self, tables: [&str; N]) -> [String; N] {
        tables.map(|table| self.stored(table, &["n"]).join(" "))
    }
}

/// Returns an entry of `tables` with integer columns that are named after the record's fields.
pub(crate) fn table(name: &str, columns: &[&str], mut settings: Value) -> Value {
    let column = |name: &&str| ((*name).to_owned(), json!({ "at": format!("/{name}"), "type": "bigint" }));
    (settings["table"], settings["columns"]) = (json!(name), Value::Object(columns.iter().map(column).collect()));
    settings
}

fn routed_sink(database: &impl Database, entries: &[Value]) -> Value {
    let (mut sink, kind) = (database.sink(json!({})), database.kind());
    let (noun, columns) = if kind == "mongodb" { ("collection", "fields") } else { ("table", "columns") };
    let entries = json!(entries).to_string().replace("\"table\"", &format!("{noun:?}"));
    let settings = sink[kind].as_object_mut().unwrap();
    settings.remove(noun);
    settings.insert(format!("{noun}s"), entries.replace("\"columns\"", &format!("{columns:?}")).parse().unwrap());
    sink
}

pub(crate) fn routed(database: &impl Database, flow: &str, entries: &[Value]) -> Arc<Spec> {
    spec(flow, routed_sink(database, entries))
}

/// Returns the batch that a flow makes of these records.
pub(crate) fn decoded(flow: &Spec, records: impl IntoIterator<Item = Value>) -> Batch {
    let (mut decoder, mut batch) = (Decoder::new(flow, None), Batch::default());
    for record in records {
        decoder.next(&mut format!("{record}\n").as_bytes(), &mut batch).unwrap();
    }
    batch
}

pub(crate) fn numbered(flow: &Spec, numbers: impl IntoIterator<Item = i64>) -> Batch {
    decoded(flow, numbers.into_iter().map(|n| json!({ "n": n })))
}

/// Returns the entries for tables that have the column `n`, and take every record.
pub(crate) fn plain(names: &[&str]) -> Vec<Value> {
    names.iter().map(|name| table(name, &["n"], json!({}))).collect()
}

pub(crate) async fn a_record_is_stored_in_each_table_that_it_matches(database: &impl Tables) {
    let latest = json!({ "where": { "/type": "quote" }, "key": ["id"], "on_conflict": "merge", "newer_by": "n" });
    let entries = [
        table("trades", &["n", "size"], json!({ "where": { "/type": "trade" } })),
        table("quotes", &["id", "n", "bid", "ask"], latest),
        table("t", &["n"], json!({ "where": { "/type": ["trade", "bar"] } })),
    ];
    let (node, flow) = (sinks("a/1"), routed(database, "f", &entries));
    let (sink, f) = first_claim(open(&node, &flow)).await;
    let (other, g) = (database.handle(&node, "g"), grant("g", 1, 1));
    other.claim(&g).await.unwrap();
    let records = [
        json!({ "type": "trade", "n": 1, "size": 10 }),
        json!({ "type": "quote", "n": 2, "id": 7, "bid": 20, "ask": 21, "size": "not a number" }),
        json!({ "type": "heartbeat", "n": 3 }),
        json!({ "type": "bar", "n": 4 }),
        json!({ "type": "quote", "n": 5, "id": 7, "bid": 19 }),
        json!({ "type": "trade", "n": 6 }),
    ];
    let together = [write(&sink, &f, 1, decoded(&flow, records)), write(&other, &g, 1, rows([100]))];
    assert_eq!(join_all(together).await, [committed(5, 0), committed(1, 0)]);
    let older = [json!({ "type": "quote", "n": 4, "id": 7, "bid": 0 }), json!({ "type": "bar", "n": 8 })];
    assert_eq!(write(&sink, &f, 2, decoded(&flow, older)).await, committed(1, 0));
    assert_eq!(database.stored("trades", &["n", "size"]), ["1 10", "6 NULL"]);
    assert_eq!(database.stored("quotes", &["id", "n", "bid", "ask"]), ["7 5 19 21"]);
    assert_eq!(database.numbers(), [1, 4, 6, 8, 100]);
}

pub(crate) async fn a_record_that_one_table_rejects_is_in_no_table_until_it_is_replayed(database: &impl Tables) {
    let with = |settings| {
        let entries = [plain(&["head"]), vec![table("keyed", &["n", "id"], settings)], plain(&["tail"])];
        routed(database, "f", &entries.concat())
    };
    let (flow, tables) = (with(json!({ "key": ["id"] })), ["head", "keyed", "tail"]);
    let (sink, f) = first_claim(open(&sinks("a/1"), &flow)).await;
    // The server rejects the second record, and the sink itself rejects the third.
    let ids = [json!(1), json!(1), Value::Null, json!(4)];
    let records = (1..).zip(ids).map(|(n, id)| json!({ "n": n, "id": id }));
    assert_eq!(write(&sink, &f, 1, decoded(&flow, records)).await, committed(2, 2));
    assert_eq!(database.numbers_in(tables), ["1 4"; 3]);
    let kept = rejected(&sink, "f", RejectedOrder::OldestFirst).await;
    assert_eq!(texts(&kept)[0], r#"{"head.n":2,"keyed.id":1,"keyed.n":2,"tail.n":2}"#);
    assert!(kept.len() == 2 && kept.iter().all(|it| it.record.error.contains(" keyed: ")), "{kept:?}");

    let flow = with(json!({ "key": ["id"], "on_conflict": "update" }));
    let (sink, f) = (open(&sinks("a/1"), &flow), grant("f", 2, 2));
    sink.claim(&f).await.unwrap();
    for (seq, expected) in [(2, committed(1, 1)), (3, committed(0, 1))] {
        let (kept, mut batch) = (rejected(&sink, "f", RejectedOrder::OldestFirst).await, Batch::default());
        kept.iter().for_each(|it| assert_eq!(Replayer::new(&flow).replay(it.record.clone(), &mut batch), 0));
        assert_eq!(write(&sink, &f, seq, replaying(&kept, batch)).await, expected);
        assert_eq!(database.numbers_in(tables), ["1 2 4", "2 4", "1 2 4"]);
    }
}

pub(crate) async fn a_table_that_rejects_all_of_its_records_stops_the_flow(database: &impl Tables) {
    let with = |name| {
        let keyed = table(name, &["n", "id"], json!({ "where": { "/type": "trade" }, "key": ["id"] }));
        routed(database, "f", &[table("t", &["n"], json!({ "where": { "/type": "good" } })), keyed])
    };
    let flow = with("trades");
    let node = sinks("a/1");
    let (sink, f) = first_claim(open(&node, &flow)).await;
    let (bad, allowed) = (json!({ "type": "trade", "n": 3, "id": null }), MAX_CONSECUTIVE_REJECTED - 1);
    let beside_a_good_one = |record: &Value, count| {
        decoded(&flow, std::iter::repeat_n(record.clone(), count).chain([json!({ "type": "good", "n": 1 })]))
    };
    let batches = [(&bad, allowed), (&json!({ "type": "trade", "n": 2, "id": 2 }), 1), (&bad, allowed), (&bad, 0)];
    for (seq, (record, count)) in (1..).zip(batches) {
        let rejected = if *record == bad { count as u64 } else { 0 };
        let expected = committed(count as u64 + 1 - rejected, rejected);
        assert_eq!(write(&sink, &f, seq, beside_a_good_one(record, count)).await, expected);
    }
    // The count survives a restart of the flow.
    let (sink, f) = (open(&node, &flow), grant("f", 2, 1));
    sink.claim(&f).await.unwrap();
    let reason = failure(write(&sink, &f, 5, beside_a_good_one(&bad, 1)).await);
    assert_refuses(&reason, "100 consecutive records for ");
    assert!(reason.detail.contains(" trades were rejected; last error: "), "{reason}");
    assert_eq!(database.numbers_in(["t", "trades"]), ["1 1 1 1", "2"]);

    // A table that replaces the failing one starts with its own count.
    let flow = with("others");
    let (sink, f) = (open(&node, &flow), grant("f", 3, 1));
    sink.claim(&f).await.unwrap();
    assert_eq!(write(&sink, &f, 5, decoded(&flow, [bad.clone()])).await, committed(0, 1));
}

pub(crate) async fn a_former_holder_writes_to_no_table(database: &impl Tables) {
    let flow = routed(database, "f", &plain(&["a", "b"]));
    let (old, first) = first_claim(open(&sinks("a/1"), &flow)).await;
    assert_eq!(write(&old, &first, 1, at("1", numbered(&flow, [1]))).await, committed(1, 0));
    let (new, second) = (open(&sinks("b/1"), &flow), grant("f", 2, 2));
    assert_eq!(new.claim(&second).await, claimed(1, Some("1")));
    assert_eq!(write(&old, &first, 2, at("2", numbered(&flow, [2]))).await, fenced(2));
    assert_eq!(write(&new, &second, 2, at("3", numbered(&flow, [2, 3]))).await, committed(2, 0));
    assert_eq!(database.numbers_in(["a", "b"]), ["1 2 3"; 2]);
}

#[track_caller]
fn assert_names_t(reason: &Reason) {
    assert!(reason.code == Code::SinkRefuses && reason.detail.split([' ', ':']).any(|word| word == "t"), "{reason}");
}

pub(crate) async fn an_unusable_table_stops_its_flow_but_no_other(database: &impl Tables) {
    let node = sinks("a/1");
    let flows = [("f", ["a", "t"]), ("g", ["a", "b"])].map(|(id, tables)| routed(database, id, &plain(&tables)));
    let [(broken, f), (other, g)] = [0, 1].map(|at| (open(&node, &flows[at]), grant(flows[at].id.as_str(), 1, 1)));
    broken.claim(&f).await.unwrap();
    other.claim(&g).await.unwrap();
    database.break_table();
    let writes =
        [write(&broken, &f, 1, at("1", numbered(&flows[0], [1]))), write(&other, &g, 1, numbered(&flows[1], [2]))];
    let [failed, stored]: [Written; 2] = join_all(writes).await.try_into().unwrap();
    assert_names_t(&failure(failed));
    assert_eq!((stored, database.numbers_in(["a", "b"])), (committed(1, 0), ["2", "2"].map(String::from)));

    assert_names_t(&claim_failure(&open(&sinks("b/1"), &flows[0]), 2).await);
    assert_eq!(token_in(database, &node).await, Some(f.token));
}

pub(crate) async fn the_position_is_kept_while_one_table_remains(database: &impl Tables) {
    let (node, single) =
        (sinks("a/1"), |name| spec("f", database.other_table(name, plain(&[name])[0]["columns"].clone())));
    let listed = |names: &[&str]| routed(database, "f", &plain(names));
    let steps = [
        (single("a"), None),
        (listed(&["b", "a"]), Some("1")),
        (listed(&["a", "c", "b"]), Some("2")),
        (listed(&["c", "b"]), Some("3")),
        (single("b"), Some("4")),
        (listed(&["d", "e"]), None),
        (single("a"), Some("3")),
    ];
    for (seq, (flow, position)) in (1..).zip(steps) {
        let (sink, f) = (open(&node, &flow), grant("f", seq, seq.into()));
        assert_eq!(sink.claim(&f).await, claimed(seq - 1, position), "step {seq}");
        assert_eq!(write(&sink, &f, seq, at(&seq.to_string(), numbered(&flow, [seq as i64]))).await, committed(1, 0));
    }
}

pub(crate) async fn every_table_must_recognise_the_repeats_of_a_second_connection(database: &impl Tables) {
    let with = |key: Value| {
        let entries = [
            table("a", &["n"], json!({ "on_conflict": "skip", "key": ["n"] })),
            table("b", &["n"], json!({ "on_conflict": "skip", "key": key, "where": { "/n": [2, 3] } })),
        ];
        let mut flow = document("f", routed_sink(database, &entries), json!({ "ndjson": {} }));
        flow["continuity"] = json!({ "mode": "overlap" });
        super::spec(&flow.to_string())
    };
    assert_refuses(&claim_failure(&open(&sinks("a/1"), &with(json!([]))), 1).await, " b does not exist");
    let flow = with(json!(["n"]));
    let (sink, f) = first_claim(open(&sinks("a/1"), &flow)).await;
    assert_eq!(write(&sink, &f, 1, numbered(&flow, [1, 2])).await, committed(2, 0));
    assert_eq!(write(&sink, &f, 2, numbered(&flow, [1, 2, 4])).await, committed(1, 0));
    assert_eq!(database.numbers_in(["a", "b"]), ["1 2 4", "2"]);
}

pub(crate) async fn tables_are_written_in_the_order_of_the_list(database: &impl Tables) {
    database.run("CREATE TABLE parent (n bigint PRIMARY KEY)");
    database.run("CREATE TABLE child (n bigint, FOREIGN KEY (n) REFERENCES parent (n))");
    let entries = ["parent", "child"].map(|name| table(name, &["n"], json!({ "where": { "/type": name } })));
    let (node, flow) = (sinks("a/1"), routed(database, "f", &entries));
    let (sink, f) = first_claim(open(&node, &flow)).await;
    // This many parents are sent with `COPY` in PostgreSQL, and the child with `INSERT`.
    let parents = (1..=2000).map(|n| json!({ "type": "parent", "n": n }));
    let records = [json!({ "type": "child", "n": 2000 })].into_iter().chain(parents);
    assert_eq!(write(&sink, &f, 1, decoded(&flow, records)).await, committed(2001, 0));
    assert_eq!(database.numbers_in(["child"]), ["2000"]);
}

pub(crate) async fn each_table_is_checked_and_gets_its_missing_columns(database: &impl Tables) {
    database.create_table("old");
    let with = |adds: bool| {
        routed(
            database,
            "f",
            &[table("fresh", &["n"], json!({})), table("old", &["n"], json!({ "add_columns": adds }))],
        )
    };
    let (sink, flow) = (open(&sinks("a/1"), &with(false)), with(true));
    let checks = sink.archive().unwrap().missing_columns(vec![with(false)]).await.unwrap();
    assert_eq!(checks, [entry("f", "fresh", &[], true), entry("f", "old", &["n"], false)]);
    assert_refuses(&claim_failure(&sink, 1).await, "table old has no column \"n\"");
    let (sink, f) = first_claim(open(&sinks("a/1"), &flow)).await;
    assert_eq!(write(&sink, &f, 1, numbered(&flow, [5])).await, committed(1, 0));
    assert_eq!(database.stored("fresh", &["n"]), ["5"]);
    assert!(database.stored("old", &["n"]).contains(&"5".to_owned()));
}
