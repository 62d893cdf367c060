//! This release opens the data directories that earlier releases left. The README beside each fixture describes it.

use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime},
};

use serde_json::{Value, json};
use tenure_fleet::fleet::Fleet;

use crate::support::{
    cluster::{TIMEOUT, until},
    federation::{Federation, ad},
    partner::Partner,
    recorded_flow::{RECORDED_ADDRESS, RecordedFlow, assert_each_record_once, records},
    recorded_metrics::{assert_has_the_released_metrics, series},
    upgraded::{
        NOW, THEN, Upgraded, WITH_CONNECTOR_FIXTURES, assert_complete, assert_keeps, assert_same_flows, extract, get,
        read_json, rows, run, start_in, succeeds, unpack,
    },
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_continue_from_a_data_directory_written_by_version_0_1_0() {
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
async fn a_node_keeps_its_state_after_an_upgrade_from_version_0_2_0() {
    let node = Upgraded::start(unpack("0.2.0", "data.tar.gz"), &[]).await;
    node.assert_everything_continues().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_keeps_its_state_after_an_upgrade_from_version_0_3_0() {
    let node = Upgraded::start(unpack("0.3.0", "data.tar.gz"), &[]).await;
    node.assert_everything_continues().await;
    node.assert_additions_of_0_3_0_continue().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_keeps_its_state_after_an_upgrade_from_version_0_4_0() {
    let node = Upgraded::start(unpack("0.4.0", "data.tar.gz"), &[]).await;
    node.assert_same_history_and_holds().await;
    node.assert_everything_continues().await;
    node.assert_additions_of_0_3_0_continue().await;
    node.assert_additions_of_0_4_0_continue().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_keeps_its_state_after_an_upgrade_from_version_0_5_0() {
    let node = Upgraded::start(unpack("0.5.0", "data.tar.gz"), &[]).await;
    node.assert_same_history_and_holds().await;
    node.assert_everything_continues().await;
    assert_has_the_released_metrics("node.metrics", node.fleet.api(0)).await;
    node.assert_additions_of_0_3_0_continue().await;
    node.assert_additions_of_0_4_0_continue().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_continue_after_an_export_from_version_0_3_0_is_imported() {
    let node = import_export_of("0.3.0").await;
    node.assert_flows_continue().await;
    node.assert_additions_of_0_3_0_continue().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_continue_after_an_export_from_version_0_4_0_is_imported() {
    let node = import_export_of("0.4.0").await;
    node.assert_same_history_and_holds().await;
    node.assert_flows_continue().await;
    node.assert_additions_of_0_3_0_continue().await;
    node.assert_additions_of_0_4_0_continue().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_continue_after_an_export_from_version_0_5_0_is_imported() {
    let node = import_export_of("0.5.0").await;
    node.assert_same_history_and_holds().await;
    node.assert_flows_continue().await;
    node.assert_additions_of_0_3_0_continue().await;
    node.assert_additions_of_0_4_0_continue().await;
}

/// Starts a node with an empty store, imports the export of a release, and waits until its flows run.
async fn import_export_of(version: &str) -> Upgraded {
    let dir = unpack(version, "data.tar.gz");
    fs::remove_dir_all(dir.path().join("n1")).expect("the data directory is removed");
    let exported = read_json(&dir.path().join("export.json"))["flows"].as_array().expect("flows").len();
    let node = Upgraded::start(dir, &[]).await;
    succeeds(&node.fleet, "cluster import -f export.json");
    until("all imported flows have started", TIMEOUT, async || {
        let flows = node.fleet.api(0).flows().await.expect("the flows");
        flows.len() == exported && flows.values().all(|flow| flow.desired != "run" || flow.state == "running")
    })
    .await;
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_continues_in_an_sqlite_sink_written_by_earlier_versions() {
    for version in WITH_CONNECTOR_FIXTURES {
        let flow = RecordedFlow::extract(version, "sqlite");
        flow.assert_continues(&[], |sql| flow.query_sqlite(sql)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_spooled_backlog_of_a_live_feed_is_stored_with_its_arrival_times() {
    for version in ["0.4.0", "0.5.0"] {
        let flow = RecordedFlow::extract(version, "spool");
        // The feed cannot resume, so only the spool has records 21 to 40.
        let feed = String::from_iter(records(THEN + 1..=NOW).map(|record| record + "\n"));
        fs::write(flow.path("feed.ndjson"), feed).expect("the feed is written");
        assert_eq!(flow.query_sqlite("SELECT count(*) || ' rows' FROM trades"), "20 rows");
        let _node = flow.start_node(&[]).await;
        flow.assert_backlog_is_stored().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backlog_of_a_feed_that_resumes_is_stored_from_a_spool_written_by_version_0_5_0() {
    let flow = RecordedFlow::extract("0.5.0", "resuming_spool");
    assert_eq!(flow.query_sqlite("SELECT count(*) || ' rows' FROM trades"), "20 rows");
    let _node = flow.start_node(&[]).await;
    flow.assert_backlog_is_stored().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sealed_rejected_record_of_version_0_5_0_is_replayed_and_its_incident_ends() {
    let (flow, receiver) = (RecordedFlow::extract("0.5.0", "incident"), Partner::at("127.0.0.1").await);
    let settings = flow.read("tenure.toml").replace(&format!("http://{RECORDED_ADDRESS}"), &receiver.url);
    fs::write(flow.path("tenure.toml"), settings).expect("the settings are written");
    let fleet = flow.start_node(&[]).await;
    // A slow restart of the flow can open another incident.
    let wait_for_messages = async |expected: &[Value]| {
        let summary = |(_, body): (_, String)| {
            let message: Value = body.parse().expect("JSON");
            (message["incident"] == 1).then(|| json!([message["status"], message["reason"]["code"]]))
        };
        let messages = || Vec::from_iter(receiver.posts("incidents").into_iter().filter_map(summary));
        until("the incident's messages arrive", TIMEOUT, async || messages().len() >= expected.len()).await;
        assert_eq!(messages(), expected);
    };
    let messages = ["firing", "resolved"].map(|status| json!([status, "bad_records"]));
    wait_for_messages(&messages[..1]).await;

    let rejected = get(fleet.api(0), "/v1/flows/f/rejected").await["records"].take();
    assert_eq!(rejected, read_json(&flow.path("rejected.json"))["records"]);
    assert!(!rejected.to_string().contains("key-of-the-feed"), "{rejected}");
    let corrected = flow.read("flow.json").replace("mdy", "dmy").parse().expect("JSON");
    fleet.api(0).put(&corrected).await.expect("the corrected document is accepted");
    assert!(succeeds(&fleet, "flow rejected f --replay").contains("1 replayed"));
    assert_each_record_once(|sql| flow.query_sqlite(sql)).await;
    assert_eq!(flow.query_sqlite("SELECT topic FROM trades WHERE seq = 3"), "key-of-the-feed");
    wait_for_messages(&messages).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_that_version_0_5_0_has_stopped_stays_stopped_and_can_be_rolled_back() {
    let flow = RecordedFlow::extract("0.5.0", "rollout");
    let (fleet, recorded) = (flow.start_node(&[]).await, read_json(&flow.path("catalog.json")));
    let api = fleet.api(0);
    let wave = async || get(api, "/v1/catalogs/c").await["failed_wave"].take();
    until("the catalog reports its failed wave", TIMEOUT, async || !wave().await.is_null()).await;
    assert_keeps(&wave().await, &recorded["failed_wave"]);

    succeeds(&fleet, "catalog rollback c");
    for table in 1..=12 {
        assert_complete(&flow.path(""), &format!("t{table}")).await;
    }
}

/// Starts a node on a catalog whose rows 0.2.0 read differently, and checks that its flows continue unchanged. One row
/// now has another ID, one has another table, and one fails the catalog's `where`.
async fn start_with_misread_rows(dir: &Path) -> Fleet {
    let fleet = start_in(dir, &[("TOKEN".to_owned(), "the-token-of-these-fixtures".to_owned())]).await;
    for (line, expected) in [
        ("flow why deep", "at most 127 levels deep"),
        ("catalog show c", "held since the upgrade, because it would change or remove flows such as c.6, c.7, c.5;"),
        ("flow why c.7", "c.7 is running"),
    ] {
        let is_shown = async || succeeds(&fleet, line).contains(expected);
        until(&format!("`{line}` shows {expected:?}"), TIMEOUT, is_shown).await;
    }
    // Three reads without its row would remove a flow.
    for _ in 0..4 {
        assert_is_held(&fleet, "catalog read c");
    }
    wait_for_flows(&fleet, &["c.5", "c.6", "c.7", "deep"], "t_1").await;
    fleet
}

fn assert_is_held(fleet: &Fleet, line: &str) {
    let output = run(fleet, line);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("held since the upgrade"), "tenure {line}: {output:?}");
}

/// Waits until exactly these flows exist, and `c.5` has this table.
async fn wait_for_flows(fleet: &Fleet, ids: &[&str], table: &str) {
    let api = fleet.api(0);
    until(&format!("the flows are {ids:?}, and c.5 writes to {table}"), TIMEOUT, async || {
        api.flows().await.is_ok_and(|flows| flows.keys().eq(ids))
            && api.flow("c.5").await.is_ok_and(|flow| flow["spec"]["sink"]["sqlite"]["table"] == table)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_that_version_0_2_0_read_differently_are_held_until_they_match_their_flows() {
    let dir = extract("0.2.0", "documents.tar.gz");
    let fleet = start_with_misread_rows(dir.path()).await;
    let write_rows = |ids: &[&str]| {
        let rows = String::from_iter(ids.iter().map(|id| format!("- {{ id: {id}, name: 1, plan: 7 }}\n")));
        fs::write(dir.path().join("rows.yaml"), rows).expect("the rows are written");
    };
    let generations = async || {
        let api = fleet.api(0);
        let generation = async |id| api.flow(id).await.expect("the flow")["generation"].take();
        [generation("c.5").await, generation("c.6").await, generation("c.7").await]
    };
    let before = generations().await;
    write_rows(&["5", "6", "7"]);
    assert_eq!(succeeds(&fleet, "catalog read c").trim(), "c read: 3 rows, 3 flows");
    assert_eq!(generations().await, before);

    // The check is not repeated.
    write_rows(&["5", "6", "008"]);
    wait_for_flows(&fleet, &["c.008", "c.5", "c.6", "deep"], "t_1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_with_force_releases_the_rows_that_version_0_2_0_read_differently() {
    let dir = extract("0.2.0", "documents.tar.gz");
    let fleet = start_with_misread_rows(dir.path()).await;
    let (path, catalog) = (dir.path().join("c.json"), get(fleet.api(0), "/v1/catalogs/c").await);
    fs::write(&path, catalog["spec"].to_string()).expect("the catalog is written");
    let apply = format!("apply -f {}", path.display());
    assert_is_held(&fleet, &apply);
    succeeds(&fleet, &format!("{apply} --force"));
    wait_for_flows(&fleet, &["c.007", "c.5", "deep"], "t_01").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_director_keeps_its_planned_downtimes_after_an_upgrade_from_version_0_2_0() {
    assert_director_continues("0.2.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_director_keeps_its_planned_downtimes_after_an_upgrade_from_version_0_3_0() {
    assert_director_continues("0.3.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_director_keeps_its_planned_downtimes_after_an_upgrade_from_version_0_4_0() {
    assert_director_continues("0.4.0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_director_keeps_its_planned_downtimes_after_an_upgrade_from_version_0_5_0() {
    assert_director_continues("0.5.0").await;
}

async fn assert_director_continues(version: &str) {
    let (recorded, mut directors) = (unpack(version, "data.tar.gz"), Federation::planned(1));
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
    assert_has_the_released_metrics("director.metrics", directors.fleet.api(0)).await;
}

#[test]
fn the_compatibility_check_detects_a_changed_metric_name_type_or_label() {
    let before = "# HELP a Help.\n# TYPE a gauge\na{state=\"running\"} 1\n";
    let is_kept = |from, to| series(before).is_subset(&series(&before.replace(from, to)));
    for (from, to) in [("a{", "b{"), ("gauge", "counter"), ("state", "phase"), ("running", "active")] {
        assert!(!is_kept(from, to), "{from} became {to}");
    }
    for (from, to) in [("Help.", "Other help."), ("} 1", "} 2"), ("\"}", "\",zone=\"eu\"}")] {
        assert!(is_kept(from, to), "{from} became {to}");
    }
}
