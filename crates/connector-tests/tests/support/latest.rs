//! Contract tests for tables that hold the latest value for each key, which every sink with `on_conflict` must pass.

use serde_json::{Value, json};
use tenure_codec::record::{Batch, Cell, Rows};
use tenure_pipeline::sink::Written;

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
    assert_eq!(send(&flow, 2, &["1 b 19 - 3"]).await, committed(1, 0));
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
