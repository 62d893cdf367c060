//! Damaged data causes a warning, an event and a metric, and healthy data causes none.

use std::{
    collections::BTreeSet,
    io::Write as _,
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use reqwest::Method;
use serde_json::{Value, json};
use tenure_document::moment::Rng;
use tenure_testbed::{size::size, upstream::Upstream};
use tokio_tungstenite::tungstenite::Message;

use crate::support::{
    cluster::{TIMEOUT, figure, program},
    node::{Node, flow, increasing},
    websocket::upgrade,
};

const FEEDS: usize = 150;
const FULL_PERIOD: Duration = Duration::from_secs(600);
/// The number of records that a feed sends at once when a flow connects.
const SNAPSHOT_RECORDS: u64 = 50;
/// A quiet feed sends one record this often, which is longer than the flows' maximum lag.
const QUIET_FEED_INTERVAL: Duration = Duration::from_secs(100);
/// Each optional field, and the percentage of the records that have it.
const OPTIONAL_FIELDS: [(&str, u64); 5] = [("p1", 1), ("p10", 10), ("p50", 50), ("p90", 90), ("p99", 99)];
const FIELDS: [&str; 11] = ["feed", "seq", "ts", "type", "p1", "p10", "p50", "p90", "p99", "burst", "snapshot"];

/// Returns the rate of a feed that is not quiet. The short test needs a higher rate, because a column is reported within
/// 30 seconds only after 200 rows with a value and 200 rows without one.
fn records_per_second() -> u64 {
    size(30, 5) as u64
}

async fn get(node: &Node, path: &str) -> String {
    node.api.call(Method::GET, path, None).await.expect("a response")
}

/// Returns the events after the event `after`.
async fn events(node: &Node, after: &str) -> Vec<Value> {
    let text = get(node, &format!("/v1/events?follow=false&after={after}")).await;
    let data = text.lines().filter_map(|line| line.strip_prefix("data:"));
    data.map(|event| serde_json::from_str(event).expect("JSON")).collect()
}

/// Returns the reason codes in the events of this kind, and checks that each event names the customer.
async fn reported_codes(node: &Node, kind: &str) -> BTreeSet<String> {
    let mut codes = BTreeSet::new();
    for event in events(node, "n1:0").await.iter().filter(|event| event["kind"] == kind) {
        assert_eq!(event["labels"], json!({ "customer": "acme" }), "{event}");
        codes.insert(event["reason"]["code"].as_str().expect("a code").to_owned());
    }
    codes
}

/// Waits until the flow has exactly these data problems, and the first of them as its reason.
async fn has_problems(node: &Node, details: &[&str]) {
    node.until(&format!("the flow has the data problems {details:?}"), async || {
        let view = node.view().await;
        let problems = view["data_problems"].as_array().into_iter().flatten();
        problems.filter_map(|problem| problem["detail"].as_str()).eq(details.iter().copied())
            && view["reason"] == view["data_problems"][0]
            && view["condition"] == "notable"
    })
    .await;
}

async fn has_samples(node: &Node, expected: &[&str]) {
    node.until(&format!("the metrics have the samples {expected:?}"), async || {
        let text = get(node, "/metrics").await;
        expected.iter().all(|sample| text.lines().any(|line| line == *sample))
    })
    .await;
}

/// Waits until the events of this kind have exactly these reason codes.
async fn has_events(node: &Node, kind: &str, codes: &[&str]) {
    node.until(&format!("the events {kind} have the codes {codes:?}"), async || {
        Vec::from_iter(reported_codes(node, kind).await) == codes
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn warnings_about_missing_and_rejected_records_survive_a_node_restart() {
    const MISSING: &str = "231 records went missing in the last 24 hours";
    const WAITING: &str = "3 rejected records have not been replayed yet";
    let upstream = Upstream::start(|mut client| {
        let record = |seq: u64| {
            let sent = if (4..=6).contains(&seq) { json!("soon") } else { json!(1_767_625_445) };
            format!("{}\n", json!({ "seq": seq, "sent": sent }))
        };
        match client.position() {
            0 => {
                client.send(String::from_iter((1..=10).map(record)));
            }
            10 => client.send(String::from_iter((242..=250).map(record))).wait(),
            _ => client.wait(),
        }
    });
    let columns = json!({ "seq": "/seq", "sent": { "at": "/sent", "epoch": "s" } });
    let mut document = flow(upstream.tcp(), increasing(), columns);
    document["labels"] = json!({ "customer": "acme" });
    let mut node = Node::start_with(&[], "metric-labels = [\"customer\"]").await;
    node.apply(&document).await;

    for is_restarted in [false, true] {
        if is_restarted {
            node.restart_as(program()).await;
        }
        has_problems(&node, &[MISSING, WAITING]).await;
        has_events(&node, "flow.data_problem", &["records_missing", "rejected_waiting"]).await;
        let samples = [
            r#"tenure_cluster_data_problems{reason="records_missing"} 1"#,
            r#"tenure_cluster_data_problems{reason="rejected_waiting"} 1"#,
            r#"tenure_cluster_labelled_data_problems{customer="acme",reason="records_missing"} 1"#,
            r#"tenure_cluster_labelled_data_problems{customer="acme",reason="rejected_waiting"} 1"#,
            "tenure_cluster_records_missing 231",
            "tenure_cluster_rejected_waiting 3",
            r#"tenure_cluster_labelled_records_missing{customer="acme"} 231"#,
            r#"tenure_cluster_labelled_rejected_waiting{customer="acme"} 3"#,
        ];
        has_samples(&node, &samples).await;
    }
    let (_, why) = node.cli("flow why f");
    for part in ["[warning]", MISSING, "tenure flow history ID", WAITING, "--replay"] {
        assert_eq!(why.matches(part).count(), 1, "{part}: {why}");
    }
    let (_, listed) = node.cli("flow ls --reason rejected_waiting");
    assert!(listed.contains(MISSING) && listed.contains("(also rejected_waiting)"), "{listed}");
    for command in ["cluster wait --timeout 30s", "cluster status"] {
        let (code, text) = node.cli(command);
        assert_eq!(code, 0, "{command}: {text}");
    }

    document["sink"]["sqlite"]["columns"]["sent"] = json!("/sent");
    node.apply(&document).await;
    let (code, text) = node.cli("flow rejected f --replay");
    assert_eq!(code, 0, "{text}");
    has_problems(&node, &[MISSING]).await;
    assert_eq!(node.select("seq", "t").len(), 19);
    has_events(&node, "flow.data_cleared", &["rejected_waiting"]).await;
    let samples = [
        r#"tenure_cluster_data_problems{reason="rejected_waiting"} 0"#,
        "tenure_cluster_rejected_waiting 0",
        "tenure_cluster_records_missing 231",
    ];
    has_samples(&node, &samples).await;
}

/// One of the healthy feeds. Its number selects its properties, and seeds its records.
#[derive(Clone, Copy)]
struct Feed(usize);

impl Feed {
    fn is_websocket(self) -> bool {
        self.0.is_multiple_of(2)
    }

    fn is_csv(self) -> bool {
        self.0.is_multiple_of(5)
    }

    fn is_quiet(self) -> bool {
        self.0.is_multiple_of(7)
    }

    fn document(self, tcp: &Upstream, websocket: &Upstream) -> Value {
        let source = match self.is_websocket() {
            true => json!({ "websocket": { "url": format!("{}{}", websocket.url("ws"), self.0) } }),
            false => json!({ "tcp": { "address": tcp.address.to_string(), "hello": format!("{}\n", self.0) } }),
        };
        let order = if self.0.is_multiple_of(3) { "increasing" } else { "consecutive" };
        let mut codec = json!({ "position": { "at": "/seq", "order": order } });
        if self.0 % 4 < 2 {
            codec["where"] = json!({ "/type": "trade" });
        }
        let columns = Value::from_iter(FIELDS.map(|name| (name, format!("/{name}"))));
        let mut document = flow(source, codec.clone(), columns);
        document["id"] = json!(format!("f{}", self.0));
        if self.is_csv() {
            codec["fields"] = json!(FIELDS);
            document["codec"] = json!({ "csv": codec });
        }
        if self.0 % 11 < 8 {
            document["supervision"] = json!({ "lag": { "at": "/ts", "max": "1m" } });
        }
        document
    }

    /// Passes the feed's records to `send`, until that returns false.
    fn run(self, mut send: impl FnMut(String) -> bool) {
        let mut rng = Rng::from_seed(self.0 as u64);
        let (mut seq, mut count, mut burst) = (0, SNAPSHOT_RECORDS, 0..0);
        loop {
            let mut text = String::new();
            for _ in 0..count {
                seq += 1;
                if seq >= burst.end {
                    let start = seq + rng.below(300);
                    burst = start..start + 10 + rng.below(90);
                }
                text += &self.record(seq, burst.contains(&seq), &mut rng);
            }
            if !send(text) {
                return;
            }
            count = if self.is_quiet() { 1 } else { records_per_second() };
            thread::sleep(if self.is_quiet() { QUIET_FEED_INTERVAL } else { Duration::from_secs(1) });
        }
    }

    fn record(self, seq: u64, is_in_burst: bool, rng: &mut Rng) -> String {
        let now = UNIX_EPOCH.elapsed().expect("a time after 1970").as_millis() as u64;
        let kind = if rng.below(5) == 0 { "quote" } else { "trade" };
        let mut record = json!({ "feed": self.0, "seq": seq, "ts": tenure_node::calendar::utc(now), "type": kind });
        let optional = OPTIONAL_FIELDS.map(|(name, percent)| (name, rng.below(100) < percent));
        for (name, is_present) in
            optional.into_iter().chain([("burst", is_in_burst), ("snapshot", seq <= SNAPSHOT_RECORDS)])
        {
            if is_present {
                record[name] = json!(rng.below(1000));
            }
        }
        if !self.is_csv() {
            return format!("{record}\n");
        }
        let field = |name: &str| match &record[name] {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            number => number.to_string(),
        };
        FIELDS.map(field).join(",") + "\n"
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fleet_of_150_healthy_feeds_with_optional_fields_raises_no_warning() {
    let tcp = Upstream::start(|mut client| {
        let Ok(feed) = client.line().trim().parse() else { return };
        let mut stream = client.into_stream();
        Feed(feed).run(|text| stream.write_all(text.as_bytes()).is_ok());
    });
    let websocket = Upstream::start(|mut client| {
        let request = client.request();
        let Some(feed) = request.split(['/', ' ']).nth(2).and_then(|path| path.parse().ok()) else { return };
        let mut socket = upgrade(client, &request, "");
        Feed(feed).run(|text| text.lines().all(|record| socket.send(Message::text(record)).is_ok()));
    });
    let node = Node::start().await;
    let documents = Vec::from_iter((0..FEEDS).map(|feed| Feed(feed).document(&tcp, &websocket)));
    let applied = node.api.apply(&documents).await.expect("the flows are applied");
    assert_eq!((applied.applied, applied.failed), (FEEDS as u64, 0), "{:?}", applied.first_failure());
    let has_rows = async || node.select("count(DISTINCT feed)", "t") == [FEEDS.to_string()];
    node.until("every feed has stored rows", has_rows).await;

    let (start, period) = (Instant::now(), Duration::from_secs(size(30, FULL_PERIOD.as_secs() as usize) as u64));
    let (mut last_event, mut event_count, mut polls) = ("n1:0".to_owned(), 0, 0);
    let count = |what: &str, rows: &str| node.select(what, rows)[0].parse::<u64>().expect("a number");
    // `where` drops a fifth of the records, so each feed that is not quiet stores well over half of them.
    let enough = period.as_secs() * records_per_second() / 2;
    assert!(enough > 400, "the feeds store too few rows for a column to be reported");
    let busy_feeds = format!("(SELECT 1 FROM t GROUP BY cast(feed AS integer) HAVING count(*) > {enough})");
    let expected = (0..FEEDS).filter(|feed| !Feed(*feed).is_quiet()).count() as u64;
    // The short run sends its records faster, so a busy machine can really fall behind. The long run allows no warning.
    let is_overloaded = |view: &Value| period < FULL_PERIOD && view["reason"]["code"] == "sink_slow";
    // On a busy machine, the feeds need longer than the period to store that many rows.
    while start.elapsed() < period || count("count(*)", &busy_feeds) < expected {
        assert!(start.elapsed() < period + TIMEOUT, "some feeds have not stored {enough} rows");
        tokio::time::sleep(Duration::from_secs(2)).await;
        // The events also show a warning that begins and ends between two polls.
        for event in events(&node, &last_event).await {
            let is_warning = event["condition"].as_str().is_some_and(|it| !["starting", "running"].contains(&it))
                && !is_overloaded(&event);
            assert!(!is_warning && event["kind"] != "flow.data_problem" && event["kind"] != "events.lost", "{event}");
            last_event = event["id"].as_str().expect("an ID").to_owned();
            event_count += 1;
        }
        let page: Value = serde_json::from_str(&get(&node, "/v1/flows").await).expect("JSON");
        let flows = page["flows"].as_array().expect("a list of flows");
        assert_eq!(flows.len(), FEEDS);
        for line in flows {
            let has_no_reason = line["reason"].is_null() || is_overloaded(line);
            assert!(line["state"] == "running" && has_no_reason && line["data_problems"].is_null(), "{line}");
        }
        polls += 1;
    }

    assert_eq!(tcp.connections() + websocket.connections(), FEEDS, "no flow has reconnected");
    let rows = count("count(*)", "t");
    let filled = FIELDS[4..].iter().map(|name| {
        let percent = 100.0 * count(&format!("count({name})"), "t") as f64 / rows as f64;
        format!("{name} {percent:.1} %")
    });
    figure(format!(
        "{FEEDS} feeds stored {rows} rows in {} s; no warning in {polls} polls and {event_count} events; filled: {}",
        start.elapsed().as_secs(),
        Vec::from_iter(filled).join(", ")
    ));
}
