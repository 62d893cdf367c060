//! Tests that each stored value equals PostgreSQL's own conversion of the same text, regardless of the database's
//! settings and of the table's other columns.

use serde_json::json;
use tenure_testbed::feed::RecordFeed;

use super::harness::{Node, server, spec_with, until};

const METHODS: [&str; 4] = ["binary", "text", "insert", "shared"];

/// The test cases: a column type, a value as JSON, and the same value as an SQL literal.
const VALUES: &[(&str, &str, &str)] = &[
    ("numeric", "12345678901234567.89", "12345678901234567.89"),
    ("numeric", "0.1234567890123456789", "0.1234567890123456789"),
    ("numeric", "\" -1.50\"", "-1.50"),
    ("numeric", "1e3", "1000"),
    ("numeric(10,2)", "1.239", "1.24"),
    ("text", "100.00", "100.00"),
    ("text", "18446744073709551616", "18446744073709551616"),
    ("text", "{\"b\":1, \"a\":0.10}", "{\"b\":1, \"a\":0.10}"),
    ("text", "true", "true"),
    ("jsonb", "{\"wei\":123456789012345678901234567890}", "{\"wei\":123456789012345678901234567890}"),
    ("json", "99999999999999.99", "99999999999999.99"),
    ("bigint", "12.0", "12"),
    ("bigint", "1e3", "1000"),
    ("bigint", "9007199254740993.0", "9007199254740993"),
    ("integer", "\"7\"", "7"),
    ("boolean", "\"yes\"", "yes"),
    ("boolean", "\"N\"", "no"),
    ("real", "0.1", "0.1"),
    ("double precision", "1e-300", "1e-300"),
    ("timestamptz", "\"2026-07-01T12:00:00\"", "2026-07-01 12:00:00+00"),
    ("timestamptz", "\"2026-07-01 12:00:00+02:00\"", "2026-07-01 10:00:00+00"),
    ("timestamptz", "\"2026-07-01T12:00:00.1234567Z\"", "2026-07-01 12:00:00.1234567+00"),
    ("timestamptz(3)", "\"2026-07-01T12:00:00.1239\"", "2026-07-01 12:00:00.1239+00"),
    ("timestamptz", "\"0001-01-01T00:00:00+01:00\"", "0001-01-01 00:00:00+01"),
    ("timestamptz", "\"infinity\"", "infinity"),
    ("timestamptz", "\"2026/07/01 12:00:00\"", "2026-07-01 12:00:00+00"),
    ("timestamptz", "\"Wed, 01 Jul 2026 12:00:00 GMT\"", "2026-07-01 12:00:00+00"),
    ("timestamptz", "\"20260701T120000Z\"", "2026-07-01 12:00:00+00"),
    ("timestamptz", "\"2026-7-1 9:05\"", "2026-07-01 09:05:00+00"),
    ("timestamptz", "\"2026-07-01 02:00 PM Europe/Berlin\"", "2026-07-01 12:00:00+00"),
    ("timestamptz[]", "[\"2026-07-01 12:00\"]", "{2026-07-01 12:00:00+00}"),
    ("timestamptz[]", "\"{2026-07-01 12:00}\"", "{2026-07-01 12:00:00+00}"),
    ("tstzrange", "\"[2026-07-01 12:00, infinity)\"", "[2026-07-01 12:00:00+00, infinity)"),
    ("timetz", "\"12:00\"", "12:00:00+00"),
    ("lately", "\"2026-07-01 12:00\"", "2026-07-01 12:00:00+00"),
    ("stamp", "\"(2026-07-01 12:00)\"", "(2026-07-01 12:00:00+00)"),
    ("timestamp", "\"2026-07-01T12:00:00\"", "2026-07-01 12:00:00"),
    ("date", "\"2026-01-05\"", "2026-01-05"),
    ("date", "\"2026-01-05T23:30:00.000Z\"", "2026-01-05"),
    ("date", "\"20260105\"", "2026-01-05"),
    ("date", "\"2026-01-05T23:30:00,5\"", "2026-01-05"),
    ("interval day", "5", "5 days"),
    ("interval minute to second", "\"12:34\"", "00:12:34"),
    ("interval day[]", "[5]", "{5 days}"),
    ("uuid", "\"1-2345678123412341234123456789abc\"", "12345678-1234-1234-1234-123456789abc"),
    ("time", "\"12:30:00\"", "12:30:00"),
    ("char(5)", "\"ab\"", "ab"),
    ("varchar(5)", "\"grün\"", "grün"),
    ("uuid", "\"12345678-1234-1234-1234-123456789abc\"", "12345678-1234-1234-1234-123456789abc"),
    ("inet", "\"10.0.0.1\"", "10.0.0.1"),
    ("mood", "\"sad\"", "sad"),
    ("positive", "5.0", "5"),
    ("text[]", "[\"a\", \"b c\", null, 1.50]", "{a,\"b c\",NULL,1.50}"),
    ("integer[]", "[[1,2],[3,4]]", "{{1,2},{3,4}}"),
    ("inet[]", "[\"10.0.0.1\", null]", "{10.0.0.1,NULL}"),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_value_equals_the_result_of_casting_the_same_text_in_postgres() {
    let url = server().database();
    let name = url.rsplit_once('/').unwrap().1;
    server().sql(
        &url,
        &format!(
            "ALTER DATABASE {name} SET timezone = 'Europe/Berlin'; ALTER DATABASE {name} SET datestyle = 'SQL, DMY';
             CREATE TYPE mood AS ENUM ('sad', 'glad'); CREATE DOMAIN positive AS bigint CHECK (VALUE > 0);
             CREATE DOMAIN moment AS timestamptz; CREATE DOMAIN lately AS moment CHECK (VALUE > '2020-01-01');
             CREATE TYPE stamp AS (at timestamptz)"
        ),
    );
    let (node, mut running, mut wrong) = (Node::new("values"), Vec::new(), Vec::new());
    let mut feeds = Vec::new();
    // Test each type with binary `COPY`, with text `COPY` and with `INSERT`. A column whose values only PostgreSQL can
    // parse requires the text format. Row-level security that the role bypasses rules out `INSERT`, and `on_conflict`
    // always uses it. The remaining tables linger, so that they share a transaction and use `INSERT` wherever it is
    // allowed.
    for (number, (sql_type, value, _)) in VALUES.iter().enumerate() {
        for method in METHODS {
            let (table, beside) = (format!("t{number}_{method}"), if method == "text" { ", ip inet" } else { "" });
            let create = format!("CREATE TABLE {table} (seq bigint, v {sql_type}{beside})");
            let security = if method == "shared" { "DISABLE" } else { "ENABLE" };
            server().sql(&url, &format!("{create}; ALTER TABLE {table} {security} ROW LEVEL SECURITY"));
            let feed = RecordFeed::resuming();
            feed.append(|seq| format!("{{\"seq\":{seq},\"v\":{value},\"ip\":\"::1\"}}"));
            let columns = if beside.is_empty() { json!({"v": "/v"}) } else { json!({"v": "/v", "ip": "/ip"}) };
            let (on_conflict, linger) = ((method == "insert").then_some("skip"), (method == "shared").then_some("2s"));
            let sink = json!({"table": table, "columns": columns, "on_conflict": on_conflict, "linger": linger});
            running.push(node.run(&spec_with(&feed, &table, &url, sink)));
            feeds.push(feed);
        }
    }
    let committed = "SELECT count(*) FROM tenure_flow_fence WHERE seq > 0";
    until(&url, committed, &(METHODS.len() * VALUES.len()).to_string()).await;
    for (number, (sql_type, value, text)) in VALUES.iter().enumerate() {
        for table in METHODS.map(|method| format!("t{number}_{method}")) {
            let query = format!(
                "SET timezone = 'UTC'; SELECT coalesce(v::text, 'NULL'), '{text}'::{sql_type}::text FROM {table}"
            );
            let output = server().sql(&url, &query);
            match output.split_once('|') {
                Some((stored, own)) if stored == own => {}
                _ => wrong.push(format!("{sql_type} {value} in {table}: {output:?}")),
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_as_null_stores_an_empty_string_as_null_except_in_text_columns() {
    let (url, feed) = (server().database(), RecordFeed::resuming());
    server().sql(&url, "CREATE TABLE t (seq bigint, n numeric, note text)");
    let columns = json!({"n": "/n", "note": "/note"});
    let flow = spec_with(&feed, "f", &url, json!({"table": "t", "columns": columns, "empty_as_null": true}));
    feed.send(json!({"n": "", "note": ""}));
    let _running = Node::new("empty").run(&flow);
    until(&url, "SELECT n IS NULL, note IS NULL FROM t", "t|f").await;
}
