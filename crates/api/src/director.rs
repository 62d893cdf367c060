//! The parts of the directors' API that nodes use too. A director's own routes are in the `director` crate.

use axum::{
    Json,
    routing::{MethodRouter, get},
};

use crate::ApiSettings;

/// The path at which directors fetch each other's lists of services.
pub const SYNC_PATH: &str = "/v1/sync";
/// The path prefix to which services send advertisements, followed by the service name.
pub const ADS_PATH: &str = "/v1/ads/";

/// Returns the handler for `GET /v1/directors` on a node, which lists the directors that the node knows.
pub(crate) fn known_directors<S: Clone + Send + Sync + 'static>(settings: &ApiSettings) -> MethodRouter<S> {
    let directors = settings.directors.clone();
    get(move || std::future::ready(Json(directors.borrow().clone())))
}
