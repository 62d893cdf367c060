//! Contract tests for stored values and for `tenure verify`, which every database sink must pass.

use std::{cmp::Ordering, collections::BTreeMap};

use serde_json::{Value, json};
use tenure_codec::{
    decoder::compare_numbers,
    record::{Batch, Cell},
    timestamp::timestamp,
};
use tenure_connector::sink::Written;
use tenure_document::flow::{Document, reason::Code};
use tenure_verify::{
    databases::OpenSink,
    moment::judge,
    target::{CheckedSink, Claims},
};

use super::{
    TIMEOUT,
    sinks::{Database, at, committed, document, first_claim, open, rows, sinks, spec, write},
};

/// Defines a module `stored` with one test for each guarantee below. The expression must create an empty database for
/// each test.
#[macro_export]
macro_rules! value_contract {
    ($database:expr) => {
        $crate::contract_tests!(stored, $crate::support::values, $database;
            values_are_stored_as_the_manual_says
            round_stores_the_nearest_value_that_the_column_can_hold
            verify_accepts_intact_rows_and_finds_a_duplicate_and_a_hole
        );
    };
}

const MANUAL: &str = include_str!("../../../../docs/sinks/values.md");

/// One row of the manual's table, for one database.
struct Case {
    sql_type: &'static str,
    json: &'static str,
    expected: &'static str,
}

fn cases(kind: &str) -> Vec<Case> {
    let cells = |line: &'static str| Vec::from_iter(line.split('|').skip(1).map(|it| it.trim().trim_matches('`')));
    let table = Vec::from_iter(MANUAL.lines().filter(|line| line.starts_with("| `")).map(cells));
    let column =
        table[0].iter().position(|name| name.to_lowercase().starts_with(kind)).expect("the manual has this sink");
    assert!(table.len() > 20, "the manual has its table");
    table[1..].iter().map(|row| Case { sql_type: row[0], json: row[1], expected: row[column] }).collect()
}

/// True if two texts are the same value of a column. Each database prints numbers and times in its own way.
pub(crate) fn is_same(sql_type: &str, stored: &str, expected: &str) -> bool {
    let time = |text: &str| timestamp(text, true);
    let is_equal = compare_numbers(stored, expected) == Some(Ordering::Equal)
        || time(stored).is_some() && time(stored) == time(expected)
        || stored.eq_ignore_ascii_case(expected);
    stored == expected || sql_type != "text" && is_equal
}

