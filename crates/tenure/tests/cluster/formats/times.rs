//! Tests of time columns and header columns, with a running node and each of the three databases.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use tenure_testbed::{server::Postgres, upstream::Upstream};

use crate::support::{
    cluster::TIMEOUT,
    node::{Node, TOKEN, flow, ingest},
};

const RECORD: &str = r#"{"us": 1767625445123456, "before": "-1.25", "ais": "2022-12-29 18:22:32.318353 +0000 UTC",
    "date": "2008/11/28", "time": "23:48:18.611", "day": "5 JAN 2026", "empty": ""}"#;
const WRONG_UNIT: &str = r#"{"before": 1767625445123}"#;

/// Returns one column of each form. None has a `type`.
fn columns() -> Value {
    json!({
        "us": { "at": "/us", "epoch": "us" },
        "before": { "at": "/before", "epoch": "s" },
        "ais": { "at": "/ais", "format": "%Y-%m-%d %H:%M:%S%.f %z UTC" },
        "sbs": { "at": "/date", "time_at": "/time", "format": "%Y/%m/%d %H:%M:%S%.f" },
        "day": { "at": "/day", "format": "%d %b %Y" },
        "empty": { "at": "/empty", "epoch": "ms" },
        "received": { "meta": "received_at" },
        "event": { "header": "X-Event" },
        "absent": { "header": "X-Absent" },
    })
}

fn with_sink(sink: Value) -> Value {
    json!({ "id": "f", "source": ingest(), "codec": { "ndjson": {} }, "sink": sink })
}

fn now_millis() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64
}

/// Posts a body with the header `x-event`. Returns the times, in milliseconds since 1970, at which it may have arrived.
async fn post(node: &Node, event: &str, body: &str) -> std::ops::RangeInclusive<i64> {
    // The empty request waits until the flow is running.
    node.post("").await;
    let client = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).build().unwrap();
    let request =
        client.post(format!("http://{}/data/f", node.plan.api)).bearer_auth(TOKEN).header("x-event", event.as_bytes());
    let start = now_millis();
    assert_eq!(request.body(body.to_owned()).send().await.unwrap().status(), 204);
    start..=now_millis() + 1
}

#[tokio::test]
async fn postgres_stores_times_as_timestamptz_in_any_session_time_zone() {
    let (postgres, node) = (Postgres::start(), Node::start().await);
    let url = postgres.database();
    postgres.sql(&url, "ALTER ROLE CURRENT_USER SET timezone = 'Asia/Tokyo'");
    // An array column makes the sink send rows as text and not in the binary format.
    for (table, other_type) in [("in_binary", "text"), ("in_text", "text[]")] {
        let mut columns = columns();
        columns["other"] = json!({ "at": "/other", "type": other_type });
        let sink = json!({ "url": { "value": url }, "table": table, "columns": columns, "empty_as_null": true });
        let document = with_sink(json!({ "postgres": sink }));
        if table == "in_binary" {
            node.apply(&document).await
        } else {
            change(&node, &document).await
        }
        let arrival = post(&node, "push", RECORD).await;
        let select = |what: &str| postgres.sql(&url, &format!("SELECT {what} FROM {table}"));
        for (column, expected) in [
            ("us", "2026-01-05 15:04:05.123456"),
            ("before", "1969-12-31 23:59:58.75"),
            ("ais", "2022-12-29 18:22:32.318353"),
            ("sbs", "2008-11-28 23:48:18.611"),
            ("day", "2026-01-05 00:00:00"),
        ] {
            let stored = select(&format!("pg_typeof({column}), {column} AT TIME ZONE 'UTC'"));
            assert_eq!(stored, format!("timestamp with time zone|{expected}"), "{table}.{column}");
        }
        assert_eq!(select("empty IS NULL, event, absent IS NULL"), "t|push|t");
        assert!(arrival.contains(&select("(extract(epoch FROM received) * 1000)::bigint").parse().unwrap()));
    }
    post(&node, "push", WRONG_UNIT).await;
    let error = postgres.sql(&url, "SELECT error FROM tenure_rejected");
    assert!(error.starts_with("column before: \"1767625445123\"") && error.contains("try `epoch: ms`"), "{error}");
}

