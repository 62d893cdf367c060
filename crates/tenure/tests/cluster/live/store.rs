//! Flows and nodes stay where they are during and after an outage, even if the database also holds the store.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use reqwest::Method;
use rustix::process::Signal;
use tenure_testbed::proxy::FaultProxy;
use tokio::time::sleep;

use super::{LiveBed, LivePlan};
use crate::support::cluster::{LONG_SESSIONS, OBSERVATION_PERIOD, TIMEOUT, TTL, program, until};

const FEEDS: usize = 6;
const RATE: f64 = 5.0;
const OUTAGE_PERIOD: Duration = Duration::from_secs(25);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How much later than the first server the second one reaches the store again.
const STORE_LAG: Duration = TTL.saturating_mul(2);
/// How much later one node loses or regains the sink than another. After five seconds, the node would be unfit.
const SINK_LAG: Duration = Duration::from_secs(2);

const COMPOSE: &str = include_str!("../../../../../deploy/compose/compose.yaml");
const ECS: &str = include_str!("../../../../../deploy/ecs/tenure.yaml");
const HELM: &str = include_str!("../../../../../deploy/helm/tenure/templates/statefulset.yaml");

/// One node's network route to PostgreSQL.
struct Route {
    proxy: FaultProxy,
    is_hung: Arc<AtomicBool>,
}

impl Route {
    fn to(port: u16) -> Route {
        let is_hung = Arc::new(AtomicBool::new(false));
        let flag = Arc::downgrade(&is_hung);
        let proxy = FaultProxy::scripted(port, move |link| {
            let mut held = Vec::new();
            while let Some(is_hung) = flag.upgrade() {
                held.extend(link.receive_timeout(Duration::from_millis(200))?);
                if !is_hung.load(Ordering::Relaxed) {
                    held.drain(..).try_for_each(|(towards, bytes)| link.send(towards, &bytes))?;
                }
            }
            Ok(())
        });
        Route { proxy, is_hung }
    }

    fn cut(&self) {
        self.proxy.cut();
    }

    fn hang(&self) {
        self.is_hung.store(true, Ordering::Relaxed);
    }

    fn restore(&self) {
        self.is_hung.store(false, Ordering::Relaxed);
        self.proxy.restore();
    }
}

/// Starts a cluster in which each node has its own route to the database.
async fn start_with_routes(
    roles: &[&str],
    arguments: &'static [&'static str],
    is_store_in_database: bool,
) -> (LiveBed, Vec<Route>) {
    let plan = LivePlan { roles: &[], arguments, feeds: FEEDS, rate: RATE, is_store_in_database };
    let (mut live, mut routes) = (LiveBed::without_flows(plan).await, Vec::new());
    let url = live.bed.url.clone();
    for role in roles {
        let (node, route) = (live.bed.plan(role), Route::to(live.bed.postgres.port()));
        for (_, value) in live.bed.fleet.plan_mut(node).env.iter_mut().filter(|(_, value)| *value == url) {
            *value = route.proxy.url(&url);
        }
        live.bed.start(node).await;
        routes.push(route);
    }
    live.run(0..FEEDS).await;
    (live, routes)
}

/// Returns the node and the epoch of each flow. The epoch changes if the flow moves or its node's session ends.
async fn holders(live: &mut LiveBed) -> BTreeMap<String, (Option<String>, Option<u64>)> {
    live.bed.flows().await.into_iter().map(|(id, flow)| (id, (flow.node.clone(), flow.epoch()))).collect()
}

fn between<'t>(text: &'t str, start: &str, end: &str) -> &'t str {
    let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    found.unwrap_or_else(|| panic!("the file has no {start:?} followed by {end:?}")).0
}