pub(crate) async fn values_are_stored_as_the_manual_says(database: &dyn Database) {
    let (cases, mut wrong) = (cases(&database.kind()), Vec::new());
    let column = |sql_type: &str| json!({ "at": "/v", "type": sql_type });
    let (missing, cases): (Vec<Case>, Vec<Case>) = cases.into_iter().partition(|case| case.expected == "-");
    for case in missing {
        let flow = document("f", database.sink(json!({ "v": column(case.sql_type) })), json!({ "ndjson": {} }));
        assert!(serde_json::from_value::<Document>(flow).unwrap().check().is_err(), "{} exists", case.sql_type);
    }

    // Each case has its own row and its own column.
    let names = Vec::from_iter((0..cases.len()).map(|at| format!("v{at:02}")));
    let mut columns = json!({ "n": column("bigint") });
    names.iter().zip(&cases).for_each(|(name, case)| columns[name] = column(case.sql_type));
    let values = Vec::from_iter(cases.iter().map(|case| serde_json::from_str::<Value>(case.json).unwrap()));
    let numbers = Vec::from_iter((0..cases.len()).map(|at| at.to_string()));
    let row = |at: usize| {
        let mut cells = vec![Cell::Null; cases.len() + 1];
        cells[0] = Cell::Number(&numbers[at]);
        cells[at + 1] = match &values[at] {
            Value::String(text) => Cell::Text(text),
            Value::Bool(value) => Cell::Bool(*value),
            _ => Cell::Number(cases[at].json),
        };
        cells
    };
    let (sink, g) = first_claim(open(&sinks("a/1"), &spec("f", database.sink(columns)))).await;
    let written = write(&sink, &g, 1, Batch { rows: (0..cases.len()).map(row).collect(), ..Batch::default() }).await;
    assert!(matches!(written, Written::Committed { .. }), "{written:?}");
    // PostgreSQL accepts the ambiguous date, and reports how it has read it.
    let warning =
        sink.warnings().into_iter().find(|it| it.code != Code::AmbiguousDate || !it.detail.contains("05/01/2026"));
    assert_eq!(warning, None);

    let selected = Vec::from_iter(["n"].into_iter().chain(names.iter().map(String::as_str)));
    let stored = BTreeMap::from_iter(database.select(&selected).into_iter().map(|row| (row[0].clone(), row)));
    for (at, case) in cases.iter().enumerate() {
        let found = stored.get(&numbers[at]).map_or("Rejected", |row| &row[at + 1]);
        let expected = if case.expected == "Same" { values[at].as_str().unwrap_or(case.json) } else { case.expected };
        if !is_same(case.sql_type, found, expected) {
            wrong.push(format!("{} as {} is {found:?}, not {expected:?}", case.json, case.sql_type));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!(written, committed(stored.len() as u64, (cases.len() - stored.len()) as u64));
}

pub(crate) async fn round_stores_the_nearest_value_that_the_column_can_hold(database: &dyn Database) {
    let mut cases =
        vec![("bigint", "-7.5", "-8"), ("bigint", "0.49", "0"), ("double precision", "0.25000000000000000001", "0.25")];
    // MongoDB has no type with a scale, and its `date` holds a time.
    if database.kind() != "mongodb" {
        cases.extend([("numeric(6,2)", "99.995", "100"), ("date", "2026-01-31T23:30:00-05:00", "2026-01-31")]);
    }
    if ["postgres", "mysql"].contains(&&*database.kind()) {
        cases.extend([
            ("timestamptz(0)", "2026-01-31T13:00:00.5+01:00", "2026-01-31 12:00:01"),
            ("float4", "0.50000000001", "0.5"),
            ("time(0)", "12:59:59.5", "13:00:00"),
        ]);
    }
    let names = Vec::from_iter((0..cases.len()).map(|at| format!("v{at}")));
    let column =
        |(name, case): (&String, &(&str, _, _))| (name.clone(), json!({ "at": "/v", "type": case.0, "round": true }));
    let columns = Value::Object(names.iter().zip(&cases).map(column).collect());
    let (sink, g) = first_claim(open(&sinks("a/1"), &spec("f", database.sink(columns)))).await;
    let row = Vec::from_iter(cases.iter().map(|case| Cell::Text(case.1)));
    assert_eq!(
        write(&sink, &g, 1, Batch { rows: [row].into_iter().collect(), ..Batch::default() }).await,
        committed(1, 0)
    );
    let stored = database.select(&Vec::from_iter(names.iter().map(String::as_str))).remove(0);
    for ((sql_type, given, expected), stored) in cases.into_iter().zip(stored) {
        assert!(is_same(sql_type, &stored, expected), "{given} as {sql_type} is {stored}");
    }
}

pub(crate) async fn verify_accepts_intact_rows_and_finds_a_duplicate_and_a_hole(database: &dyn Database) {
    let sink = database.sink(json!({ "n": { "at": "/n", "type": "bigint" } }));
    let mut flow = document("f", sink, json!({ "ndjson": { "position": { "at": "/n", "order": "increasing" } } }));
    flow["source"]["tcp"]["hello"] = json!("FROM {position}\n");
    let spec = super::spec(&flow.to_string());
    let target = CheckedSink::of([&*spec], &Claims { sequence: Some("n".to_owned()), ..Claims::default() }).remove(0);
    let verify = async || {
        let facts = OpenSink::open(&target.database, TIMEOUT).await.unwrap().read_facts(&target).await.unwrap();
        let report = judge(&target, &facts, None);
        let mut codes = Vec::from_iter(report.findings.iter().filter(|it| it.is_violation()).map(|it| it.code));
        codes.sort_unstable();
        (report.flows[0].rows, codes)
    };
    let (sink, g) = first_claim(open(&sinks("a/1"), &spec)).await;
    assert_eq!(write(&sink, &g, 1, at("3", rows(1..=3))).await, committed(3, 0));
    assert_eq!(Box::pin(verify()).await, (Some(3), vec![]));
    assert_eq!(write(&sink, &g, 2, at("5", rows([3, 5]))).await, committed(2, 0));
    assert_eq!(Box::pin(verify()).await, (Some(5), vec!["duplicate", "hole"]));
}
