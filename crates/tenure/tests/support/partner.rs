//! A mock HTTP server that records every request. It stands in for a receiver of data and for a control plane's
//! notification endpoint.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use axum::{
    Router,
    extract::DefaultBodyLimit,
    http::{HeaderMap, StatusCode, Uri},
    serve::ListenerExt as _,
};
use serde_json::Value;
use tokio::net::TcpListener;

use super::cluster::{TIMEOUT, until};

pub(crate) struct Partner {
    pub(crate) url: String,
    state: Arc<Mutex<PartnerState>>,
}

#[derive(Default)]
pub(crate) struct PartnerState {
    pub(crate) connections: usize,
    /// The headers and bodies of the requests received, by path without the leading slash.
    pub(crate) posts: BTreeMap<String, Vec<(HeaderMap, String)>>,
    /// The status codes for the next requests to each path, used from last to first. Once they are used up, the status
    /// is 200. Redirects point to `/elsewhere`.
    pub(crate) statuses: BTreeMap<String, Vec<u16>>,
}

impl Partner {
    pub(crate) async fn at(host: &str) -> Partner {
        Partner::on(TcpListener::bind((host, 0)).await.unwrap())
    }

    pub(crate) fn on(listener: TcpListener) -> Partner {
        let partner = Partner { url: format!("http://{}", listener.local_addr().unwrap()), state: Arc::default() };
        let (state, counted) = (Arc::clone(&partner.state), Arc::clone(&partner.state));
        let take = move |uri: Uri, headers: HeaderMap, body: String| async move {
            let (mut state, path) = (state.lock().unwrap(), &uri.path()[1..]);
            state.posts.entry(path.to_owned()).or_default().push((headers, body));
            (
                StatusCode::from_u16(state.statuses.get_mut(path).and_then(Vec::pop).unwrap_or(200)).unwrap(),
                [("location", "/elsewhere")],
            )
        };
        let listener = listener.tap_io(move |_| counted.lock().unwrap().connections += 1);
        tokio::spawn(
            axum::serve(listener, Router::new().fallback(take).layer(DefaultBodyLimit::disable())).into_future(),
        );
        partner
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, PartnerState> {
        self.state.lock().unwrap()
    }

    pub(crate) fn posts(&self, path: &str) -> Vec<(HeaderMap, String)> {
        self.state().posts.get(path).cloned().unwrap_or_default()
    }

    /// Waits until `path` has received at least `least` requests, and returns them.
    pub(crate) async fn gets(&self, path: &str, least: usize) -> Vec<(HeaderMap, String)> {
        until(path, TIMEOUT, async || self.state().posts.get(path).map_or(0, Vec::len) >= least).await;
        self.posts(path)
    }

    pub(crate) fn bytes(&self, path: &str) -> usize {
        self.state().posts.get(path).into_iter().flatten().map(|(_, body)| body.len()).sum()
    }

    /// Returns the `seq` of each record posted to `path`, in order of arrival.
    pub(crate) fn numbers(&self, path: &str) -> Vec<i64> {
        let number = |line: &str| serde_json::from_str::<Value>(line).unwrap()["seq"].as_i64().unwrap();
        let posts = self.posts(path);
        posts.iter().flat_map(|(_, body)| body.lines()).map(number).collect()
    }
}
