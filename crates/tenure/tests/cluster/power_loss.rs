//! Kills all three nodes at once during API writes, and restarts them. Every acknowledged flow, desired state and
//! position must survive.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use serde_json::{Value, json};
use tenure_fleet::{
    client::{Api, FlowInfo},
    feeds::FeedPlan,
};
use tenure_testbed::size::size;
use tokio::{task::JoinHandle, time::sleep};

use crate::support::cluster::{self, Bed, figure, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_when_all_nodes_are_killed_at_once() {
    let feeds = size(100, 300);
    // Leave a tenth of the feeds for later, so that their flows are still being applied when the nodes are killed.
    let early = feeds - feeds / 10;
    let mut bed = Bed::new(3, 0, &FeedPlan::new(feeds)).await;
    bed.run_feeds(0..early).await;
    let mut acknowledged = stop_some(&mut bed).await;
    let rows = bed.rows().await;
    let fences = fences(&bed).await;

    let documents = (early..feeds).map(|feed| bed.document(feed)).collect();
    let writer = Writer::start(bed.fleet.api(1).clone(), documents);
    until("some writes are acknowledged", cluster::TIMEOUT, || async { writer.writes() >= 10 }).await;
    for node in bed.fleet.all() {
        bed.fleet.kill(node).expect("the process is killed");
    }
    let (written, writes) = writer.stop();
    figure(format!("killed after {writes} acknowledged writes to {} further flows", written.len()));
    for node in bed.fleet.all() {
        bed.fleet.start(node).expect("the process starts");
    }
    for node in bed.fleet.all() {
        bed.fleet.ready(node, cluster::TIMEOUT).await.expect("the node serves");
    }

    let after = bed.even().await;
    acknowledged.extend(written);
    for (id, (desired, generation)) in &acknowledged {
        let flow = after.get(id).unwrap_or_else(|| panic!("{id} was acknowledged and is gone"));
        assert_eq!(&flow.desired, desired, "{id}");
        assert!(flow.generation >= *generation, "{id}: {} < {generation}", flow.generation);
    }
    figure(format!("{} acknowledged flows are all there", acknowledged.len()));
    stopped_stay_stopped(&bed, &acknowledged, &rows).await;
    for (flow, seq) in self::fences(&bed).await {
        assert!(seq >= fences.get(&flow).copied().unwrap_or(0), "{flow}: its sequence went back to {seq}");
    }
    resume_suspended(&mut bed, &after).await;
    // All flows that should run have now been applied. Terminated flows are left out of the final check.
    let flows = bed.even().await;
    let running: BTreeSet<String> =
        flows.values().filter(|flow| flow.desired == "run").map(|flow| flow.id.clone()).collect();
    bed.close(&running).await;
}

/// The desired state and generation that the API acknowledged, by flow ID.
type Acknowledged = BTreeMap<String, (String, u64)>;

/// Suspends ten flows and terminates ten, and returns the acknowledged state of all flows.
async fn stop_some(bed: &mut Bed) -> Acknowledged {
    let api = bed.api();
    for flow in 0..10 {
        api.tell(bed.server.name(flow), "suspend").await.expect("suspended");
        api.tell(bed.server.name(flow + 10), "terminate").await.expect("terminated");
    }
    bed.flows().await.into_values().map(|flow| (flow.id, (flow.desired, flow.generation))).collect()
}

/// Returns the number of the last durable batch in each flow's fence row.
async fn fences(bed: &Bed) -> BTreeMap<String, i64> {
    let sql = "SELECT flow, seq FROM tenure_flow_fence";
    let rows = bed.database().await.query(sql, &[]).await.expect("the fences");
    rows.iter().map(|row| (row.get(0), row.get(1))).collect()
}

async fn stopped_stay_stopped(bed: &Bed, acknowledged: &Acknowledged, rows: &BTreeMap<String, i64>) {
    sleep(cluster::OBSERVATION_PERIOD).await;
    let now = bed.rows().await;
    for (id, _) in acknowledged.iter().filter(|(_, (desired, _))| desired != "run") {
        assert_eq!(now.get(id), rows.get(id), "{id} gained rows after it was stopped");
    }
}

async fn resume_suspended(bed: &mut Bed, flows: &BTreeMap<String, FlowInfo>) {
    let api = bed.api();
    for flow in flows.values().filter(|flow| flow.desired == "suspended") {
        api.tell(&flow.id, "resume").await.expect("resumed");
    }
    until("nothing is suspended", cluster::TIMEOUT, || async {
        api.flows().await.is_ok_and(|flows| flows.values().all(|flow| flow.desired != "suspended"))
    })
    .await;
}

/// A background task that writes flows one after another until a request fails.
struct Writer {
    /// The acknowledged state of each flow, and the number of acknowledged writes.
    acknowledged: Arc<Mutex<(Acknowledged, usize)>>,
    task: JoinHandle<()>,
}

impl Writer {
    fn start(api: Api, documents: Vec<Value>) -> Writer {
        let acknowledged = Arc::new(Mutex::new((Acknowledged::new(), 0)));
        let noted = acknowledged.clone();
        let task = tokio::spawn(async move {
            // Use a different label in each round, so that every write changes something.
            for round in 0.. {
                for document in &documents {
                    let mut document = document.clone();
                    document["labels"] = json!({ "round": format!("r{round}") });
                    let Ok(response) = api.put(&document).await else { return };
                    let id = document["id"].as_str().expect("an id").to_owned();
                    let revision = response["revision"].as_u64().expect("the revision of the write");
                    let mut noted = noted.lock().expect("the notes");
                    noted.0.insert(id, ("run".to_owned(), revision));
                    noted.1 += 1;
                }
            }
        });
        Writer { acknowledged, task }
    }

    fn writes(&self) -> usize {
        self.acknowledged.lock().expect("the notes").1
    }

    fn stop(self) -> (Acknowledged, usize) {
        self.task.abort();
        self.acknowledged.lock().expect("the notes").clone()
    }
}
