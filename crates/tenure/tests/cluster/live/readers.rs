//! What a live feed's reader does while PostgreSQL is down, and when its flow is edited.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, UNIX_EPOCH},
};

use serde_json::{Value, json};
use tenure_testbed::{size::size, upstream::Upstream};
use tokio_tungstenite::tungstenite::Message;

use super::{LiveBed, LivePlan, Tally};
use crate::support::{
    cluster::{LONG_SESSIONS, TIMEOUT, figure, until},
    person::{json_of, says},
    websocket::upgrade,
};

/// Starts a WebSocket feed that sends a ping after each record, and continues only after the pong.
fn pinging_feed(sent: Arc<AtomicU64>) -> Upstream {
    Upstream::start(move |mut client| {
        let request = client.request();
        let mut socket = upgrade(client, &request, "");
        loop {
            let record = json!({ "seq": sent.fetch_add(1, Ordering::SeqCst) + 1 }).to_string();
            let is_sent = socket.send(Message::text(record)).is_ok() && socket.send(Message::Ping("p".into())).is_ok();
            if !is_sent || !std::iter::from_fn(|| socket.read().ok()).any(|message| message.is_pong()) {
                return;
            }
            thread::sleep(Duration::from_millis(200));
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_keep_reading_their_feeds_during_a_sink_outage() {
    let mut live = LiveBed::without_flows(LivePlan { arguments: LONG_SESSIONS, ..LivePlan::default() }).await;
    let pings = Arc::<AtomicU64>::default();
    let websocket = pinging_feed(Arc::clone(&pings));
    let polled = Upstream::start(|mut client| {
        client.request();
        client.respond("200 OK", format!("{{\"seq\":{}}}\n", client.number + 1));
    });
    let flow = |name: &str, source: Value| {
        let mut flow = live.document(0);
        (flow["id"], flow["source"], flow["sink"]["postgres"]["table"]) = (json!(name), source, json!(name));
        flow
    };
    let others = [
        flow("websocket", json!({ "websocket": { "url": websocket.url("ws") } })),
        flow("polled", json!({ "http": { "url": polled.url("http"), "every": "1s" } })),
    ];
    live.apply(&others).await;
    live.run(0..2).await;

    let now = || UNIX_EPOCH.elapsed().expect("a time after 1970").as_secs_f64();
    live.bed.postgres.stop();
    let stopped = now();
    for flow in ["f000", "f001", "websocket", "polled"] {
        live.wait_for_failure(flow).await;
    }
    let progress = || [pings.load(Ordering::SeqCst), polled.connections() as u64];
    let before = progress();
    live.feeds.hang_up(1);
    live.apply(&[live.document(2)]).await;
    until("all feeds have a reader", TIMEOUT, || async { live.feeds.counts().iter().all(|it| it.readers == 1) }).await;
    live.wait_for_records(size(80, 500) as u64).await;
    until("pongs and polls continue", TIMEOUT, || async { (0..2).all(|n| progress()[n] >= before[n] + 3) }).await;
    let restarted = now();
    live.bed.postgres.start_again();

    for (table, sent) in ["websocket", "polled"].into_iter().zip(progress()) {
        let newest = format!("SELECT max(seq) FROM {table}");
        until(&format!("{table} has caught up"), TIMEOUT, || async { live.number(&newest) > sent }).await;
        let stored = live.sql(&format!("SELECT count(*), count(DISTINCT seq) FROM {table} WHERE seq <= {sent}"));
        assert_eq!(stored, format!("{sent}|{sent}"), "{table}");
        figure(format!("{table}: sent {sent}, each stored once"));
    }
    assert_eq!(websocket.connections(), 1);
    let tally = live.finish("during an outage, an upstream hangs up and a flow starts").await;
    assert_eq!(Vec::from_iter(live.feeds.counts().iter().map(|it| it.connections)), [1, 2, 1]);
    Tally { reconnects: 0, unsent: 0, ..tally }.assert_intact();
    figure(format!("received_at differs from the time of sending by at most {:?}", tally.arrival_error));
    let in_outage = format!("received_at BETWEEN to_timestamp({stopped}) AND to_timestamp({restarted})");
    let times = format!("SELECT count(DISTINCT received_at) > 1 FROM trades WHERE {in_outage} GROUP BY feed");
    assert_eq!(live.sql(&times), "t\nt\nt", "received_at is the time of arrival, and not the time of storage");

    for gap in ["flow = 'f000' AND reason = 'sink_unreachable'", "flow = 'f001' AND reason = 'source_closed'"] {
        let count = format!("SELECT count(*) FROM tenure_gaps WHERE ended_at IS NOT NULL AND {gap}");
        until(&format!("the ledger has a gap with {gap}"), TIMEOUT, || async { live.number(&count) > 0 }).await;
    }
    says(&mut live.bed, "flow history f000", 0, "delayed");
    says(&mut live.bed, "flow history f001", 0, "source_closed");
    let history = json_of(&mut live.bed, "flow history f000");
    assert!(history["gaps"].as_array().expect("gaps").iter().all(|gap| gap["records"] == "delayed"), "{history}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaying_rejected_records_does_not_reconnect_the_source() {
    let mut live = LiveBed::start(LivePlan { arguments: LONG_SESSIONS, feeds: 1, ..LivePlan::default() }).await;
    live.sql("ALTER TABLE trades ADD CONSTRAINT is_odd CHECK (seq % 2 = 1) NOT VALID");
    until("records are rejected", TIMEOUT, || async { live.tally().rejected >= 5 }).await;
    live.sql("ALTER TABLE trades DROP CONSTRAINT is_odd");
    crate::support::person::says(&mut live.bed, "flow rejected f000 --replay", 0, "");
    live.wait_for_records(20).await;
    let tally = live.finish_when("a replay", |tally| tally.stored == tally.sent).await;
    assert_eq!((tally.reconnects, tally.unsent, tally.doubled, tally.rejected), (0, 0, 0, 0), "{tally}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn editing_the_filter_or_sink_table_of_a_flow_does_not_reconnect_its_source() {
    let mut live = LiveBed::start(LivePlan { arguments: LONG_SESSIONS, ..LivePlan::default() }).await;
    // A query of `trades` also returns the rows of the tables that inherit from it.
    live.sql("SET ROLE writer; CREATE TABLE other () INHERITS (trades)");
    let original = [0, 1, 2].map(|feed| live.document(feed));
    let mut edited = original.clone();
    edited[0]["sink"]["postgres"]["columns"]["pad"] = json!("/pad");
    edited[1]["codec"]["ndjson"]["where"] = json!({ "/feed": 1 });
    edited[2]["sink"]["postgres"]["table"] = json!("other");
    live.apply(&edited).await;
    let changed = "SELECT least((SELECT count(pad) FROM trades), (SELECT count(*) FROM other))";
    until("the edits have taken effect", TIMEOUT, || async { live.number(changed) >= 20 }).await;

    live.bed.postgres.stop();
    live.wait_for_records(40).await;
    live.apply(&original).await;
    live.wait_for_records(120).await;
    live.bed.postgres.start_again();
    live.finish("edits before and during an outage").await.assert_intact();
    assert_eq!(live.number("SELECT max(seq) FROM ONLY trades WHERE feed = 2"), live.feeds.counts()[2].sent);
}
