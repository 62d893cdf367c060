//! The routes that carry a flow's data: the public ones below `/data`, and those that nodes forward to each other.

use std::sync::Arc;

use axum::{
    Router, middleware,
    routing::{get, post},
};
use tenure_node::backend::Backend;

use crate::{
    ApiSettings, access,
    acknowledge::LossQuery,
    archives::{ArchiveQuery as _, Archives, read_forwarded},
    diff::ColumnsQuery,
    gaps::GapQuery,
    gateway_usage, guard,
    ingest::{Endpoint, receive, receive_forwarded, wrong_method},
    internal_paths,
    internal_paths::{ARCHIVES_PATH, INLETS_PATH, PARCELS_PATH},
    parcels,
    rejected::RejectedQuery,
    rejected_flows::RejectedCountQuery,
    rewinds::RewindQuery,
    serve, tail,
    uploads::Uploads,
    usage::UsageQuery,
};

/// Returns the `/data/FLOW` route. It requires the flow's own token or signature, and no API token.
pub fn public(backend: Arc<dyn Backend>, settings: &ApiSettings) -> Router {
    let endpoint = Endpoint::new(backend, settings);
    // HEAD is refused, because it would otherwise be handled as a GET and replace the flow's reader.
    let refuse = async || wrong_method("GET, POST");
    let methods = post(receive).get(serve::read).head(refuse).fallback(refuse);
    Router::new().route("/data/{id}", methods).with_state(Arc::new(endpoint))
}

pub(crate) fn between_nodes(settings: &ApiSettings) -> Router {
    // These routes carry records without checking a flow's own token, so web pages must not reach them on loopback.
    let records = archive_routes(&settings.archives)
        .route(
            &format!("{}{{id}}", internal_paths::TAILS_PATH),
            post(tail::tail_forwarded).with_state(settings.tails.clone()),
        )
        .route(&format!("{PARCELS_PATH}{{holder}}"), post(parcels::receive).with_state(settings.parcels.clone()))
        .route(internal_paths::COMMITS_PATH, post(parcels::follow).with_state(settings.parcels.clone()))
        .route(internal_paths::USAGE_PATH, post(gateway_usage::receive).with_state(settings.outlets.clone()))
        .route_layer(middleware::from_fn_with_state(settings.trusts_loopback(), guard::check_origin));
    let inlet = post(receive_forwarded).with_state((settings.inlets.clone(), Arc::new(Uploads::new())));
    Router::new()
        .route(&format!("{INLETS_PATH}{{id}}"), inlet)
        .route(
            &format!("{}{{id}}", serve::OUTLETS_PATH),
            get(serve::read_forwarded).with_state(settings.outlets.clone()),
        )
        .merge(records)
        .route_layer(middleware::from_fn_with_state(settings.clone(), access::require_token))
}

/// Returns the routes at which this node reads databases for servers. They are POST routes, so that a read-only API
/// token cannot use them.
pub(crate) fn archive_routes(archives: &Archives) -> Router {
    Router::new()
        .route(&format!("{ARCHIVES_PATH}{}", GapQuery::NAME), post(read_forwarded::<GapQuery>))
        .route(&format!("{ARCHIVES_PATH}{}", LossQuery::NAME), post(read_forwarded::<LossQuery>))
        .route(&format!("{ARCHIVES_PATH}{}", RejectedQuery::NAME), post(read_forwarded::<RejectedQuery>))
        .route(&format!("{ARCHIVES_PATH}{}", RejectedCountQuery::NAME), post(read_forwarded::<RejectedCountQuery>))
        .route(&format!("{ARCHIVES_PATH}{}", ColumnsQuery::NAME), post(read_forwarded::<ColumnsQuery>))
        .route(&format!("{ARCHIVES_PATH}{}", RewindQuery::NAME), post(read_forwarded::<RewindQuery>))
        .route(&format!("{ARCHIVES_PATH}{}", UsageQuery::NAME), post(read_forwarded::<UsageQuery>))
        .with_state(archives.clone())
}
