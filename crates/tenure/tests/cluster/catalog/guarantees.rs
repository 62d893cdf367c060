//! Templates that store as many records as before, but weaken a guarantee or harm only one customer. Each must stop in
//! its first wave, and harmless templates must finish.

use std::{
    io::Write as _,
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::upstream::Upstream;

use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    person::{json_of, says, shows, tenure, write},
};

const FLOWS: usize = 12;
/// The first row of the last customer, whose feeds are on another port.
const OTHER_PORT_FROM: usize = 9;
const RECORD_INTERVAL_MS: u64 = 200;

/// Starts an upstream that resumes the feeds `known` after a position, or sends only new records without one.
fn upstream(known: std::ops::Range<usize>) -> Upstream {
    let (start, start_ms) = (Instant::now(), UNIX_EPOCH.elapsed().expect("a time after 1970").as_millis() as u64);
    let newest = move || start.elapsed().as_millis() as u64 / RECORD_INTERVAL_MS;
    Upstream::start(move |mut client| {
        let hello = client.line();
        let mut numbers = hello.split_whitespace().filter_map(|word| word.parse::<u64>().ok());
        let Some(feed) = numbers.next().filter(|feed| known.contains(&(*feed as usize))) else { return };
        let mut stream = client.into_stream();
        for seq in numbers.next().unwrap_or_else(newest) + 1.. {
            while seq > newest() {
                thread::sleep(Duration::from_millis(20));
            }
            let record = json!({ "feed": feed, "seq": seq, "at": start_ms + seq * RECORD_INTERVAL_MS });
            if stream.write_all(format!("{record}\n").as_bytes()).is_err() {
                return;
            }
        }
    })
}

struct Installation {
    bed: Bed,
    catalog: Value,
    upstreams: [Upstream; 2],
}

impl Installation {
    /// `edit` changes the first template.
    async fn start(edit: impl FnOnce(&mut Value)) -> Installation {
        let bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
        let upstreams = [upstream(0..OTHER_PORT_FROM), upstream(OTHER_PORT_FROM..FLOWS)];
        let row = |n: usize| {
            let port = (n >= OTHER_PORT_FROM).then(|| upstreams[1].address.port());
            json!({ "id": format!("{n:02}"), "customer": format!("c{}", n / 3), "port": port })
        };
        let rows = write(&bed, "rows.json", Value::from_iter((0..FLOWS).map(row)));
        let address = format!("127.0.0.1:${{port|{}}}", upstreams[0].address.port());
        let columns =
            json!({ "feed": "/feed", "seq": { "at": "/seq", "type": "bigint" }, "at": { "at": "/at", "epoch": "ms" } });
        let mut catalog = json!({
            "catalog": "customers", "from": { "file": { "path": rows } }, "every": "2s",
            "flow": {
                "id": "c.${id}", "params": { "feed": "${id}" }, "labels": { "customer": "${customer}" },
                "source": { "tcp": { "address": address, "hello": "SUBSCRIBE {feed} FROM {position|0}\n" } },
                "codec": { "ndjson": { "position": { "at": "/seq", "order": "increasing" } } },
                "sink": { "postgres": { "url": { "env": "PG_URL" }, "table": "trades", "columns": columns } },
            },
        });
        edit(&mut catalog["flow"]);
        let mut installation = Installation { bed, catalog, upstreams };
        write(&installation.bed, "customers.json", &installation.catalog);
        says(&mut installation.bed, "apply -f customers.json", 0, "created");
        installation.wait_until_steady().await;
        installation
    }

    async fn wait_until_steady(&mut self) {
        shows(&mut self.bed, json!({ "running": FLOWS, "rollout": null })).await;
        let api = self.bed.api();
        for id in api.flows().await.expect("the flows").into_keys() {
            let age = async || api.flow(&id).await.unwrap_or_default()["state_for_ms"].as_u64();
            until("the flow has run for a while", TIMEOUT, async || age().await > Some(8_000)).await;
        }
    }

    /// Applies an edit of the first template and waits for its rollout. Returns the exit code and the catalog's state.
    fn apply(&mut self, edit: impl FnOnce(&mut Value)) -> (i32, Value) {
        let mut catalog = self.catalog.clone();
        edit(&mut catalog["flow"]);
        write(&self.bed, "customers.json", catalog);
        let (code, output) = tenure(&mut self.bed, "apply -f customers.json --wait");
        figure(output);
        (code, json_of(&mut self.bed, "catalog show customers"))
    }

