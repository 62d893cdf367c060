//! Routes for liveness, readiness and metrics.

use std::{collections::BTreeMap, sync::atomic::AtomicU64};

use axum::{
    Json,
    extract::{MatchedPath, Request, State},
    http::{HeaderMap, Method, Uri},
    middleware::Next,
    response::Response,
};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};
use serde_json::{Value, json};
use tenure_control::flow_status::State as FlowState;
use tenure_document::flow::reason::Code;

use crate::{
    app::{RequestLabels, Shared},
    exposition::exposition,
    labelled_flows,
    problem::{Problem, ProblemView},
    readiness::ReadyQuery,
    views::CatalogLine,
};

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct StateLabels {
    state: &'static str,
}

/// Liveness check. Succeeds whenever the process can respond.
#[utoipa::path(get, path = "/healthz", tag = "health", operation_id = "healthz", responses((status = 200)))]
pub async fn alive() -> Json<Value> {
    Json(json!({ "alive": true }))
}

/// Readiness check. Succeeds when the node has a session, has become a Raft voter if it is meant to be one, and can run
/// the cluster's flows.
#[utoipa::path(get, path = "/readyz", tag = "health", operation_id = "readyz", params(ReadyQuery),
    responses((status = 200), (status = 503, body = ProblemView)))]
pub(crate) async fn ready(State(app): State<Shared>, uri: Uri) -> Result<Json<Value>, Problem> {
    let query = ReadyQuery::of(&uri);
    let records = query.check_records(app.backend.read_model().snapshot().records());
    app.settings.health.check_ready(app.backend.ready().and(records), &query)?;
    Ok(Json(json!({ "ready": true, "node": app.backend.me().as_str() })))
}

/// Counts each request under its route pattern instead of its path, to keep the number of metric label values small.
/// For the same reason, non-standard methods are counted as `other`.
pub(crate) async fn count(State(app): State<Shared>, request: Request, next: Next) -> Response {
    let method = known(request.method());
    let path = request.extensions().get::<MatchedPath>().map_or("other", |p| p.as_str()).to_owned();
    let response = next.run(request).await;
    let labels = RequestLabels { method, path, status: response.status().as_u16() };
    app.request_counters.0.get_or_create(&labels).inc();
    response
}

fn known(method: &Method) -> &'static str {
    const KNOWN: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
    KNOWN.into_iter().find(|known| *known == method.as_str()).unwrap_or("other")
}

/// Serves the node's and the cluster's metrics for Prometheus.
pub(crate) async fn metrics(State(app): State<Shared>, headers: HeaderMap) -> Response {
    let mut own = Registry::with_prefix("tenure");
    own.register(
        "api_calls",
        "Number of API requests handled, by method, route and response status",
        app.request_counters.0.clone(),
    );
    cluster_state(&app, &mut own);
    flow_problems(&app, &mut own);
    nodes(&app, &mut own);
    catalogs(&app, &mut own);
    if let Some(labels) = &app.settings.metric_labels {
        labelled_flows::register(app.backend.read_model(), app.backend.now(), labels, &mut own).await;
    }
    let cluster = crate::cluster::view(&app).await;
    own.register(
        "cluster_quorum",
        "1 if the store accepts writes, as far as this server knows, otherwise 0",
        ConstGauge::new(i64::from(cluster.quorum)),
    );
    let problems: Gauge = Gauge::default();
    problems.set(cluster.complaints.len() as i64);
    own.register(
        "cluster_complaints",
        "Number of problems that `tenure cluster status` reports on this server",
        problems,
    );
    exposition(&headers, &[app.backend.registry(), &own])
}

/// Registers cluster-wide gauges, computed from this node's copy of the cluster state. Every server reports the same
/// totals, so do not sum the gauges across servers.
fn cluster_state(app: &Shared, registry: &mut Registry) {
    let now = app.backend.now();
    let snapshot = app.backend.read_model().snapshot();
    let mut states: BTreeMap<&'static str, i64> = FlowState::ALL.iter().map(|s| (s.as_str(), 0)).collect();
    let reasons = Family::<[(&str, &str); 2], Gauge>::default();
    for count in snapshot.counts(now) {
        if let Some(reason) = count.reason {
            let labels = [("state", count.state.as_str()), ("reason", reason.as_str())];
            reasons.get_or_create(&labels).inc_by(count.flows as i64);
        }
        *states.entry(count.state.as_str()).or_default() += count.flows as i64;
    }
    let flows = Family::<StateLabels, Gauge>::default();
    for (state, number) in states {
        flows.get_or_create(&StateLabels { state }).set(number);
    }
    let single = |value: i64| {
        let gauge: Gauge = Gauge::default();
        gauge.set(value);
        gauge
    };
    registry.register("cluster_flows", "Number of flows in the cluster, by observed state", flows);
    registry.register(
        "cluster_flow_reasons",
        "Number of flows in the cluster that have a reason, by observed state and reason",
        reasons,
    );
    registry.register(
        "cluster_standbys_wanted",
        "Number of flows in the cluster that should run and have the continuity mode standby",
        single(snapshot.continuity().standbys_wanted() as i64),
    );
    registry.register(
        "cluster_standbys_ready",
        "Number of flows in the cluster that want a standby and have a second connection that can take over",
        single(snapshot.continuity().standbys_ready() as i64),
    );
    registry.register(
        "cluster_nodes",
        "Number of nodes that have a session",
        single(snapshot.records().nodes.len() as i64),
    );
    registry.register(
        "cluster_revision",
        "Latest store revision that this node has seen",
        single(snapshot.revision().0 as i64),
    );
    let coordinator = snapshot.records().is_coordinator(app.backend.me());
    registry.register("coordinator", "1 if this node is the coordinator, otherwise 0", single(i64::from(coordinator)));
}

