//! Replaces the nodes of a cluster whose feeds lose nothing by design. The long form has 150 feeds, for ten minutes.

use std::{
    io::Write as _,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use reqwest::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_testbed::{size::size, upstream::Upstream};
use tokio::{sync::watch, task::JoinSet, time::sleep};

use super::{ContinuityBed, Mode, Variant};
use crate::support::{
    cluster::{LONG_SESSIONS, TIMEOUT, figure, until},
    node::{TOKEN, increasing},
};

const RECORD_INTERVAL: Duration = Duration::from_millis(200);
/// A quiet feed can move several times between two records.
const QUIET_INTERVAL: Duration = Duration::from_secs(20);
/// The time between the replacements of two nodes.
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(7);

const CREATE_TABLES: &str = "SET ROLE writer; CREATE TABLE others (feed bigint, seq bigint); \
                             CREATE TABLE hooks (UNIQUE (feed, seq)) INHERITS (others)";

/// A kind of feed without `continuity`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Resuming,
    Quiet,
    /// The positions are times, and the upstream resumes a little before the requested one.
    Timestamps,
    Polled,
    /// The sender repeats a request after an error.
    Webhook,
}

impl Kind {
    fn of(feed: usize) -> Kind {
        [Kind::Resuming, Kind::Quiet, Kind::Timestamps, Kind::Polled, Kind::Webhook][feed % 5]
    }

    fn interval(self) -> Duration {
        if self == Kind::Quiet { QUIET_INTERVAL } else { RECORD_INTERVAL }
    }
}

fn record(feed: usize, seq: u64) -> String {
    format!("{}\n", json!({ "feed": feed, "seq": seq, "ms": seq * RECORD_INTERVAL.as_millis() as u64 }))
}

/// Returns the number of the newest record of a feed that began at `start`.
fn newest(feed: usize, start: Instant) -> u64 {
    1 + (start.elapsed().as_millis() / Kind::of(feed).interval().as_millis()) as u64
}

/// Starts the upstream of the streaming and the polled feeds. A request contains `/FEED/POSITION`.
fn upstream(start: Instant, is_http: bool) -> Upstream {
    Upstream::start(move |mut client| {
        let request = if is_http { client.request() } else { client.line() };
        let mut numbers = request.split(['/', ' ', '\n']).filter_map(|part| part.parse::<u64>().ok());
        let (Some(feed), Some(mut sent)) = (numbers.next().map(|feed| feed as usize), numbers.next()) else { return };
        if Kind::of(feed) == Kind::Timestamps {
            sent = (sent / RECORD_INTERVAL.as_millis() as u64).saturating_sub(2);
        }
        let mut due = || {
            let last = newest(feed, start);
            String::from_iter((std::mem::replace(&mut sent, last) + 1..=last).map(|seq| record(feed, seq)))
        };
        if is_http {
            return client.respond("200 OK", due());
        }
        let mut stream = client.into_stream();
        while stream.write_all(due().as_bytes()).is_ok() {
            thread::sleep(RECORD_INTERVAL);
        }
    })
}

fn document(feed: usize, tcp: &Upstream, http: &Upstream) -> Value {
    let (path, mut ndjson) = (format!("{feed}/{{position|0}}"), increasing());
    let mut sink =
        json!({ "url": { "env": "PG_URL" }, "table": "others", "columns": { "feed": "/feed", "seq": "/seq" } });
    let mut source = json!({ "tcp": { "address": tcp.address.to_string(), "hello": format!("/{path}\n") } });
    match Kind::of(feed) {
        Kind::Resuming | Kind::Quiet => (),
        Kind::Timestamps => ndjson["position"]["at"] = json!("/ms"),
        Kind::Polled => source = json!({ "http": { "url": http.url("http") + &path, "every": "2s" } }),
        Kind::Webhook => {
            (source, ndjson) = (json!({ "ingest": { "token": { "value": TOKEN } } }), json!({}));
            (sink["table"], sink["on_conflict"]) = (json!("hooks"), json!("skip"));
        }
    }
    json!({ "id": format!("other{feed}"), "source": source, "codec": { "ndjson": ndjson }, "sink": { "postgres": sink } })
}

