//! Contract tests for tables that hold the latest value for each key, which every sink with `on_conflict` must pass.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tenure_codec::record::{Batch, Cell, Rows};
use tenure_connector::sink::Written;
use tenure_document::moment::Rng;

use super::sinks::{
    Claim, Database, assert_refuses, claim_failure, committed, first_claim, grant, open, sinks, spec, write,
};

/// Defines a module `latest` with one test for each guarantee below. The expression must create an empty database for
/// each test.
#[macro_export]
macro_rules! latest_contract {
    ($database:expr) => {
        $crate::contract_tests!(latest, $crate::support::latest, $database;
            a_key_of_two_columns_identifies_a_row
            a_key_is_refused_until_the_existing_table_has_it
            merge_keeps_missing_fields_and_clears_null_ones
            merge_leaves_the_missing_fields_of_a_new_row_to_the_defaults
            newer_by_skips_and_counts_older_records
            batches_have_the_same_effect_as_their_records_one_by_one
        );
    };
}

const COLUMNS: [&str; 5] = ["id", "symbol", "bid", "ask", "seq"];

/// Returns a sink for the table `t` with [`COLUMNS`], the key `[id, symbol]` and the given settings.
fn sink(database: &dyn Database, settings: &Value) -> Value {
    let column = |name: &str| match name {
        "symbol" => json!("/symbol"),
        _ => json!({ "at": format!("/{name}"), "type": "bigint" }),
    };
    let mut sink =
        database.sink(Value::Object(COLUMNS.map(|name| (name.to_owned(), column(name))).into_iter().collect()));
    let own = &mut sink[database.kind()];
    own["key"] = json!(["id", "symbol"]);
    settings.as_object().unwrap().iter().for_each(|(name, value)| own[name] = value.clone());
    sink
}

async fn claim(database: &dyn Database, settings: Value) -> Claim {
    first_claim(open(&sinks("a/1"), &spec("f", sink(database, &settings)))).await
}

/// Returns a batch with a row for each record. A record has the values of [`COLUMNS`], where `-` is a missing field.
fn batch(records: &[&str]) -> Batch {
    // The cells are in the order of the document's columns, which JSON sorts by name.
    let mut names = COLUMNS;
    names.sort_unstable();
    let mut rows = Rows::default();
    for record in records {
        rows.add(COLUMNS.len());
        for (name, value) in COLUMNS.iter().zip(record.split(' ')).filter(|(_, value)| *value != "-") {
            let cell = if value == "NULL" { Cell::Null } else { Cell::Text(value) };
            rows.set(names.iter().position(|it| it == name).unwrap(), cell);
        }
    }
    Batch { rows, ..Batch::default() }
}

async fn send((sink, grant): &Claim, seq: u64, records: &[&str]) -> Written {
    write(sink, grant, seq, batch(records)).await
}

fn stored(database: &dyn Database) -> Vec<String> {
    let mut rows = Vec::from_iter(database.select(&COLUMNS).iter().map(|row| row.join(" ")));
    rows.sort();
    rows
}

pub(crate) async fn a_key_of_two_columns_identifies_a_row(database: &dyn Database) {
    let flow = claim(database, json!({ "on_conflict": "update" })).await;
    assert_eq!(send(&flow, 1, &["1 a 10 11 1", "1 b 20 21 1", "2 a 30 31 1", "1 a 12 13 2"]).await, committed(4, 0));
    assert_eq!(send(&flow, 2, &["1 b 19 - 3", "- b 0 0 4", "1 NULL 0 0 4"]).await, committed(1, 2));
    assert_eq!(stored(database), ["1 a 12 13 2", "1 b 19 NULL 3", "2 a 30 31 1"]);

    let (plain, g) = (open(&sinks("b/1"), &spec("g", sink(database, &json!({})))), grant("g", 1, 1));
    plain.claim(&g).await.unwrap();
    assert_eq!(send(&(plain, g), 1, &["2 a 0 0 0", "2 b 0 0 0"]).await, committed(1, 1));
}

pub(crate) async fn a_key_is_refused_until_the_existing_table_has_it(database: &dyn Database) {
    claim(database, json!({ "key": ["id"] })).await;
    let two_columns = open(&sinks("a/1"), &spec("f", sink(database, &json!({}))));
    assert_refuses(&claim_failure(&two_columns, 2).await, "unique index on (id, symbol); create one");
    database.drop_table("t");
    claim_again(database, json!({ "key": ["symbol", "id"] }), 3).await;
    two_columns.claim(&grant("f", 4, 4)).await.unwrap();
}

async fn claim_again(database: &dyn Database, settings: Value, epoch: u64) -> Claim {
    let (sink, g) = (open(&sinks("a/1"), &spec("f", sink(database, &settings))), grant("f", epoch, epoch.into()));
    sink.claim(&g).await.unwrap();
    (sink, g)
}