    #[track_caller]
    fn assert_stops(&mut self, harm: &str, edit: impl FnOnce(&mut Value)) {
        let (code, view) = self.apply(edit);
        let has_harm = view["failed_wave"]["harms"].as_array().into_iter().flatten().any(|it| it["code"] == harm);
        assert!(code == 1 && has_harm, "{code}: {view}");
        assert_eq!(view["rollout"], json!({ "state": "stopped", "flows": FLOWS, "changed": 4 }));
    }

    fn sql(&self, query: &str) -> String {
        self.bed.postgres.sql(&self.bed.url, query)
    }

    fn duplicates(&self) -> String {
        self.sql("SELECT count(*) - count(DISTINCT (feed, seq)) FROM trades")
    }
}

fn set_hello(flow: &mut Value, hello: &str) {
    flow["source"]["tcp"]["hello"] = json!(hello);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_template_that_always_reads_from_the_start_is_stopped() {
    let mut installation = Installation::start(|flow| flow["codec"]["ndjson"]["position"] = json!("/seq")).await;
    installation.assert_stops("position_went_back", |flow| set_hello(flow, "SUBSCRIBE {feed} FROM 0\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_template_that_no_longer_resumes_is_stopped() {
    Installation::start(|_| ()).await.assert_stops("weaker_guarantee", |flow| set_hello(flow, "SUBSCRIBE {feed}\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_template_that_no_node_may_run_is_stopped() {
    let placement = json!({ "require": { "zone": "eu" } });
    Installation::start(|_| ()).await.assert_stops("no_eligible_node", |flow| flow["placement"] = placement);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_template_with_the_wrong_unit_of_time_is_stopped() {
    let mut installation = Installation::start(|_| ()).await;
    installation.assert_stops("time_jump", |flow| flow["sink"]["postgres"]["columns"]["at"]["epoch"] = json!("us"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_template_that_takes_one_customer_down_is_stopped() {
    let mut installation = Installation::start(|_| ()).await;
    let address = installation.upstreams[0].address.to_string();
    installation.assert_stops("down", |flow| {
        let tcp = &mut flow["source"]["tcp"];
        (tcp["address"], tcp["keepalive"]) = (json!(address), json!({ "every": "20s", "send": "PING\n" }));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mistyped_position_pointer_is_stopped_and_stores_no_duplicate() {
    let mut installation = Installation::start(|_| ()).await;
    installation.assert_stops("other_position", |flow| flow["codec"]["ndjson"]["position"]["at"] = json!("/sqe"));
    says(&mut installation.bed, "flow why c.00", 0, "correct the pointer");
    says(&mut installation.bed, "catalog rollback customers", 0, "");
    installation.wait_until_steady().await;
    assert_eq!(installation.duplicates(), "0");
    assert_eq!(installation.sql("SELECT DISTINCT max(seq) - count(*) FROM trades GROUP BY feed"), "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn harmless_templates_finish() {
    let mut installation = Installation::start(|_| ()).await;
    let edits: [fn(&mut Value); 3] = [
        |flow| {
            let sink = &mut flow["sink"]["postgres"];
            (sink["columns"]["raw_at"], sink["add_columns"]) = (json!({ "at": "/at", "type": "bigint" }), json!(true));
        },
        |flow| flow["sink"]["postgres"]["commits"] = json!("packed"),
        |flow| flow["sink"]["postgres"]["linger"] = json!("45s"),
    ];
    for edit in edits {
        installation.wait_until_steady().await;
        let (code, view) = installation.apply(edit);
        assert_eq!((code, &view["rollout"], &view["harmed_flows"]), (0, &Value::Null, &Value::Null), "{view}");
        edit(&mut installation.catalog["flow"]);
    }
    assert_eq!(installation.duplicates(), "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_with_rewind_fetches_what_a_wrong_filter_has_dropped() {
    let keyed = |flow: &mut Value| {
        let sink = &mut flow["sink"]["postgres"];
        (sink["key"], sink["on_conflict"]) = (json!(["feed", "seq"]), json!("skip"));
    };
    let mut installation = Installation::start(keyed).await;
    installation.assert_stops("filtered", |flow| flow["codec"]["ndjson"]["where"] = json!({ "/type": "trade" }));
    let stored = installation.sql("SELECT max(seq) FROM trades");
    let rewind = "catalog rollback customers --rewind";
    says(&mut installation.bed, rewind, 0, "c.00: back to position ");
    installation.wait_until_steady().await;
    let complete = format!(
        "SELECT count(*) FROM (SELECT FROM trades GROUP BY feed HAVING max(seq) = count(*) AND max(seq) > {stored}) f"
    );
    assert_eq!(installation.sql(&complete), FLOWS.to_string());
}