/// Returns the times of arrival in the SQLite table, in milliseconds since 1970.
fn arrivals(node: &Node) -> Vec<i64> {
    let millis = node.select("CAST(round(unixepoch(received, 'subsec') * 1000) AS INTEGER)", "t ORDER BY rowid");
    millis.iter().map(|millis| millis.parse().unwrap()).collect()
}

#[tokio::test]
async fn sqlite_stores_times_as_iso_text_in_utc() {
    let mut document = flow(ingest(), json!({}), columns());
    document["sink"]["sqlite"]["empty_as_null"] = json!(true);
    let node = Node::running(&document).await;
    let arrival = post(&node, "push", RECORD).await;
    for (column, expected) in [
        ("us", "2026-01-05T15:04:05.123456Z"),
        ("before", "1969-12-31T23:59:58.750000Z"),
        ("ais", "2022-12-29T18:22:32.318353Z"),
        ("sbs", "2008-11-28T23:48:18.611000Z"),
        ("datetime(sbs)", "2008-11-28 23:48:18"),
        ("day", "2026-01-05"),
        ("empty", "NULL"),
        ("event", "push"),
        ("absent", "NULL"),
    ] {
        assert_eq!(node.select(column, "t"), [expected], "{column}");
    }
    assert!(arrival.contains(&arrivals(&node)[0]));
}

#[cfg(feature = "mongodb")]
#[tokio::test]
async fn mongodb_stores_times_as_dates() {
    use mongodb::bson::{Bson, Document, doc};

    let server = tenure_testbed::mongodb::MongoDb::replica_set();
    let sink = json!({ "url": { "value": format!("{}/feeds", server.url()) }, "collection": "t", "fields": columns() });
    let node = Node::running(&with_sink(json!({ "mongodb": sink }))).await;
    let arrival = post(&node, "push", RECORD).await;
    let database = mongodb::Client::with_uri_str(server.url()).await.unwrap().database("feeds");
    let stored = database.collection::<Document>("t").find_one(doc! {}).await.unwrap().unwrap();
    let millis = |field| stored.get_datetime(field).unwrap().timestamp_millis();
    assert_eq!(
        ["us", "before", "ais", "sbs", "day"].map(millis),
        [1_767_625_445_123, -1_250, 1_672_338_152_318, 1_227_916_098_611, 1_767_571_200_000]
    );
    assert!(arrival.contains(&millis("received")));
    assert_eq!(["empty", "event", "absent"].map(|field| &stored[field]), [&Bson::Null, &"push".into(), &Bson::Null]);
}

/// Applies a changed document while the flow is suspended, so that no later request reaches the former document.
async fn change(node: &Node, document: &Value) {
    let run = |command| {
        let (code, output) = node.cli(command);
        assert_eq!(code, 0, "{output}");
    };
    run("flow suspend f");
    node.apply(document).await;
    run("flow resume f");
}

fn replay(node: &Node, expected: &str) {
    let (_, output) = node.cli("flow rejected f --replay --yes");
    assert!(output.contains(expected), "{output}");
}