pub(crate) async fn merge_keeps_missing_fields_and_clears_null_ones(database: &dyn Database) {
    // A record must not need a value for a required column that it does not change.
    let mut settings = sink(database, &json!({ "on_conflict": "merge" }));
    if database.kind() != "mongodb" {
        settings[database.kind()]["columns"]["seq"]["type"] = json!("bigint not null");
    }
    let flow = first_claim(open(&sinks("a/1"), &spec("f", settings))).await;
    assert_eq!(send(&flow, 1, &["1 a 10 11 1", "2 a 20 21 1", "2 a - 22 -"]).await, committed(3, 0));
    assert_eq!(
        send(&flow, 2, &["1 a 9 - -", "2 a NULL - 2", "3 a - 31 1", "3 a 30 NULL -", "3 a - - -"]).await,
        committed(5, 0)
    );
    assert_eq!(stored(database), ["1 a 9 11 1", "2 a NULL 22 2", "3 a 30 NULL 1"]);
    if database.kind() != "mongodb" {
        assert_eq!(send(&flow, 3, &["4 a 40 41 -", "1 a - - NULL", "1 a 8 - -"]).await, committed(1, 2));
        assert_eq!(stored(database), ["1 a 8 11 1", "2 a NULL 22 2", "3 a 30 NULL 1"]);
    }
}

pub(crate) async fn merge_leaves_the_missing_fields_of_a_new_row_to_the_defaults(database: &dyn Database) {
    let kind = database.kind();
    // MongoDB has no defaults.
    let [bid, ask] = if kind == "mongodb" { ["NULL"; 2] } else { ["7", "3"] };
    if kind != "mongodb" {
        database.run(
            "CREATE TABLE t (id bigint, symbol varchar(8), bid bigint NOT NULL DEFAULT 7, ask bigint DEFAULT (1 + 2), \
             seq bigint, PRIMARY KEY (id, symbol))",
        );
    }
    let flow = claim(database, json!({ "on_conflict": "merge" })).await;
    assert_eq!(send(&flow, 1, &["1 a - - -", "2 a 20 NULL 1", "3 a - 31 1", "3 a - - 2"]).await, committed(4, 0));
    assert_eq!(send(&flow, 2, &["2 a - - 2", "3 a - - 3"]).await, committed(2, 0));
    assert_eq!(stored(database), [format!("1 a {bid} {ask} NULL"), "2 a 20 NULL 2".into(), format!("3 a {bid} 31 3")]);
    if kind == "postgres" || kind == "mysql" {
        database.run("ALTER TABLE t ALTER COLUMN bid SET DEFAULT 8");
        assert_eq!(send(&flow, 3, &["4 a - - 1"]).await, committed(1, 0));
        assert_eq!(stored(database)[3], "4 a 8 3 1");
    }
    if kind == "postgres" {
        database.run("ALTER TABLE t ALTER bid DROP DEFAULT, ALTER bid ADD GENERATED BY DEFAULT AS IDENTITY (START 50)");
        assert_eq!(send(&flow, 4, &["4 a - - 2", "5 a - - 1"]).await, committed(2, 0));
        assert_eq!(stored(database)[3..], ["4 a 8 3 2", "5 a 50 3 1"]);
    }
}

pub(crate) async fn newer_by_skips_and_counts_older_records(database: &dyn Database) {
    let (node, settings) = (sinks("a/1"), json!({ "on_conflict": "update", "newer_by": "seq" }));
    let flows = ["f", "g"].map(|flow| (open(&node, &spec(flow, sink(database, &settings))), grant(flow, 1, 1)));
    for (sink, grant) in &flows {
        sink.claim(grant).await.unwrap();
    }
    let [f, g] = &flows;
    assert_eq!(send(f, 1, &["1 a 1 1 10", "1 a 2 2 9", "2 a 1 1 5", "2 a 1 1 5"]).await, committed(3, 0));
    let together = [send(f, 2, &["1 a 3 3 9", "1 a 4 4 -", "1 a 5 5 1"]), send(g, 1, &["2 a 6 - 5", "2 a 7 7 4"])];
    assert_eq!(join_all(together).await, [committed(0, 1), committed(1, 0)]);
    assert_eq!(stored(database), ["1 a 1 1 10", "2 a 6 NULL 5"]);
}

pub(crate) async fn batches_have_the_same_effect_as_their_records_one_by_one(database: &dyn Database) {
    let flow = claim(database, json!({ "on_conflict": "merge", "newer_by": "seq" })).await;
    let (mut rng, mut expected) = (Rng::from_seed(71), BTreeMap::<u64, (u64, [String; 2])>::new());
    for seq in 1..=8 {
        let (mut records, mut applied) = (Vec::new(), 0);
        for _ in 0..30 {
            let (id, version) = (rng.below(6), seq * 3 + rng.below(8));
            let values = [(); 2].map(|()| match rng.below(4) {
                0 => "NULL".to_owned(),
                1 => rng.below(1000).to_string(),
                _ => "-".to_owned(),
            });
            records.push(format!("{id} a {} {version}", values.join(" ")));
            let row = expected.entry(id).or_insert_with(|| (0, ["NULL", "NULL"].map(str::to_owned)));
            if version >= row.0 {
                (row.0, applied) = (version, applied + 1);
                row.1.iter_mut().zip(values).filter(|(_, new)| new != "-").for_each(|(old, new)| *old = new);
            }
        }
        let records = Vec::from_iter(records.iter().map(String::as_str));
        assert_eq!(send(&flow, seq, &records).await, committed(applied, 0));
        let rows = expected.iter().map(|(id, (version, values))| format!("{id} a {} {version}", values.join(" ")));
        assert_eq!(stored(database), Vec::from_iter(rows), "{records:?}");
    }
}
