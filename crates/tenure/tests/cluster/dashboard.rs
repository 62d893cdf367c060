//! Tests the dashboard in a real browser against a real cluster.

mod customers;
mod gaps;
mod protected;
mod repairs;
mod rollouts;
mod tokens;

use std::process::Command;

use serde_json::json;
use tenure_fleet::feeds::FeedPlan;

use crate::support::{
    cluster::{Bed, TIMEOUT, figure},
    node::{Node, flow},
    page::Page,
    person::{customers, rows, says, write},
};

const MARKUP: &str = "<img src=x onerror=alert(1)><u>x</u>";

async fn page_of(bed: &Bed, node: usize) -> Page {
    Page::open(&format!("http://{}/", bed.fleet.api(node).address())).await
}

/// Asserts that the browser reported no errors, such as a script blocked by the content security policy.
fn assert_no_browser_errors(page: &Page) {
    assert!(page.complaints.is_empty(), "{:?}", page.complaints);
}

/// Asserts that no part of [`MARKUP`] has become an element.
async fn assert_no_markup(page: &mut Page) {
    assert_eq!(page.eval("document.querySelectorAll('img, u').length").await, 0);
}

/// Asserts that the page has no button for a request that a read-only token cannot make.
async fn assert_no_actions(page: &mut Page) {
    let buttons = "[data-action], [data-catalog-action], [data-seek], [data-tail], [data-rejected]";
    let labels = page.eval(&format!("[...document.querySelectorAll('{buttons}')].map((it) => it.innerText)")).await;
    assert_eq!(labels, json!([]));
}

/// Clicks the first element that matches a CSS selector.
async fn click(page: &mut Page, selector: &str) {
    page.eval(&format!("document.querySelector({}).click()", json!(selector))).await;
}