/// Registers gauges for the problems of flows. A flow counts once for each of its problems, whatever its reason.
fn flow_problems(app: &Shared, registry: &mut Registry) {
    let (now, kinds) = (app.backend.now(), Family::<[(&str, &str); 2], Gauge>::default());
    let flows = Family::<[(&str, &str); 1], Gauge>::default();
    for code in Code::DATA_PROBLEMS {
        flows.get_or_create(&[("reason", code.as_str())]).set(0);
    }
    let (mut missing, mut waiting) = (0_i64, 0_i64);
    for flow in app.backend.read_model().snapshot().flows_with_reason(now) {
        for reason in flow.problems(now).into_iter().map(|problem| problem.reason) {
            kinds.get_or_create(&[("kind", reason.code.as_str()), ("reason", reason.shown().code.as_str())]).inc();
        }
        let Some(data) = flow.data else { continue };
        for problem in &data.problems {
            flows.get_or_create(&[("reason", problem.code.as_str())]).inc();
        }
        missing = missing.saturating_add_unsigned(data.missing.unwrap_or(0));
        waiting = waiting.saturating_add_unsigned(data.waiting.unwrap_or(0));
    }
    registry.register("cluster_flow_problems", "Number of flows in the cluster that have each kind of problem", kinds);
    registry.register("cluster_data_problems", "Number of flows in the cluster that have each data problem", flows);
    registry.register(
        "cluster_records_missing",
        "Records that the cluster's flows are known to have lost in the last 24 hours",
        ConstGauge::new(missing),
    );
    registry.register(
        "cluster_rejected_waiting",
        "Rejected records of the cluster's flows that have been neither replayed nor deleted",
        ConstGauge::new(waiting),
    );
}

/// Registers gauges for the health checks that nodes publish.
fn nodes(app: &Shared, registry: &mut Registry) {
    let [unfit, expiry] = [(); 2].map(|()| Family::<[(&str, String); 1], Gauge>::default());
    for (name, node) in &app.backend.read_model().snapshot().records().nodes {
        let (Some(self_check), label) = (&node.value.self_check, [("node", name.to_string())]) else { continue };
        unfit.get_or_create(&label).set(i64::from(self_check.own_fault().is_some()));
        if let Some(expires) = self_check.certificate_expires {
            expiry.get_or_create(&label).set(expires as i64);
        }
    }
    registry.register("node_unfit", "1 if the node cannot run flows that other nodes can run, otherwise 0", unfit);
    registry.register(
        "certificate_expiry_timestamp_seconds",
        "Unix time at which the node's --tls-cert or --tls-ca expires",
        expiry,
    );
}

/// Registers gauges for the last reported status of each catalog. Every server reports the same values.
fn catalogs(app: &Shared, registry: &mut Registry) {
    let lines = CatalogLine::all(&app.backend.read_model().snapshot(), app.backend.now());
    let mut register = |name: &str, help: &str, value: fn(&CatalogLine) -> f64| {
        let family = Family::<[(&str, String); 1], Gauge<f64, AtomicU64>>::default();
        for line in &lines {
            family.get_or_create(&[("catalog", line.name.clone())]).set(value(line));
        }
        registry.register(name, help, family);
    };
    register(
        "catalog_read_age_seconds",
        "Time since the catalog's list was last read successfully; infinite before the first successful read",
        |line| line.read_age_ms.map_or(f64::INFINITY, |age| age as f64 / 1000.0),
    );
    register("catalog_rows", "Number of rows in the last successful read of the catalog", |line| line.rows as f64);
    register("catalog_bad_rows", "Number of catalog rows that cannot be turned into a flow", |line| {
        line.bad_rows as f64
    });
    register(
        "catalog_held",
        "Number of flow removals and changes that are held until an operator approves them. A failed wave counts as \
         at least one change",
        |line| (line.held_removals + line.held_changes.max(line.wave_failure.is_some().into())) as f64,
    );
}
