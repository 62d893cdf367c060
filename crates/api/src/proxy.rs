//! A local proxy for the API of a remote cluster, so that one user's clients need neither TLS nor an API token.

use std::{io, sync::Arc};

use axum::{
    Router,
    extract::{ConnectInfo, Request, State, connect_info::Connected},
    http::{HeaderMap, HeaderValue, StatusCode, Uri, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    serve::IncomingStream,
};
use reqwest::{Client, RequestBuilder, Url};
use tenure_system::socket_owner::client_user;
use tokio::net::TcpListener;

use crate::{
    guard,
    problem::Problem,
    relay::{CHANGE_TIMEOUT, forward_request},
};

/// The cluster to which a proxy forwards requests.
pub struct RemoteCluster {
    /// The URL of a node.
    pub server: Url,
    /// A client that trusts the node, and does not follow redirects.
    pub client: Client,
    /// Adds the API token to a request.
    pub authenticate: Box<dyn Fn(RequestBuilder) -> RequestBuilder + Send + Sync>,
}

/// The ID of the user who has opened a connection, or the reason why it is unknown.
#[derive(Clone)]
struct ClientUser(Result<u32, String>);

impl Connected<IncomingStream<'_, TcpListener>> for ClientUser {
    fn connect_info(stream: IncomingStream<'_, TcpListener>) -> ClientUser {
        let user = stream.io().local_addr().and_then(|here| client_user(*stream.remote_addr(), here));
        ClientUser(user.map_err(|error| error.to_string()))
    }
}

/// Forwards the requests of the user with the ID `user`, and rejects all others.
///
/// # Errors
/// Returns the listener's I/O error.
pub async fn serve(port: TcpListener, user: u32, remote: RemoteCluster) -> io::Result<()> {
    let router = Router::new()
        .fallback(forward)
        .layer(middleware::from_fn(guard::body_length))
        .layer(middleware::from_fn_with_state(user, require_user))
        .layer(middleware::from_fn_with_state(true, guard::check_origin))
        .with_state(Arc::new(remote));
    axum::serve(port, router.into_make_service_with_connect_info::<ClientUser>()).await
}

/// Rejects other users, and the requests that this user's reverse proxy or browser makes on behalf of others.
async fn require_user(
    State(user): State<u32>,
    ConnectInfo(ClientUser(client)): ConnectInfo<ClientUser>,
    request: Request,
    next: Next,
) -> Response {
    let why = match (client, guard::sign_of_proxy(&request)) {
        (Err(error), _) => format!("the user of this connection is unknown: {error}"),
        (Ok(client), _) if client != user => format!("this connection belongs to the user with the ID {client}"),
        (Ok(_), Some(sign)) => format!("this request seems to come through another proxy ({sign})"),
        (Ok(_), None) if is_of_other_page(request.headers()) => "this request comes from another web page".to_owned(),
        (Ok(_), None) => return next.run(request).await,
    };
    let detail = format!("`tenure proxy` serves only the user who has started it, but {why}");
    Problem::new(StatusCode::FORBIDDEN, "caller_not_allowed", detail)
        .hint("connect to a node with an API token of your own")
        .into_response()
}

/// Returns whether a browser sends the request for a page of another origin. A link there may still open the dashboard.
fn is_of_other_page(headers: &HeaderMap) -> bool {
    let value = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    matches!(value("sec-fetch-site"), Some("cross-site" | "same-site")) && value("sec-fetch-dest") != Some("document")
}

async fn forward(State(remote): State<Arc<RemoteCluster>>, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let mut url = remote.server.clone();
    url.set_path(&format!("{}{}", url.path().trim_end_matches('/'), parts.uri.path()));
    url.set_query(parts.uri.query());
    let has_body = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING].iter().any(|h| parts.headers.contains_key(h));
    let body = if has_body { reqwest::Body::wrap_stream(body.into_data_stream()) } else { reqwest::Body::default() };
    let call = (remote.authenticate)(remote.client.request(parts.method, url));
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
    // A password that the browser prompts for would not replace this proxy's token.
    response.headers_mut().remove(header::WWW_AUTHENTICATE);
    Ok(response.into_response())
}

#[cfg(test)]
mod tests {
    use tenure_identity::http;
    use tenure_system::socket_owner::own_user;

    use super::*;
    use crate::{Front, fake};

    #[tokio::test]
    async fn the_proxy_serves_only_the_direct_requests_of_its_own_user() {
        let bind = async || {
            let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
            (Url::parse(&format!("http://{}", port.local_addr().unwrap())).unwrap(), port)
        };
        let (server, port) = bind().await;
        let front = Front::Server(Arc::new(fake::FakeBackend::new()));
        tokio::spawn(crate::serve(port, std::future::ready(front), fake::settings()));
        let (client, me) = (http::plain().build().unwrap(), own_user());
        for (user, headers, expected) in [
            (me, &[][..], "\"flows\""),
            (me, &[("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document")], "\"flows\""),
            (me, &[("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "script")], "comes from another web page"),
            (me, &[("x-forwarded-for", "192.0.2.1")], "through another proxy"),
            (me + 1, &[], "belongs to the user with the ID"),
        ] {
            let (proxy, port) = bind().await;
            let remote =
                RemoteCluster { server: server.clone(), client: client.clone(), authenticate: Box::new(|it| it) };
            tokio::spawn(serve(port, user, remote));
            let request = client.get(proxy.join("/v1/flows").unwrap());
            let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
            let body = request.send().await.unwrap().text().await.unwrap();
            assert!(body.contains(expected), "{headers:?}: {body}");
        }
    }
}
