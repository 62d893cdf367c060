//! Accepts the requests of older nodes on loopback, which carry no API token. While such a node runs, its own API is
//! open to every local process anyway.
//!
//! Last release that needs this: 0.5.0

use std::time::Duration;

use axum::extract::Request;
use tenure_flow_rules::shutdown::MAX_SHUTDOWN_TIMEOUT;

use crate::{ApiSettings, guard, internal_paths::PARCELS_PATH, problem::Problem, request::RELAYED_HEADER};

/// How long after its session an older node may still finish its open requests.
const OPEN_REQUEST_PERIOD: Duration = Duration::from_secs(120);

/// Returns whether a request without an API token is taken to come from an older node.
///
/// # Errors
/// Fails if this node does not know the releases of the other nodes yet.
pub(super) fn is_from_older_node(settings: &ApiSettings, request: &Request) -> Result<bool, Problem> {
    let is_of_node = request.uri().path().starts_with("/internal/") || request.headers().contains_key(RELAYED_HEADER);
    let is_local =
        || settings.loopback_only && !guard::has_foreign_host(request) && guard::sign_of_proxy(request).is_none();
    // A node passes its backlogs on after its session has ended.
    let grace = match request.uri().path() {
        path if path.starts_with(PARCELS_PATH) => MAX_SHUTDOWN_TIMEOUT,
        path if path.starts_with("/internal/") => OPEN_REQUEST_PERIOD,
        _ => Duration::ZERO,
    };
    match &settings.store_view {
        Some(view) if is_of_node && is_local() => {
            view.has_tokenless_nodes(grace).ok_or_else(|| Problem::unavailable("this node has not read the store yet"))
        }
        Some(_) | None => Ok(false),
    }
}