/// Asserts throughout `period` that every node passes the checks in `deploy/` whose failure would get it replaced.
async fn assert_healthy_for(live: &mut LiveBed, period: Duration) {
    let commands = BTreeSet::from([COMPOSE, ECS].map(|file| between(file, "[CMD, tenure, ", "]")));
    let liveness_path = between(between(HELM, "livenessProbe:", "}"), "path: ", ",");
    let start = Instant::now();
    while start.elapsed() < period {
        live.bed.fleet.check().expect("no process has exited");
        for node in live.bed.fleet.all() {
            let api = live.bed.fleet.api(node);
            api.call(Method::GET, liveness_path, None).await.expect("the liveness probe succeeds");
            for arguments in &commands {
                let mut command = Command::new(program());
                command.args(arguments.split(", ")).env("TENURE_SERVER", api.address().to_string());
                let output = command.output().expect("the health check runs");
                assert!(output.status.success(), "{}: {output:?}", live.bed.fleet.name(node));
            }
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Restores the route of the second server after [`STORE_LAG`]. That server has no session in the meantime, so it is not
/// blamed for the sink's failure.
async fn restore_late(live: &mut LiveBed, route: &Route) {
    live.bed.fleet.ready(0, TIMEOUT).await.expect("the first node is ready");
    assert_healthy_for(live, STORE_LAG).await;
    route.restore();
}

/// Asserts that the nodes stay healthy after an outage, and that no feed was affected.
async fn assert_unaffected(live: &mut LiveBed, situation: &str) {
    assert_healthy_for(live, 2 * TTL).await;
    live.bed.even().await;
    live.finish(situation).await.assert_intact();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_flow_moves_when_the_database_shared_by_the_store_and_the_sink_is_stopped() {
    let (mut live, routes) = start_with_routes(&["all", "all", "worker"], &[], true).await;
    let before = holders(&mut live).await;
    live.bed.postgres.stop();
    assert_healthy_for(&mut live, OUTAGE_PERIOD).await;
    for node in live.bed.fleet.all() {
        let ready = live.bed.fleet.api(node).call(Method::GET, "/readyz", None).await;
        assert!(ready.is_err(), "a deployment must not continue without the store");
    }
    routes[1].cut();
    live.bed.postgres.start_again();
    restore_late(&mut live, &routes[1]).await;
    assert_unaffected(&mut live, "store and sink stopped").await;
    assert_eq!(holders(&mut live).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_flow_moves_when_the_database_shared_by_the_store_and_the_sink_hangs() {
    let (mut live, routes) = start_with_routes(&["all", "all", "worker"], &[], true).await;
    let before = holders(&mut live).await;
    routes.iter().for_each(Route::hang);
    assert_healthy_for(&mut live, OUTAGE_PERIOD).await;
    routes[0].restore();
    routes[2].restore();
    restore_late(&mut live, &routes[1]).await;
    assert_unaffected(&mut live, "store and sink hung").await;
    assert_eq!(holders(&mut live).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_flow_moves_when_all_nodes_lose_access_to_the_sink_one_after_another() {
    let (mut live, routes) = start_with_routes(&["all", "worker"], &[], false).await;
    let before = holders(&mut live).await;
    for route in routes.iter().rev() {
        route.cut();
        sleep(SINK_LAG).await;
    }
    assert_healthy_for(&mut live, OUTAGE_PERIOD).await;
    for route in &routes {
        route.restore();
        sleep(SINK_LAG).await;
    }
    assert_unaffected(&mut live, "sink lost and regained node by node").await;
    assert_eq!(holders(&mut live).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_move_with_their_backlogs_away_from_a_node_that_cannot_reach_the_sink() {
    let (mut live, routes) = start_with_routes(&["all", "worker"], LONG_SESSIONS, false).await;
    routes[1].cut();
    live.wait_for_records(25).await;
    live.feeds.stop_production();
    let api = live.bed.api();
    until("all flows run on the other node", TIMEOUT, || async {
        let flows = api.flows().await.expect("the flows");
        flows.values().all(|flow| flow.state == "running" && flow.node.as_deref() == Some("n1"))
    })
    .await;
    assert_moved(&live, FEEDS / 2, "one node without a route to the sink").await;
}

/// Asserts that `moves` connections were replaced, and that the backlogs were stored. The feeds must be paused during
/// the moves, because a record that is on its way when its connection is closed never reaches a node.
async fn assert_moved(live: &LiveBed, moves: usize, situation: &str) {
    let tally = live.finish(situation).await;
    assert_eq!((tally.stored, tally.doubled, tally.reconnects), (tally.sent, 0, moves as u64), "{tally}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_starts_during_a_sink_outage_accepts_flows() {
    let plan = LivePlan {
        roles: &["server", "worker"],
        arguments: LONG_SESSIONS,
        feeds: FEEDS + 1,
        rate: RATE,
        ..LivePlan::default()
    };
    let mut live = LiveBed::without_flows(plan).await;
    live.run(0..FEEDS).await;
    let before = holders(&mut live).await;
    live.bed.postgres.stop();
    let api = live.bed.api();
    for id in before.keys() {
        let has_backlog = || async { api.flow(id).await.is_ok_and(|flow| flow["backlog"].is_object()) };
        until("the flow has a backlog", TIMEOUT, has_backlog).await;
    }
    (0..FEEDS).for_each(|feed| live.feeds.set_pace(feed, 0.0, 0));
    let new = live.bed.add("worker").await;
    assert_healthy_for(&mut live, 2 * OBSERVATION_PERIOD).await;
    assert_eq!(holders(&mut live).await, before, "flows with a backlog were moved for balance");

    live.apply(&[live.document(FEEDS)]).await;
    until("the new flow reads its feed", TIMEOUT, || async { live.feeds.counts()[FEEDS].sent > 0 }).await;
    live.bed.end(1, Signal::TERM).await;
    (0..FEEDS).for_each(|feed| live.feeds.set_pace(feed, RATE, 0));
    live.wait_for_records(5).await;
    let flows = live.bed.flows().await;
    assert_eq!(live.bed.of(&flows, new).len(), FEEDS + 1);
    live.bed.postgres.start_again();
    assert_moved(&live, FEEDS, "a node replaced during an outage").await;
}
