//! This release opens the data directories that earlier releases left. The README beside each fixture describes it.

use std::{
    collections::BTreeSet,
    fs,
    time::{Duration, SystemTime},
};

use reqwest::Method;
use serde_json::{Value, json};
use tenure_fleet::client::Api;

use crate::support::{
    federation::{Federation, ad},
    upgraded::{THEN, Upgraded, assert_complete, assert_same_flows, fixtures, get, rows, start_in, unpack},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_of_0_1_0_is_opened_intact_and_its_flows_continue() {
    let dir = unpack("0.1.0", "data.tar.gz");
    let dir = dir.path();
    let fleet = start_in(dir, &[]).await;
    let api = fleet.api(0);

    assert_same_flows(api, dir).await;
    let nodes = get(api, "/v1/nodes").await;
    let gone = nodes["nodes"].as_array().expect("nodes").iter().find(|node| node["name"] == "n2").expect("n2");
    assert_eq!((&gone["state"], &gone["cordon"]), (&json!("gone"), &json!("cordoned")));

    assert_complete(dir, "trades").await;
    assert_eq!(rows(dir, "quotes"), (THEN, THEN, THEN), "the flow is suspended");
    api.tell("acme.quotes", "resume").await.expect("the flow resumes");
    assert_complete(dir, "quotes").await;
    assert_eq!(rows(dir, "ended"), (THEN, THEN, THEN), "the flow is terminated");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_of_0_2_0_keeps_its_catalog_secrets_checkpoints_transfers_and_metrics() {
    let node = Upgraded::start(unpack("0.2.0", "data.tar.gz"), &[]).await;
    node.assert_everything_continues().await;
    assert_has_the_metrics_of("node.metrics", node.fleet.api(0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_director_keeps_the_downtimes_and_metrics_of_0_2_0() {
    let (recorded, mut directors) = (unpack("0.2.0", "data.tar.gz"), Federation::planned(1));
    let file = fs::read(recorded.path().join("director/downtimes-9072.json")).expect("the downtimes");
    let mut downtimes: Value = serde_json::from_slice(&file).expect("JSON");
    // The downtime lasts two hours from the time in the file, which would have passed long ago.
    let an_hour_ago = SystemTime::UNIX_EPOCH.elapsed().expect("the time") - Duration::from_secs(3600);
    downtimes["written_ms"] = json!(an_hour_ago.as_millis() as u64);
    let (data, port) = (directors.dir.path().join("data"), directors.fleet.plan_of(0).api.port());
    fs::create_dir(&data).expect("a directory");
    fs::write(data.join(format!("downtimes-{port}.json")), downtimes.to_string()).expect("the file is written");

    directors.restart(0).await;
    directors.advertise(0, "files-eu", &ad("files", "/data/eu")).await;
    let response = directors.ask(0, "/data/eu/a.csv").await;
    assert!(response.starts_with("503") && response.contains("replacing disks"), "{response}");
    assert!(["59 min", "60 min"].iter().any(|left| response.contains(left)), "{response}");
    assert_has_the_metrics_of("director.metrics", directors.fleet.api(0)).await;
}

async fn assert_has_the_metrics_of(file: &str, api: &Api) {
    let recorded = series(&fs::read_to_string(fixtures("0.2.0").join(file)).expect("the recorded metrics"));
    let current = series(&api.call(Method::GET, "/metrics", None).await.expect("the metrics"));
    assert!(recorded.len() > 10, "{recorded:?}");
    let missing: Vec<_> = recorded.difference(&current).collect();
    assert!(missing.is_empty(), "dashboards and alerts written for 0.2.0 lose these metrics: {missing:#?}");
}

/// What a query can depend on: each metric's type, each sample's name, and each of its labels. The label values of
/// `tenure_api_calls_total` depend on the requests that a test made, so only its label names count.
fn series(exposition: &str) -> BTreeSet<String> {
    let mut found: BTreeSet<String> =
        exposition.lines().filter(|it| it.starts_with("# TYPE")).map(Into::into).collect();
    for (sample, _value) in exposition.lines().filter(|it| !it.starts_with('#')).filter_map(|it| it.rsplit_once(' ')) {
        let (name, labels) = sample.trim_end_matches('}').split_once('{').unwrap_or((sample, ""));
        for label in labels.split_terminator(',') {
            let label = if name == "tenure_api_calls_total" { label.split('=').next().unwrap() } else { label };
            found.insert(format!("{name}{{{label}}}"));
        }
        found.insert(name.to_owned());
    }
    found
}

#[test]
fn a_changed_metric_name_type_or_label_is_noticed_and_an_added_label_is_not() {
    let before = "# HELP a Help.\n# TYPE a gauge\na{state=\"running\"} 1\n";
    let is_kept = |from, to| series(before).is_subset(&series(&before.replace(from, to)));
    for (from, to) in [("a{", "b{"), ("gauge", "counter"), ("state", "phase"), ("running", "active")] {
        assert!(!is_kept(from, to), "{from} became {to}");
    }
    for (from, to) in [("Help.", "Other help."), ("} 1", "} 2"), ("\"}", "\",zone=\"eu\"}")] {
        assert!(is_kept(from, to), "{from} became {to}");
    }
}
