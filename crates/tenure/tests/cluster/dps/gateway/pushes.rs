//! Pushes that fail at once, and pushes that can be triggered again.

use serde_json::json;

use super::backend::Backend;
use crate::support::{
    cluster::{TIMEOUT, until},
    gateways::{Gateways, push_message},
    partner::Partner,
};

async fn start() -> (Gateways, Backend, Partner) {
    let partner = Partner::at("127.0.0.1").await;
    let settings = format!("control-plane = '{}'\nfail-after = '1h'", partner.url);
    (Gateways::with(&settings).await, Backend::start().await, partner)
}

#[tokio::test]
async fn a_push_fails_at_once_with_the_status_unless_a_retry_can_help() {
    let (gateways, backend, partner) = start().await;
    for (id, asset, status, outcome, uploads, words) in [
        ("a", "/api", 400, "errored", 1, "the destination responded with 400 Bad Request"),
        ("b", "/api", 401, "errored", 1, "the destination responded with 401 Unauthorized"),
        ("c", "/status/404", 200, "errored", 0, "the source responded with 404 Not Found"),
        ("d", "/api", 429, "completed", 2, ""),
        ("e", "/api", 503, "completed", 2, ""),
    ] {
        partner.state().statuses.insert(id.to_owned(), vec![status]);
        let destination = json!({ "baseUrl": format!("{}/{id}", partner.url) });
        gateways.start_push(&push_message(id, backend.asset(asset, json!({})), &destination)).await;
        let notification = partner.gets(&format!("transfers/{id}/dataflow/{outcome}"), 1).await.remove(0).1;
        assert!(notification.contains(words) && !notification.contains("127.0.0.1"), "{notification}");
        assert_eq!(partner.posts(id).len(), uploads, "{id}");
    }
    let remedy = gateways.fleet.api(0).flow("dps.a").await.unwrap()["reason"]["remedy"].to_string();
    assert!(remedy.contains("tenure flow restart"), "{remedy}");
    // The retries of the last two have taken longer than a retry of the first would.
    assert_eq!(["a", "b"].map(|id| partner.posts(id).len()), [1, 1]);
}

#[tokio::test]
async fn a_non_finite_push_is_sent_again_for_each_trigger_and_never_completes() {
    let (gateways, backend, partner) = start().await;
    let destination = json!({ "baseUrl": format!("{}/in", partner.url) });
    gateways
        .start_push(&push_message("t", backend.asset("/api", json!({ "isNonFinite": "true" })), &destination))
        .await;
    for count in 1..=3 {
        assert_eq!(partner.gets("in", count).await.len(), count);
        let is_idle =
            async || gateways.fleet.api(0).flow("dps.t").await.unwrap()["reason"].to_string().contains("/trigger");
        until("the push has ended", TIMEOUT, is_idle).await;
        if count < 3 {
            assert_eq!(gateways.signal(0, "t/trigger", &json!({})).await.0, 204);
        }
    }
    gateways.tell(0, "t", "terminate").await;
    assert_eq!(gateways.signal(0, "t/trigger", &json!({})).await.0, 409);
    assert_eq!(Vec::from_iter(partner.state().posts.keys()), ["in"], "the control plane was notified");
}
