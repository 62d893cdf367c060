//! A local proxy for the API of a remote cluster, so that local clients need neither TLS nor an API token.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Request, State},
    http::{HeaderValue, Uri, header},
    middleware,
    response::{IntoResponse, Response},
};
use reqwest::{Client, Url};

use crate::{
    guard,
    problem::Problem,
    relay::{CHANGE_TIMEOUT, forward_request},
};

struct RemoteCluster {
    server: Url,
    client: Client,
}

/// Returns a router that forwards every request to `server`. `client` must carry the credentials that the server
/// requires, and must not follow redirects.
pub fn router(server: Url, client: Client) -> Router {
    Router::new()
        .fallback(forward)
        .layer(middleware::from_fn(guard::body_length))
        .layer(middleware::from_fn_with_state(true, guard::check_origin))
        .with_state(Arc::new(RemoteCluster { server, client }))
}

async fn forward(State(remote): State<Arc<RemoteCluster>>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let mut url = remote.server.clone();
    url.set_path(&format!("{}{}", url.path().trim_end_matches('/'), parts.uri.path()));
    url.set_query(parts.uri.query());
    let has_body = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING].iter().any(|h| parts.headers.contains_key(h));
    let body = if has_body { reqwest::Body::wrap_stream(body.into_data_stream()) } else { reqwest::Body::default() };
    let call = remote.client.request(parts.method, url);
    let mut response = match forward_request(call, &parts.headers, body, CHANGE_TIMEOUT).await {
        Ok(response) => response,
        Err(lost) if lost.sent => return Err(lost.problem(remote.server.as_str())),
        Err(lost) => return Err(Problem::unavailable(format!("cannot reach {}: {}", remote.server, lost.why))),
    };
    // Rewrite redirects to point at this proxy. The caller has no API token, so it could not follow a redirect directly
    // to another node.
    let location = response.headers().get(header::LOCATION).and_then(|location| location.to_str().ok()?.parse().ok());
    let here = location.as_ref().and_then(Uri::path_and_query).map(|path| HeaderValue::from_str(path.as_str()));
    if let Some(Ok(here)) = here {
        response.headers_mut().insert(header::LOCATION, here);
    }
    Ok(response.into_response())
}