/// Posts a feed's records to the newest node, until the task is aborted.
async fn post_records(feed: usize, start: Instant, node: watch::Receiver<SocketAddr>) {
    let _or_is_there = tenure_system::tls::provider().install_default();
    let client = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).build().expect("a client");
    let mut sent = 0;
    loop {
        let (last, url) = (newest(feed, start), format!("http://{}/data/other{feed}", *node.borrow()));
        let body = String::from_iter((sent + 1..=last).map(|seq| record(feed, seq)));
        if client.post(url).bearer_auth(TOKEN).body(body).send().await.is_ok_and(|it| it.status().is_success()) {
            sent = last;
        }
        sleep(RECORD_INTERVAL).await;
    }
}

async fn flows(bed: &mut ContinuityBed) -> Vec<Value> {
    let body = bed.live.bed.api().call(Method::GET, "/v1/flows?limit=1000", None).await.expect("the flows are listed");
    serde_json::from_str::<Value>(&body).expect("JSON")["flows"].as_array().expect("a list").clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deployments_cause_no_warning_and_no_unknown_gap_in_feeds_that_lose_nothing_by_design() {
    let (variants, others) = (Variant::each(&[Mode::Overlap, Mode::Standby], size(1, 10)), size(11, 110));
    let mut bed = ContinuityBed::with_arguments(LONG_SESSIONS, variants, 5.0).await;
    bed.live.bed.store = Some(bed.live.bed.url.clone());
    bed.live.sql(CREATE_TABLES);
    bed.add_nodes(&["all"; 3]).await;
    bed.run().await;

    let start = Instant::now();
    let (tcp, http) = (upstream(start, false), upstream(start, true));
    bed.live.apply(&Vec::from_iter((0..others).map(|feed| document(feed, &tcp, &http)))).await;
    let (newest_node, mut senders) = (watch::Sender::new(bed.live.bed.fleet.plan_of(2).api), JoinSet::new());
    for feed in (0..others).filter(|feed| Kind::of(*feed) == Kind::Webhook) {
        senders.spawn(post_records(feed, start, newest_node.subscribe()));
    }
    bed.wait_for_rows("each feed has rows", "SELECT count(DISTINCT feed) FROM others", &others.to_string()).await;

    let (period, mut replaced) = (Duration::from_secs(size(30, 600) as u64), 0);
    while start.elapsed() < period || replaced < 3 {
        let (new, next) = (bed.add_node("all").await, Instant::now() + REPLACEMENT_INTERVAL);
        newest_node.send_replace(bed.live.bed.fleet.plan_of(new).api);
        bed.live.bed.end(replaced, Signal::TERM).await;
        replaced += 1;
        while Instant::now() < next {
            flows(&mut bed).await.iter().for_each(|flow| assert!(flow["data_problems"].is_null(), "{flow}"));
            sleep(Duration::from_millis(500)).await;
        }
    }

    let ends = Vec::from_iter((0..others).map(|feed| newest(feed, start) + 1));
    let incomplete = format!(
        "SELECT feed FROM others GROUP BY feed HAVING max(seq) < (ARRAY{ends:?})[feed + 1] \
         OR count(*) <> max(seq) OR count(DISTINCT seq) <> max(seq)"
    );
    bed.wait_for_rows("each feed has stored a later record, and each earlier one once", &incomplete, "").await;
    let doubtful =
        "SELECT flow, reason, records FROM tenure_gaps WHERE ended_at IS NULL OR records IN ('unknown', 'missing')";
    bed.wait_for_rows("no gap is open, unknown or missing", doubtful, "").await;
    let (api, total) = (bed.live.bed.api(), others + bed.variants.len());
    until("every flow runs without a warning", TIMEOUT, || async {
        let body = api.call(Method::GET, "/v1/flows?limit=1000", None).await.unwrap_or_default();
        let page: Value = serde_json::from_str(&body).unwrap_or_default();
        let is_healthy = |flow: &&Value| flow["state"] == "running" && flow["reason"].is_null();
        page["flows"].as_array().into_iter().flatten().filter(is_healthy).count() == total
    })
    .await;
    let verdicts =
        bed.live.sql("SELECT count(*) || ' ' || records FROM tenure_gaps WHERE records <> '' GROUP BY records");
    figure(format!(
        "{total} feeds, {replaced} nodes replaced in {:.0?}; gaps: {}",
        start.elapsed(),
        verdicts.replace('\n', ", ")
    ));
    bed.assert_complete("the flows with `continuity`").await;
}