/// Types `text` into the element that has the focus.
async fn type_text(page: &mut Page, text: &str) {
    for key in text.chars() {
        page.press(&key.to_string()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_shows_that_flows_moved_after_their_node_was_killed() {
    let mut bed = Bed::new(3, 0, &FeedPlan::new(300)).await;
    bed.run_feeds(0..300).await;
    let mut page = page_of(&bed, 0).await;
    page.shows("headline", &["All 300 flows running", "3 of 3 nodes live"], TIMEOUT).await;
    page.shows("groups", &["n1 100", "n2 100", "n3 100"], TIMEOUT).await;
    figure(page.text("headline").await);
    assert_no_browser_errors(&page);

    bed.kill(1);
    let took = page.shows("activity", &["100 flows moved", "holder n2 gone"], TIMEOUT).await;
    figure(format!("{took:.1?} after SIGKILL: {}", page.text("activity").await));
    page.shows("headline", &["All 300 flows running", "2 of 3 nodes live", "voter n2 is gone"], TIMEOUT).await;
    page.shows("groups", &["n2 0 gone"], TIMEOUT).await;
    assert_no_browser_errors(&page);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_banner_is_highlighted_only_while_quorum_is_lost() {
    const BACKGROUND: &str = "getComputedStyle(document.getElementById('headline')).backgroundColor";
    const TRANSPARENT: &str = "rgba(0, 0, 0, 0)";
    let mut bed = Bed::new(3, 0, &FeedPlan::new(12)).await;
    bed.run_feeds(0..12).await;
    let mut page = page_of(&bed, 0).await;
    bed.kill(1);
    page.shows("headline", &["All 12 flows running", "voter n2 is gone"], TIMEOUT).await;
    assert_eq!(page.eval("document.querySelector('h1').className").await, "notable");
    assert_eq!(page.eval(BACKGROUND).await, TRANSPARENT);

    bed.kill(2);
    page.shows("headline", &["No quorum: the cluster cannot make changes", "--force-new-cluster"], TIMEOUT).await;
    assert_ne!(page.eval(BACKGROUND).await, TRANSPARENT);
    assert!(!page.text("headline").await.contains('`'));
    assert_eq!(page.eval("document.title").await, "NO QUORUM · Tenure");

    bed.start(2).await;
    page.shows("headline", &["All 12 flows running"], TIMEOUT).await;
    assert_eq!(page.eval(BACKGROUND).await, TRANSPARENT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn html_in_a_label_is_shown_as_plain_text() {
    const TYPED: &str = "<img src=x onerror=\"document.title='broken into'\">";
    let mut bed = Bed::new(1, 0, &FeedPlan::new(1)).await;
    let mut document = bed.document(0);
    document["labels"] = json!({ "customer": TYPED, "<b>": "x" });
    bed.api().put(&document).await.expect("it is applied");
    let mut page = page_of(&bed, 0).await;
    page.shows("headline", &["1 flow running"], TIMEOUT).await;
    let id = bed.server.name(0).to_owned();
    page.eval(&format!("location.hash = 'by=customer&flow={id}'")).await;
    for place in ["panel", "groups"] {
        page.shows(place, &[TYPED], TIMEOUT).await;
    }
    let elements = page.eval("document.querySelectorAll('img, b b, .label b').length").await;
    figure(format!("{elements} elements made of the label {TYPED}"));
    assert_eq!((elements, page.eval("document.title").await), (json!(0), json!("Tenure")));
    assert_no_browser_errors(&page);
    // The content security policy also stops our own scripts from inserting markup or calling another origin.
    let markup = "try { document.body.innerHTML = '<b>x</b>'; 'taken' } catch (error) { error.name }";
    assert_eq!(page.eval(markup).await, "TypeError");
    let elsewhere = format!(
        "new Promise((said) => {{
           addEventListener('securitypolicyviolation', (it) => it.effectiveDirective == 'connect-src' && said('refused'));
           fetch('http://localhost:{}/healthz', {{ mode: 'no-cors' }}).then(() => said('called'), () => {{}});
         }})",
        bed.api().address().port()
    );
    assert_eq!(page.eval(&elsewhere).await, "refused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flow_is_found_opened_and_suspended_by_keyboard_alone() {
    let mut bed = Bed::new(1, 0, &FeedPlan::new(12)).await;
    bed.run_feeds(0..12).await;
    let mut page = page_of(&bed, 0).await;
    page.shows("headline", &["All 12 flows running"], TIMEOUT).await;
    let id = bed.server.name(7).to_owned();
    page.press("/").await;
    type_text(&mut page, &id).await;
    page.shows("list", &["1 flow found", &id], TIMEOUT).await;
    page.tab_to(&id).await;
    page.press("Enter").await;
    page.shows("panel", &["running", "Suspend"], TIMEOUT).await;
    page.tab_to("Suspend").await;
    page.press("Enter").await;
    page.shows("dialog", &[&format!("Suspend {id}?"), "nothing more is written to the sink"], TIMEOUT).await;
    page.eval("document.getElementById('note').focus()").await;
    type_text(&mut page, MARKUP).await;
    page.tab_to("Suspend").await;
    page.press("Enter").await;
    page.shows("panel", &["suspended", "Resume", MARKUP], TIMEOUT).await;
    assert_eq!(bed.flows().await[&id].state, "suspended");
    figure(format!("{id} was found, opened and suspended with keys alone"));
    assert_no_browser_errors(&page);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_search_accepts_a_reason_code_in_upper_or_lower_case() {
    let mut bed = Bed::with_arguments(&["all"], &["--capacity", "1"], &FeedPlan::new(3)).await;
    let documents: Vec<_> = (0..3).map(|feed| bed.document(feed)).collect();
    assert_eq!(bed.api().apply(&documents).await.expect("they are applied").failed, 0);
    let mut page = page_of(&bed, 0).await;
    for (code, found) in [("no_node", "2 flows found"), ("FENCED", "0 flows found"), ("NO_NODE", "2 flows found")] {
        page.eval(&format!("location.hash = 'q=reason%3D{code}'")).await;
        page.shows("list", &[found], TIMEOUT).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_suggests_other_nodes_when_its_server_stops_responding() {
    let mut bed = Bed::new(3, 0, &FeedPlan::new(30)).await;
    bed.run_feeds(0..30).await;
    let mut page = page_of(&bed, 0).await;
    page.shows("headline", &["All 30 flows running"], TIMEOUT).await;
    bed.fleet.freeze(0).expect("it is frozen");
    let took = page.shows("freshness", &["n1 has not responded since", "Try another node: n2 n3"], TIMEOUT).await;
    figure(format!("{took:.1?} after SIGSTOP: {}", page.text("freshness").await));
    assert_eq!(page.eval("getComputedStyle(document.querySelector('main')).filter").await, "grayscale(1)");
    bed.fleet.thaw(0).expect("the node resumes");
    page.shows("freshness", &["Live from n1"], TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_draws_one_cell_for_each_of_10000_flows() {
    const FLOWS: usize = 10_000;
    let mut bed = Bed::with_arguments(&["all"], &["--capacity", "100"], &FeedPlan::new(FLOWS)).await;
    let documents: Vec<_> = (0..FLOWS).map(|feed| bed.document(feed)).collect();
    for some in documents.chunks(2_000) {
        assert_eq!(bed.api().apply(some).await.expect("they are applied").failed, 0);
    }
    let mut page = page_of(&bed, 0).await;
    page.shows("headline", &["9,900 flows need attention", "9,900 need attention, 100 running"], TIMEOUT).await;
    assert_eq!(page.eval("document.querySelectorAll('.cells > i').length").await, json!(FLOWS));
    // Recreate every cell. Reading `offsetHeight` forces the browser to lay them out.
    let redraw = "(() => { document.querySelectorAll('.cells').forEach((cells) => cells.replaceChildren());
        const from = performance.now(); dispatchEvent(new Event('resize')); document.body.offsetHeight;
        return performance.now() - from; })()";
    let drawn = page.eval(redraw).await.as_f64().expect("milliseconds");
    assert_eq!(page.eval("document.querySelectorAll('.cells > i').length").await, json!(FLOWS));
    figure(format!("{FLOWS} cells, made and laid out in {drawn:.0} ms"));
    page.shows("problems", &["9,900 No eligible node"], TIMEOUT).await;
    assert_no_browser_errors(&page);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_flows_found_by_a_search_can_be_suspended_on_a_phone_screen() {
    let mut bed = Bed::new(1, 1, &FeedPlan::new(4)).await;
    for (feed, customer) in ["acme", "acme", "acme2", "other2"].into_iter().enumerate() {
        let mut document = bed.document(feed);
        document["labels"] = json!({ "customer": customer });
        bed.api().put(&document).await.expect("it is applied");
    }
    let mut page = page_of(&bed, 1).await;
    page.screen(390, 844, "dark").await;
    page.shows("headline", &["All 4 flows running"], TIMEOUT).await;
    assert_eq!(page.eval("document.documentElement.scrollWidth").await, 390);
    page.eval("location.hash = 'q=customer%3Dother'").await;
    page.shows("list", &["0 flows found"], TIMEOUT).await;
    page.eval("location.hash = 'q=customer%3Dacme'").await;
    page.shows("list", &["2 flows found"], TIMEOUT).await;
    page.tab_to("Suspend 2").await;
    page.press("Enter").await;
    page.shows("dialog", &["Suspend 2 flows?"], TIMEOUT).await;
    page.press("Enter").await;
    page.shows("tools", &["2 suspended", "2 running"], TIMEOUT).await;
    assert_no_browser_errors(&page);

    let server = bed.api().address().to_string();
    let top = Command::new(env!("CARGO_BIN_EXE_tenure")).args(["top", "--server", &server]).output().expect("it runs");
    assert!(String::from_utf8_lossy(&top.stdout).starts_with("4 flows: 2 running, 2 suspended"), "{top:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adjacent_failing_flows_are_drawn_as_separate_cells() {
    let variable = format!("UNSET_{}", "X".repeat(80));
    let mut document = flow(json!({ "ingest": { "token": { "env": variable } } }), json!({}), json!({ "seq": "/seq" }));
    let node = Node::running(&document).await;
    document["id"] = json!("g");
    node.apply(&document).await;
    let mut page = Page::open(&format!("http://{}/", node.plan.api)).await;
    page.shows("problems", &[&variable], TIMEOUT).await;
    page.shows("headline", &["2 flows need attention"], TIMEOUT).await;
    let space = "(([one, other]) => other.getBoundingClientRect().left - one.getBoundingClientRect().right)
        (document.querySelectorAll('.cells > .needs_you'))";
    assert!(page.eval(space).await.as_f64() >= Some(1.0));
    let hidden = "(({ scrollWidth, clientWidth }) => scrollWidth - clientWidth)(problems.querySelector('.detail'))";
    assert_eq!(page.eval(hidden).await, 0);
    assert!(!page.text("problems").await.contains('`'));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_problems_name_a_customer_and_count_the_flows_that_the_search_hides() {
    let node = Node::start().await;
    let mut document = flow(json!({ "ingest": { "token": { "env": "UNSET" } } }), json!({}), json!({ "seq": "/seq" }));
    for (id, customer) in [("a", "acme"), ("b", "acme"), ("c", "acme"), ("d", "globex")] {
        document["id"] = json!(id);
        document["labels"] = json!({ "customer": customer, "feed": id, "stage": "live" });
        node.apply(&document).await;
    }
    let mut page = Page::open(&format!("http://{}/", node.plan.api)).await;
    page.shows("problems", &["3 of 4 have customer=acme"], TIMEOUT).await;
    let text = page.text("problems").await;
    assert!(!text.contains("have stage=live") && !text.contains("hides"), "{text}");

    click(&mut page, "#problems .shared a").await;
    page.shows("problems", &["The search hides the problems of 1 other flow", "All 3 have customer=acme"], TIMEOUT)
        .await;
    assert!(!page.text("problems").await.contains("globex"));
    let link = page.eval("document.querySelector('#problems h3 a').hash").await;
    assert!(link.as_str().is_some_and(|link| link.starts_with("#q=customer%3Dacme+reason%3D")), "{link}");

    page.eval("location.hash = 'q=nobody'").await;
    page.shows("problems", &["hides the problems of 4 other flows", "No flow that matches"], TIMEOUT).await;
    click(&mut page, "#problems .box.needs_you a").await;
    page.shows("problems", &["3 of 4 have customer=acme"], TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_shows_when_a_flow_that_lost_its_catalog_row_will_be_removed() {
    let bed = &mut Bed::new(1, 0, &FeedPlan::new(12)).await;
    let mut catalog = customers(bed, json!({ "file": { "path": write(bed, "rows.json", json!(rows(bed, 12))) } }));
    catalog["removals"]["after"] = json!("10m");
    write(bed, "customers.json", catalog);
    says(bed, "apply -f customers.json", 0, "12 flows");
    let mut page = Page::open(&format!("http://{}/#flow=c.12", bed.api().address())).await;
    page.shows("panel", &["running", "Catalog customers"], TIMEOUT).await;
    write(bed, "rows.json", json!(rows(bed, 11)));
    page.shows("panel", &["row is missing from its catalog", "The flow will be removed in about"], TIMEOUT).await;
    click(&mut page, "#panel .box a[href*=catalog]").await;
    page.shows("catalogs", &["Flows without a row", "c.12"], TIMEOUT).await;
}
