//! The server of the tests' assets.

use std::{
    convert::Infallible,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use axum::{
    Json, Router,
    body::{Body, Bytes},
    extract::Request,
    http::{StatusCode, request::Parts},
    response::{IntoResponse as _, Response},
    serve::ListenerExt as _,
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::{net::TcpListener, time::sleep};

pub(super) const MIB: usize = 1 << 20;

/// A server whose response depends on the last segments of the path. By default it is `METHOD TARGET BODY`.
pub(super) struct Backend {
    pub(super) url: String,
    state: Arc<Mutex<BackendState>>,
}

#[derive(Default)]
pub(super) struct BackendState {
    pub(super) connections: usize,
    pub(super) requests: Vec<Parts>,
    /// The forms that `/token` has received. It issues the tokens `t1`, `t2` and so on.
    pub(super) logins: Vec<String>,
    /// An `Authorization` header that gets status 401.
    pub(super) revoked: Option<&'static str>,
    /// Has another reference for each open response of `/mebibytes`.
    pub(super) downloads: Arc<()>,
}

impl Backend {
    pub(super) async fn start() -> Backend {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let backend = Backend { url: format!("http://{}", listener.local_addr().unwrap()), state: Arc::default() };
        let (state, counted) = (Arc::clone(&backend.state), Arc::clone(&backend.state));
        let listener = listener.tap_io(move |_| counted.lock().unwrap().connections += 1);
        let router = Router::new().fallback(move |request| respond(Arc::clone(&state), request));
        tokio::spawn(axum::serve(listener, router).into_future());
        backend
    }

    pub(super) fn state(&self) -> MutexGuard<'_, BackendState> {
        self.state.lock().unwrap()
    }

    /// Returns an asset at `path` with further properties.
    pub(super) fn asset(&self, path: &str, mut properties: Value) -> Value {
        properties["baseUrl"] = json!(format!("{}{path}", self.url));
        properties
    }

    /// Returns a header of the latest request.
    pub(super) fn header(&self, name: &str) -> Option<String> {
        Some(self.state().requests.last()?.headers.get(name)?.to_str().unwrap().to_owned())
    }
}

async fn respond(state: Arc<Mutex<BackendState>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    state.lock().unwrap().requests.push(head.clone());
    let authorization = head.headers.get("authorization");
    if state.lock().unwrap().revoked.is_some_and(|revoked| authorization.is_some_and(|it| it == revoked)) {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let (segments, chunks) = (Vec::from_iter(head.uri.path().split('/')), body.into_data_stream());
    if let [.., "count"] = segments[..] {
        let count = chunks.try_fold(0, async |count, chunk| Ok(count + chunk.len())).await;
        return count.unwrap().to_string().into_response();
    }
    let body = String::from_utf8(chunks.map_ok(Vec::from).try_concat().await.unwrap()).unwrap();
    match segments[..] {
        ["", "token"] => {
            let logins = &mut state.lock().unwrap().logins;
            logins.push(body);
            Json(json!({ "access_token": format!("t{}", logins.len()), "expires_in": 3600 })).into_response()
        }
        [.., "status", code] => {
            let headers = [("content-type", "text/x-own"), ("x-next-page", "2"), ("set-cookie", "session=1")];
            (code.parse::<StatusCode>().unwrap(), headers, "internals").into_response()
        }
        [.., "redirect"] => (StatusCode::FOUND, [("location", head.uri.query().unwrap())]).into_response(),
        [.., "paged"] => {
            let host = head.headers["host"].to_str().unwrap();
            [("link", format!("<http://{host}{}?page=2>; rel=next", head.uri.path()))].into_response()
        }
        [.., "mebibytes", count] => {
            let (chunk, reading) = (Bytes::from(vec![b'x'; MIB]), Arc::clone(&state.lock().unwrap().downloads));
            let chunks = stream::repeat((chunk, reading)).map(|(chunk, _)| Ok::<_, Infallible>(chunk));
            Body::from_stream(chunks.take(count.parse().unwrap())).into_response()
        }
        [.., "broken"] => Body::from_stream(ticks().take(3).chain(stream::iter([Err("broken")]))).into_response(),
        [.., "silent"] => Body::from_stream(ticks().take(1).chain(stream::pending())).into_response(),
        [.., "endless"] => Body::from_stream(ticks()).into_response(),
        _ => format!("{} {} {body}", head.method, head.uri).into_response(),
    }
}

fn ticks() -> impl futures_util::Stream<Item = Result<&'static str, &'static str>> {
    stream::repeat(()).then(async |()| {
        sleep(Duration::from_millis(10)).await;
        Ok("tick\n")
    })
}
