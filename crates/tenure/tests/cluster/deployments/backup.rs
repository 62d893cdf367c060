//! Tests of export and import, and of a store whose database loses records.

use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt as _, process::Command};

use reqwest::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_fleet::{client::Api, feeds::FeedPlan};
use tenure_testbed::server::Postgres;

use crate::support::{
    cluster::{Bed, TIMEOUT, figure, program, until},
    node::{self, Node},
    person::{MARKER, assert_sealed, customers, rows, write},
    plane::data_plane_of,
    tokens::secret_variable,
};

const OLD_SECRET: &str = "oooooooooooooooooooooooooooooooo";
const NEW_SECRET: &str = "nnnnnnnnnnnnnnnnnnnnnnnnnnnnnnnn";
/// Number of feeds that belong to a catalog. The remaining feeds, up to `FEEDS`, are run by standalone flows.
const ROWS: usize = 4;
const FEEDS: usize = 10;

/// Runs a command against a node. Returns its exit code and all of its output.
fn tenure(bed: &Bed, node: usize, line: &str) -> (i32, String) {
    let mut command = Command::new(program());
    command.args(line.split_whitespace()).env("TENURE_SERVER", bed.fleet.api(node).address().to_string());
    command.envs(secret_variable(bed.fleet.plan_of(node)));
    let output = command.current_dir(bed.fleet.dir()).output().expect("the command runs");
    (output.status.code().unwrap_or(-1), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

#[track_caller]
fn expect((code, output): (i32, String), expected: i32, words: &str) {
    assert!(code == expected && output.contains(words), "expected {expected} and {words:?}, got {code}: {output}");
}

/// Returns the state of each flow, by flow ID.
async fn states(api: &Api) -> BTreeMap<String, String> {
    api.flows().await.unwrap_or_default().into_iter().map(|(id, flow)| (id, flow.state)).collect()
}

/// Starts standalone flows and a catalog with sealed secrets, then suspends one flow of each kind. Returns the IDs of
/// the two suspended flows.
async fn populate(bed: &mut Bed) -> [String; 2] {
    bed.run_feeds(ROWS..FEEDS).await;
    let path = write(bed, "rows.json", json!(rows(bed, ROWS)));
    write(bed, "customers.json", customers(bed, json!({ "file": { "path": path } })));
    expect(tenure(bed, 0, "apply -f customers.json"), 0, "customers created");
    bed.all_read(FEEDS).await;
    let suspended = ["c.1".to_owned(), bed.server.name(ROWS).to_owned()];
    for id in &suspended {
        bed.api().tell(id, "suspend").await.expect("the flow is suspended");
    }
    bed.even().await;
    suspended
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_keep_their_states_when_a_cluster_migrates_from_the_embedded_store_to_postgresql() {
    let (mut bed, plane) = data_plane_of(&[("all", program())], &FeedPlan::new(FEEDS + 1), true).await;
    let (server, worker, target) = (0, bed.plan("worker"), bed.plan("all"));
    let secret = |value: &str| ("TENURE_SECRET".to_owned(), value.to_owned());
    bed.end(server, Signal::TERM).await;
    for node in [server, worker] {
        bed.fleet.plan_mut(node).env.push(secret(OLD_SECRET));
        bed.start(node).await;
    }
    let suspended = populate(&mut bed).await;
    // Add a transfer, so that the export contains a checkpoint from the transfer's `http` sink. Suspend the transfer
    // before the export, because an `http` sink has no fence to stop the old cluster from writing.
    let topic = bed.server.name(FEEDS).to_owned();
    plane.ok(0, "start", &plane.start_message("t", &topic)).await;
    plane.partner.gets("t", 1).await;
    assert_eq!(plane.tell(0, "t", "suspend").await, "SUSPENDED");
    let before = states(bed.fleet.api(server)).await;

    expect(tenure(&bed, worker, "cluster export -f backup.json"), 0, "exported 11 flows and 1 catalog");
    let file = bed.fleet.dir().join("backup.json");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!fs::read_to_string(&file).unwrap().contains(MARKER));

    let store = ("TENURE_STORE".to_owned(), bed.postgres.database());
    bed.fleet.plan_mut(target).env.extend([store, secret(NEW_SECRET)]);
    bed.fleet.plan_mut(target).join.clear();
    bed.start(target).await;
    write(&bed, "old-secret", OLD_SECRET);
    let (since, import) = (bed.server.now(), "cluster import -f backup.json --old-secret-file old-secret");
    expect(tenure(&bed, target, import), 0, "flows     11 created, 0 unchanged");
    let api = bed.fleet.api(target).clone();
    until("the same flows are in the same states", TIMEOUT, async || states(&api).await == before).await;
    let old = bed.fleet.api(server).clone();
    until("the old cluster is fenced off", TIMEOUT, async || states(&old).await.values().all(|it| it != "running"))
        .await;
    expect(tenure(&bed, target, import), 0, "flows     0 created, 11 unchanged");
    expect(tenure(&bed, target, "catalog read customers"), 0, "4 rows, 4 flows");
    let read = bed.came_since(since);
    assert!(
        [0, ROWS, FEEDS].iter().all(|feed| !read.contains(bed.server.name(*feed))),
        "a suspended flow ran: {read:?}"
    );
    figure(format!("{} flows have the same states after the import, 3 of them suspended", before.len()));

    // The mock control plane still sends its requests to the old server's ports. To keep those ports in service, delete
    // the old server's data and restart that server as a member of the new cluster.
    for node in [worker, server] {
        bed.end(node, Signal::KILL).await;
    }
    bed.discard(server);
    bed.fleet.plan_mut(server).env = bed.fleet.plan_of(target).env.clone();
    bed.start(server).await;
    assert_eq!(plane.tell(0, "t", "status").await, "SUSPENDED");
    assert_eq!(plane.tell(0, "t", "resume").await, "STARTED");
    for id in &suspended {
        api.tell(id, "resume").await.expect("the flow is resumed");
    }
    bed.even().await;
    let sent = plane.partner.posts("t").len();
    let (headers, _) = plane.partner.gets("t", sent + 1).await.pop().unwrap();
    assert!(headers["authorization"].to_str().unwrap().contains(MARKER), "the sealed token is opened");
    let mut feeds = bed.all_feeds();
    feeds.remove(&topic);
    bed.close(&feeds).await;
    let last = bed.server.produced()[&topic] as i64;
    until("the transfer is complete", TIMEOUT, async || plane.partner.numbers("t").last() == Some(&last)).await;
    assert_eq!(plane.partner.numbers("t"), Vec::from_iter(1..=last));
    figure(format!("the transfer's receiver got {last} rows, lost 0, duplicated 0"));
    assert_sealed(&bed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_or_interrupted_import_can_be_retried() {
    let source = Node::start_with(&[("TENURE_SECRET", OLD_SECRET)], "").await;
    let flow =
        node::flow(json!({ "ingest": { "token": { "value": MARKER } } }), node::increasing(), json!({ "seq": "/seq" }));
    source.apply(&flow).await;
    let mut template = flow.clone();
    template["id"] = json!("c.${id}");
    source.write("rows.json", r#"[{"id": 1}]"#);
    let catalog = json!({ "catalog": "c", "from": { "file": { "path": source.path("rows.json") } }, "flow": template });
    source.write("catalog.json", catalog.to_string());
    expect(source.cli("apply -f catalog.json"), 0, "1 flow");
    source.api.tell("c.1", "suspend").await.expect("the flow is suspended");
    let (code, export) = source.cli("cluster export");
    assert_eq!(code, 0, "{export}");

    let open = Node::start().await;
    for (text, words) in [
        (export[..export.len() / 2].to_owned(), "the file is truncated"),
        (flow.to_string(), "the file is not from `tenure cluster export`"),
        (export.replace("\"version\":1", "\"version\":3"), "format version 3"),
        (export.clone(), "--old-secret-file"),
    ] {
        open.write("backup.json", text);
        expect(open.cli("cluster import -f backup.json"), 1, words);
    }
    let (_, untouched) = open.cli("cluster export");
    assert!(untouched.contains(r#""sealing":null,"catalogs":[],"flows":[]"#), "{untouched}");
    open.apply(&flow).await;
    expect(open.cli("cluster export -f clear.json"), 0, "keys in the export are unprotected");

    // The import must fail if a different catalog has the same name, because that catalog would remove the imported
    // flows.
    let other = Node::start_with(&[("TENURE_SECRET", OLD_SECRET)], "").await;
    let mut template = node::flow(node::ingest(), node::increasing(), json!({ "seq": "/seq" }));
    template["id"] = json!("other.${id}");
    other.write(
        "other.json",
        json!({ "catalog": "c", "from": { "file": { "path": "rows.json" } }, "flow": template }).to_string(),
    );
    other.write("rows.json", "[]");
    other.cli("apply -f other.json");
    other.write("backup.json", &export);
    expect(other.cli("cluster import -f backup.json"), 4, "already has a catalog c");
    assert!(other.api.flows().await.expect("the flows").is_empty());

    // Simulate an import that is interrupted after it has written the catalogs.
    let target = Node::start_with(&[("TENURE_SECRET", &format!("{NEW_SECRET} {OLD_SECRET}"))], "").await;
    let (catalogs, _) = export.split_once(r#""flows":[{"name""#).expect("the flows follow the catalogs");
    let interrupt = async || {
        let body = format!(r#"{{"export": {catalogs} "flows": [], "syncs": []}}}}"#);
        target.api.call(Method::POST, "/v1/cluster/import", Some(("application/json", body))).await.expect("imported");
    };
    interrupt().await;
    assert!(target.cli("catalog show c").1.contains("import of this catalog has not finished"));
    expect(target.cli("catalog read c"), 4, "import of this catalog has not finished");
    target.api.call(Method::DELETE, "/v1/catalogs/c?with_flows=true", None).await.expect("it can be removed");
    target.until("the catalog is gone", async || target.cli("catalog show c").0 == 3).await;
    interrupt().await;
    target.write("backup.json", &export);
    let (code, output) = target.cli("cluster import -f backup.json --output json");
    let counts = json!({
        "catalogs": { "created": 0, "unchanged": 1 }, "flows": { "created": 2, "unchanged": 0 }, "conflicts": [],
        "control_planes": { "created": 0, "unchanged": 0 },
    });
    assert_eq!((code, serde_json::from_str::<Value>(&output).ok()), (0, Some(counts)), "{output}");
    assert_eq!(target.post_with(MARKER, node::records([1])).await.0 / 100, 2, "the sealed token is opened");
    expect(target.cli("catalog read c"), 0, "1 row, 1 flow");
    assert_eq!(target.api.flow("c.1").await.unwrap()["desired"], "suspended");

    target.api.tell("f", "suspend").await.expect("the flow is suspended");
    expect(target.cli("cluster import -f backup.json"), 4, "the flow f: its desired state differs");
    assert_eq!(target.view().await["desired"], "suspended");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_servers_restore_all_flows_after_the_store_table_is_emptied() {
    let store = Postgres::start();
    let url = store.database();
    let mut bed = Bed::in_database(url.clone(), &[], &FeedPlan::new(FEEDS));
    let nodes = [bed.add("all").await, bed.add("all").await];
    let suspended = populate(&mut bed).await;
    let (api, since) = (bed.api(), bed.server.now());
    let before = states(&api).await;
    let reports = async |bed: &Bed, words: &str| {
        for node in nodes {
            until(words, TIMEOUT, async || tenure(bed, node, "cluster status").1.contains(words)).await;
        }
    };

    store.sql(&url, "TRUNCATE tenure_journal");
    reports(&bed, "lost 10 flows and 1 catalog, which the servers have since restored").await;
    until("the same flows are in the same states", TIMEOUT, async || states(&api).await == before).await;
    expect(tenure(&bed, 0, "catalog read customers"), 0, "4 rows, 4 flows");
    let read = bed.came_since(since);
    assert!([0, ROWS].iter().all(|feed| !read.contains(bed.server.name(*feed))), "a suspended flow ran: {read:?}");
    figure(format!("after TRUNCATE {} flows have the same states, 2 of them suspended", before.len()));
    expect(tenure(&bed, 1, "cluster acknowledge"), 0, "the data loss is acknowledged");
    assert!(!tenure(&bed, 1, "cluster status").1.contains("acknowledge"));
    expect(tenure(&bed, 0, "cluster acknowledge"), 0, "no data loss");

    for id in &suspended {
        api.tell(id, "resume").await.expect("the flow is resumed");
    }
    let last = store.sql(&url, "SELECT max(at) FROM tenure_journal WHERE space = 0");
    api.tell(&suspended[1], "suspend").await.expect("the flow is suspended");
    store.sql(&url, &format!("DELETE FROM tenure_journal WHERE space = 0 AND at > {last}"));
    reports(&bed, "has lost 1 flow and 0 catalogs").await;
    until("all flows run", TIMEOUT, async || {
        states(&api).await.values().filter(|state| *state == "running").count() == FEEDS
    })
    .await;
    let all = bed.all_feeds();
    bed.close(&all).await;
}
