//! A receiver for the `http` sink that keeps the bodies which it accepts.

use std::sync::{Arc, Mutex};

use serde_json::Value;
use tenure_testbed::upstream::Upstream;

use super::node::Node;

/// The bodies of the requests that a receiver has accepted, in order.
pub(crate) type Accepted = Arc<Mutex<Vec<String>>>;

/// Starts a receiver that responds with the status that `status` returns for a request's number and body.
pub(crate) fn receiver(status: impl Fn(usize, &str) -> &'static str + Send + Sync + 'static) -> (Upstream, Accepted) {
    let accepted = Accepted::default();
    let bodies = Arc::clone(&accepted);
    let receiver = Upstream::start(move |mut client| {
        let (_, body) = client.request_with_body();
        let status = status(client.number, &body);
        if status.starts_with('2') {
            bodies.lock().unwrap().push(body);
        }
        client.respond(status, "");
    });
    (receiver, accepted)
}

/// Waits for `count` requests with one record each, and returns the `seq` of every accepted record.
pub(crate) async fn sequence(node: &Node, accepted: &Accepted, count: usize) -> Vec<String> {
    node.until(&format!("{count} records are accepted"), async || accepted.lock().unwrap().len() >= count).await;
    let seq = |body: &String| serde_json::from_str::<Value>(body).unwrap()["seq"].to_string();
    accepted.lock().unwrap().iter().map(seq).collect()
}
