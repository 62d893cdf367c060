//! Tests the dashboard with API tokens: the password prompt, a token that becomes invalid, and a read-only token.

use serde_json::json;
use tenure_testbed::upstream::Upstream;

use super::{assert_no_actions, click, protected::ProtectedNode};
use crate::support::{
    cluster::TIMEOUT,
    node::{flow, increasing, records},
    page::Page,
};

/// Starts a node with the flow `f`.
async fn node_with_flow() -> (ProtectedNode, Upstream) {
    let (node, upstream) = (ProtectedNode::start().await, Upstream::sending(records(1..4)));
    node.host.write("f.json", flow(upstream.tcp(), increasing(), json!({ "seq": "/seq" })).to_string());
    node.run("apply -f f.json");
    (node, upstream)
}

/// Waits until the page names the `cause`, and asserts that it no longer shows the flow.
async fn assert_locked_out(page: &mut Page, cause: &str) {
    page.shows("headline", &["Your API token is no longer valid", cause], TIMEOUT).await;
    let text = page.eval("document.body.innerText").await.to_string();
    assert!(["Live", "running", "Recent events"].iter().all(|word| !text.contains(word)), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_logs_in_over_https_and_enters_a_new_token_after_a_revocation() {
    let (node, _upstream) = node_with_flow().await;
    let mut page = Page::log_in(&format!("{}/#flow=f", node.server), &node.token("ann")).await;
    page.shows("panel", &["Restart", "Watch records", "Show records", "Seek"], TIMEOUT).await;
    click(&mut page, "#panel [data-action=restart]").await;
    click(&mut page, "dialog .go").await;
    page.shows("actions", &["Restarted", "by ann"], TIMEOUT).await;

    node.run("token ann --revoke");
    assert_locked_out(&mut page, "the API token ann has been revoked").await;
    assert_eq!(page.prompts, 1);

    page.password = Some(node.token("ann"));
    page.go_to(&node.server).await;
    page.shows("headline", &["1 flow running"], TIMEOUT).await;
    assert_eq!(page.prompts, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_page_reports_that_its_token_has_expired() {
    let (node, _upstream) = node_with_flow().await;
    let mut page = Page::log_in(&node.server, &node.token("ann --days 1")).await;
    page.shows("headline", &["1 flow running"], TIMEOUT).await;
    node.skip_days(2);
    assert_locked_out(&mut page, "the API token has expired").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_only_token_is_offered_no_action_and_its_revocation_shows_through_the_proxy() {
    let (node, _upstream) = node_with_flow().await;
    let mut page = node.page("flow=f&q=f").await;
    page.shows("panel", &["Placement history"], TIMEOUT).await;
    assert_no_actions(&mut page).await;
    page.eval("location.hash = 'node=n1'").await;
    page.shows("panel", &["n1", "Version"], TIMEOUT).await;
    assert_no_actions(&mut page).await;

    node.run("token viewer --revoke");
    assert_locked_out(&mut page, "the API token viewer has been revoked").await;
}
