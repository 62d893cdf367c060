//! Compares what DuckDB reads from the sink's files with what it makes of the same text. Run with `--nocapture` to see
//! the table.

use serde_json::json;
use tenure_codec::record::{Batch, Cell};
use tenure_connector::committer::MAX_CONSECUTIVE_REJECTED;

use super::{Lake, SERVER};
use crate::support::sinks::{assert_refuses, committed, failure, first_claim, text_rows, write};

const REJECTED: &str = "(rejected)";
const SAME: &str = "(same)";

/// For each type, texts and what the sink must store for them.
#[rustfmt::skip]
const VALUES: &[(&str, &[(&str, &str)])] = &[
    ("bigint", &[("-9223372036854775808", SAME), ("7.6", REJECTED), (" 7 ", "7"), ("1e3", "1000"), ("abc", REJECTED),
        ("9223372036854775808", REJECTED), ("", REJECTED)]),
    ("integer", &[("2147483648", REJECTED), ("-2147483648", SAME)]),
    ("boolean", &[("TRUE", "true"), ("2", REJECTED), ("no", "false")]),
    ("double", &[("0.30000000000000004", SAME), ("1e400", REJECTED), ("1e-400", REJECTED), ("NaN", "nan"),
        ("9007199254740993", "9007199254740992.0")]),
    ("numeric(6,2)", &[("1234.5", "1234.50"), ("1.005", REJECTED), ("-.050", "-0.05"), ("10000", REJECTED)]),
    ("numeric(38,10)", &[("-9999999999999999999999999999.9999999999", SAME), ("1e28", REJECTED), ("0", "0.0000000000")]),
    ("text", &[(r"é🦀 '\", SAME), ("", SAME)]),
    ("json", &[(r#"{"a": [0.12345678901234567891]}"#, SAME)]),
    ("date", &[("1969-12-31", SAME), ("31.01.2026", "2026-01-31"), ("05/01/26", REJECTED), ("2026-02-31", REJECTED),
        ("2026-01-31 12:00:00", REJECTED)]),
    ("timestamptz", &[("2026-01-31T12:00:00.5+02:00", "2026-01-31 10:00:00.5+00"), ("1769860800", REJECTED),
        ("1960-01-01 00:00:00 UTC", "1960-01-01 00:00:00+00"), ("Sat, 31 Jan 2026 12:00:00 GMT", "2026-01-31 12:00:00+00"),
        ("2026-01-31T12:00:00.123456123Z", "2026-01-31 12:00:00.123456+00")]),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duckdb_reads_the_expected_value_for_each_column_type() {
    for (sql_type, values) in VALUES {
        let lake = Lake::on(&SERVER);
        let columns = json!({ "given": "/given", "v": { "at": "/v", "type": sql_type } });
        let (sink, g) = first_claim(lake.open(json!({ "columns": columns }))).await;
        let cell = |text| if *sql_type == "json" { Cell::Json(text) } else { Cell::Text(text) };
        let rows = [[Cell::Null; 2]].into_iter().chain(values.iter().map(|(text, _)| [Cell::Text(text), cell(text)]));
        let rejected = values.iter().filter(|(_, expected)| *expected == REJECTED).count() as u64;
        let written = write(&sink, &g, 1, Batch { rows: rows.collect(), ..Batch::default() }).await;
        assert_eq!(written, committed(values.len() as u64 + 1 - rejected, rejected), "{sql_type}");

        let mut sql = format!(
            "CREATE VIEW t AS FROM 't/*/*.parquet'; \
             SELECT v, typeof(v) = typeof(NULL::{sql_type}) FROM t WHERE given IS NULL"
        );
        for (text, _) in *values {
            sql += &format!(
                "; SELECT (SELECT v FROM t WHERE given = $${text}$$)::text, try_cast($${text}$$ AS {sql_type})::text"
            );
        }
        let output = SERVER.query(&lake.bucket, &sql);
        let output = output.strip_prefix("NULL\ttrue\n").expect(&output).replace("NULL", REJECTED);
        assert_eq!(output.lines().count(), values.len());
        for (line, &(text, expected)) in output.lines().zip(*values) {
            let (stored, own) = line.split_once('\t').unwrap();
            println!("{sql_type:15} {:34} sink: {stored:30} DuckDB: {own}", format!("{text:?}"));
            assert_eq!(stored, if expected == SAME { text } else { expected });
            assert!(stored == own || [stored, own].contains(&REJECTED));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_stops_after_100_consecutive_rejected_values() {
    let (sink, g) = first_claim(Lake::on(&SERVER).open(json!({ "empty_as_null": true }))).await;
    let allowed = MAX_CONSECUTIVE_REJECTED - 1;
    assert_eq!(write(&sink, &g, 1, text_rows([[""]])).await, committed(1, 0));
    assert_eq!(write(&sink, &g, 2, text_rows(vec![["7.6"]; allowed])).await, committed(0, allowed as u64));
    assert_refuses(&failure(write(&sink, &g, 3, text_rows([["7.6"]])).await), "100 consecutive records");
}
