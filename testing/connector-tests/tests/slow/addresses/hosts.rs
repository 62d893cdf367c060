//! Tests that the sink finds the writable server when a connection string lists several hosts.

use std::sync::Arc;

use serde_json::json;
use tenure_codec::record::{Batch, Cell};
use tenure_connector::sink::{FlowSink, Written};
use tenure_document::{flow::OnLeaseLoss, moment::Moment};
use tenure_flow_rules::grant::Grant;
use tenure_sinks::registry::Sinks;
use tenure_testbed::server::Postgres;

use super::client::{query_one, secret};
use crate::support::{eventually, grant, spec, world};

/// Opens and claims a sink for the table `t`, with its own connections, as a new process would.
async fn claimed(url: &str, epoch: u64) -> (Arc<dyn FlowSink>, Grant) {
    let file = secret(url);
    let sink = json!({"postgres": {"url": {"file": file.path()}, "table": "t", "columns": {"n": {"at": "/n", "type": "bigint"}}}});
    let source = json!({"tcp": {"address": "127.0.0.1:1"}});
    let spec = spec(&json!({"id": "f", "source": source, "codec": {"ndjson": {}}, "sink": sink}).to_string());
    let (handle, grant) = (
        Sinks::new(&format!("tenure/{epoch}"), world()).handle(&spec).unwrap(),
        grant(OnLeaseLoss::RideThrough, epoch),
    );
    handle.claim(&grant).await.unwrap();
    (handle, grant)
}

async fn write(sink: &Arc<dyn FlowSink>, grant: &Grant, number: i64) -> Written {
    let digits = number.to_string();
    let batch = Batch { rows: [[Cell::Number(&digits)]].into_iter().collect(), ..Batch::default() };
    sink.write(grant.permit(Moment(0)).unwrap(), number as u64, batch).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sink_finds_the_primary_before_and_after_a_failover() {
    let (first, second) = tokio::task::spawn_blocking(|| {
        let first = Postgres::start();
        let second = first.standby();
        (first, second)
    })
    .await
    .unwrap();
    let place = |server: &Postgres| format!("127.0.0.1:{}", server.port());
    let url = format!("postgres://postgres@{},{}/postgres", place(&second), place(&first));
    let committed = Written::Committed { rows: 1, rejected: 0 };

    let (sink, holder) = claimed(&url, 1).await;
    assert_eq!(write(&sink, &holder, 1).await, committed);
    second.catch_up_with(&first);
    let whose = "SELECT current_setting('port')";
    for (attrs, server) in [("", &first), ("primary", &first), ("any", &second)] {
        let url = format!("{url}?target_session_attrs={attrs}");
        assert_eq!(query_one(&url, whose).await.unwrap(), server.port().to_string(), "{attrs}");
    }

    first.kill9();
    // A read-only client falls back to the standby.
    assert_eq!(query_one(&url, whose).await.unwrap(), second.port().to_string());
    second.promote();
    assert_eq!(write(&sink, &holder, 2).await, committed);
    assert_eq!(second.sql(&second.url(), "SELECT n FROM t"), "1\n2");

    // The old primary comes back, but hangs. The claim would fail if it waited for that host to time out.
    first.start_again();
    first.freeze();
    let old_first = format!("postgres://postgres@{},{}/postgres?connect_timeout=600", place(&first), place(&second));
    let (sink, holder) = claimed(&old_first, 2).await;
    assert_eq!(write(&sink, &holder, 3).await, committed);
    eventually("all written rows are stored", || second.sql(&second.url(), "SELECT n FROM t") == "1\n2\n3").await;
}
