//! Accepts the requests of older nodes on loopback, which carry no API token. While such a node runs, its own API is
//! open to every local process anyway.
//!
//! Last release that needs this: 0.5.0

use axum::extract::Request;

use crate::{ApiSettings, guard, problem::Problem, request::RELAYED_HEADER};

/// Returns whether a request without an API token is taken to come from an older node.
///
/// # Errors
/// Fails if this node does not know the releases of the other nodes yet.
pub(super) fn is_from_older_node(settings: &ApiSettings, request: &Request) -> Result<bool, Problem> {
    let is_of_node = request.uri().path().starts_with("/internal/") || request.headers().contains_key(RELAYED_HEADER);
    let is_local =
        || settings.loopback_only && !guard::has_foreign_host(request) && guard::sign_of_proxy(request).is_none();
    match &settings.store_view {
        Some(view) if is_of_node && is_local() => {
            view.has_tokenless_nodes().ok_or_else(|| Problem::unavailable("this node has not read the store yet"))
        }
        Some(_) | None => Ok(false),
    }
}