#[tokio::test]
async fn a_replayed_record_keeps_its_time_of_arrival_and_its_headers() {
    let document = |unit: &str, header: &str| {
        let mut columns = json!({ "t": { "at": "/t", "epoch": unit }, "received": { "meta": "received_at" } });
        columns["event"] = json!({ "header": header });
        flow(ingest(), json!({}), columns)
    };
    let node = Node::running(&document("s", "X-Event")).await;
    let arrival = post(&node, "push; not replayed: é", r#"{"t": 1767625445123456}"#).await;

    change(&node, &document("us", "X-Other")).await;
    replay(&node, "0 replayed");
    assert!(node.rejected()[0].contains("was not stored with this record"), "{:?}", node.rejected());
    change(&node, &document("ms", "X-Event")).await;
    replay(&node, "0 replayed");
    assert!(node.rejected()[0].contains("with `epoch: ms`"), "{:?}", node.rejected());

    change(&node, &document("us", "x-event")).await;
    replay(&node, "1 replayed");
    assert_eq!(node.select("t || ' ' || event", "t"), ["2026-01-05T15:04:05.123456Z push; not replayed: é"]);
    assert!(arrival.contains(&arrivals(&node)[0]));
}

#[tokio::test]
async fn replaying_a_rejected_row_converts_its_timestamps_exactly_once() {
    let (postgres, node) = (Postgres::start(), Node::start().await);
    let url = postgres.database();
    postgres.sql(
        &url,
        "CREATE TABLE t (n int CONSTRAINT positive CHECK (n > 0), ms timestamptz, sbs timestamptz, received timestamptz)",
    );
    let document = |ms: Value| {
        let sbs = json!({ "at": "/date", "time_at": "/time", "format": "%Y/%d/%m %T" });
        let columns = json!({ "n": "/n", "ms": ms, "sbs": sbs, "received": { "meta": "received_at" } });
        with_sink(json!({ "postgres": { "url": { "value": url }, "table": "t", "columns": columns } }))
    };
    let record = |n: i32| json!({ "n": n, "ms": 1_767_625_445_123_u64, "date": "2026/05/01", "time": "01:02:03" });
    // The table rejects the first row for its unconverted time, and the second row for its value of `n`.
    node.apply(&document(json!("/ms"))).await;
    let first = post(&node, "", &record(1).to_string()).await;
    change(&node, &document(json!({ "at": "/ms", "epoch": "ms" }))).await;
    let second = post(&node, "", &record(-1).to_string()).await;

    postgres.sql(&url, "ALTER TABLE t DROP CONSTRAINT positive");
    replay(&node, "2 replayed");
    for (n, arrival) in [(1, first), (-1, second)] {
        let select = |what: &str| postgres.sql(&url, &format!("SELECT {what} FROM t WHERE n = {n}"));
        assert_eq!(
            select("ms AT TIME ZONE 'UTC', sbs AT TIME ZONE 'UTC'"),
            "2026-01-05 15:04:05.123|2026-01-05 01:02:03"
        );
        assert!(arrival.contains(&select("(extract(epoch FROM received) * 1000)::bigint").parse().unwrap()));
    }
}

#[tokio::test]
async fn a_record_from_a_tcp_feed_is_given_its_arrival_time() {
    let upstream = Upstream::start(|mut client| {
        if client.position() == 0 {
            client.send("{\"seq\": 1, \"t\": 1767625445}\n");
        }
        client.wait();
    });
    let columns = json!({ "t": { "at": "/t", "epoch": "s" }, "received": { "meta": "received_at" } });
    let document = flow(upstream.tcp(), json!({ "position": "/seq" }), columns);
    let start = now_millis();
    let node = Node::running(&document).await;
    node.rows("t", 1).await;
    assert!((start..=now_millis() + 1).contains(&arrivals(&node)[0]));

    node.write("flow.json", document.to_string());
    let (code, output) = node.cli("try flow.json --records 1");
    assert!(code == 0 && output.contains("2026-01-05T15:04:05") && !output.contains("NULL"), "{output}");
}

#[tokio::test]
async fn an_invalid_option_of_a_time_column_is_reported_with_its_location() {
    let node = Node::start().await;
    for (column, location, message) in [
        ("{ at: /t, epoc: ms }", "8:20", "did you mean `epoch`?"),
        ("{ at: /t, epoch: millis }", "8:27", "s, ms, us, ns"),
        ("{ meta: recieved_at }", "8:18", "did you mean `received_at`?"),
        ("{ at: /t, epoch: s, format: '%F' }", "8:10", "give `epoch` or `format`, not both"),
        ("{ at: /t, format: '%F %Q' }", "8:28", "%Q is not a supported directive"),
    ] {
        let head =
            "id: f\nsource: { tcp: { address: 'h:1' } }\ncodec: { ndjson: {} }\nsink:\n  sqlite:\n    path: f.db";
        node.write("f.yaml", format!("{head}\n    columns:\n      t: {column}\n    table: t\n"));
        let (code, output) = node.cli("check f.yaml");
        assert!(code != 0 && output.contains(&format!("f.yaml:{location}")) && output.contains(message), "{output}");
    }
}
