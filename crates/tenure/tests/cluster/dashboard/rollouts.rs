//! Tests a catalog's versions, rollout, pause and rollback in the dashboard.

use std::{thread, time::Duration};

use serde_json::{Value, json};
use tenure_testbed::upstream::Upstream;

use super::{
    MARKUP, assert_no_actions, assert_no_browser_errors, assert_no_markup, click, protected::ProtectedNode, type_text,
};
use crate::support::{
    cluster::TIMEOUT,
    node::{Node, increasing},
    page::Page,
};

const FLOWS: usize = 6;

/// Starts a feed that can resume, and that sends ten records per second up to number 1,000.
fn prices() -> Upstream {
    Upstream::start(|mut client| {
        for seq in client.position() + 1..=1000 {
            client.send(format!("{}\n", json!({ "seq": seq, "price": 1 })));
            thread::sleep(Duration::from_millis(100));
        }
    })
}

/// Writes the list and the document of the catalog `shop`, and returns that document.
fn write_catalog(node: &Node, upstream: &Upstream) -> Value {
    node.write("rows.json", Value::from_iter((1..=FLOWS).map(|number| json!({ "number": number }))).to_string());
    let catalog = json!({
        "catalog": "shop", "from": { "file": { "path": node.path("rows.json") } },
        "flow": {
            "id": "c.${number}", "labels": { "tier": "gold" },
            "source": upstream.tcp(), "codec": { "ndjson": increasing() },
            "sink": { "sqlite": { "path": "feeds.db", "table": "t", "columns": { "seq": "/seq", "price": "/price" } } },
        },
    });
    node.write("shop.json", catalog.to_string());
    catalog
}

fn apply(node: &Node, catalog: &Value) {
    node.write("shop.json", catalog.to_string());
    let (code, output) = node.cli("apply -f shop.json --note <u>`why`</u>");
    assert_eq!(code, 0, "{output}");
}

async fn catalog_page(node: &Node) -> Page {
    Page::open(&format!("http://{}/#page=catalogs&catalog=shop", node.plan.api)).await
}

/// Opens a dialog with the keyboard, and waits until it shows `words`.
async fn open_dialog(page: &mut Page, button: &str, words: &[&str]) {
    page.tab_to(button).await;
    page.press("Enter").await;
    page.shows("dialog", words, TIMEOUT).await;
    assert_eq!(page.eval("document.activeElement.innerText").await, "Cancel", "a second Enter must not confirm");
}

async fn type_note(page: &mut Page, note: &str) {
    page.eval("document.getElementById('note').focus()").await;
    type_text(page, note).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_template_is_paused_resumed_and_rolled_back_on_the_catalog_page() {
    let (upstream, node) = (prices(), Node::start().await);
    let mut catalog = write_catalog(&node, &upstream);
    apply(&node, &catalog);
    let mut page = catalog_page(&node).await;
    page.shows("rollout", &["Version 1 is rolled out"], TIMEOUT).await;
    assert!(!page.text("catalogs").await.contains("Roll back"));
    open_dialog(&mut page, "Pause", &["Pause shop?"]).await;
    let note = format!("{MARKUP} &a=1+#");
    type_note(&mut page, &note).await;
    click(&mut page, "dialog .go").await;
    page.shows("history", &["Paused the changes to flows", &note], TIMEOUT).await;

    // A wave takes only flows that have run for five seconds, and compares them with what they have reported.
    for number in 1..=FLOWS {
        node.until("the flow has reported its rows", async || {
            let flow = node.api.flow(&format!("c.{number}")).await.unwrap_or_default();
            flow["state_for_ms"].as_u64() > Some(5000) && flow["rates"]["settled"].as_u64() > Some(10)
        })
        .await;
    }
    catalog["flow"]["sink"]["sqlite"]["columns"]["price"] = json!(format!("/{MARKUP}"));
    apply(&node, &catalog);
    page.shows("rollout", &["The rollout of version 2 is paused", "0 of 6 flows changed"], TIMEOUT).await;
    let (field, bad) = ("sink.sqlite.columns.price", format!("\"/{MARKUP}\""));
    page.shows(
        "history",
        &["Applied version 2", "<u>`why`</u>", &format!("{field} from \"/price\" to {bad}")],
        TIMEOUT,
    )
    .await;

    open_dialog(&mut page, "Resume", &["Resume shop?"]).await;
    click(&mut page, "dialog .go").await;
    page.shows("rollout", &["is running", "4 of 6 flows changed", "Checking a wave of 4 flows"], TIMEOUT).await;
    assert_eq!(page.eval("document.querySelector('#rollout progress').position").await, 4.0 / 6.0);
    page.tab_to("Roll back to this version").await;
    let harm = "4 flows no longer fill the column price";
    page.shows("rollout", &["The rollout of version 2 is stopped", "A wave has failed", harm], TIMEOUT).await;
    page.shows("history", &["A wave failed"], TIMEOUT).await;
    assert_eq!(page.eval("document.activeElement.dataset.subject").await, "1", "a new entry must not move the focus");
    assert_eq!(page.eval("document.querySelectorAll('#rollout .flows a[href*=\"flow=c.\"]').length").await, 4);

    open_dialog(&mut page, "Continue anyway", &["The rest of this rollout then tolerates these harms", harm]).await;
    page.press("Enter").await;
    page.screen(390, 844, "dark").await;
    assert_eq!(page.eval("document.documentElement.scrollWidth").await, 390);
    let diff = format!("{field} from {bad} to \"/price\"");
    open_dialog(
        &mut page,
        "Roll back to version 1",
        &["Roll shop back to version 1?", "4 flows would reconnect", &diff],
    )
    .await;
    assert_no_markup(&mut page).await;
    assert_eq!(page.eval("dialog.scrollWidth - dialog.clientWidth").await, 0);
    click(&mut page, "dialog .go").await;
    page.shows("rollout", &["Version 3 is rolled out"], TIMEOUT).await;
    page.shows("history", &["Rolled back to version 1, as version 3", "has changed 4 flows"], TIMEOUT).await;
    page.eval("location.hash = ''").await;
    page.shows("activity", &["Catalog shop: rolled back to version 1"], TIMEOUT).await;
    assert_no_browser_errors(&page);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_catalog_page_rolls_back_to_a_chosen_version_while_the_list_is_unreadable() {
    let (upstream, node) = (prices(), Node::start().await);
    let mut catalog = write_catalog(&node, &upstream);
    let mut apply_tier = |tier: &str| {
        catalog["flow"]["labels"]["tier"] = json!(tier);
        apply(&node, &catalog);
    };
    ["gold", "silver"].into_iter().for_each(&mut apply_tier);
    let mut page = catalog_page(&node).await;
    page.shows("history", &["Applied version 2"], TIMEOUT).await;
    open_dialog(&mut page, "Roll back to this version", &["from \"silver\" to \"gold\"", "No flow would reconnect"])
        .await;
    type_note(&mut page, "typed").await;
    apply_tier("bronze");
    page.shows("history", &["Applied version 3"], TIMEOUT).await;
    assert_eq!(page.eval("document.activeElement.value").await, "typed");
    click(&mut page, "dialog .go").await;
    page.shows("dialog", &["The catalog has changed since this dialog opened"], TIMEOUT).await;
    click(&mut page, "dialog button").await;

    let rows = std::fs::read(node.path("rows.json")).expect("the list");
    node.write("rows.json", "[{");
    click(&mut page, "#history [data-subject='1']").await;
    page.shows("dialog", &["back to version 1?", "Cannot preview the rollback", "You can still roll back"], TIMEOUT)
        .await;
    click(&mut page, "dialog .go").await;
    page.shows("rollout", &["Rolling back, as version 4", "Waiting for the list"], TIMEOUT).await;
    node.write("rows.json", rows);
    assert_eq!(node.cli("catalog read shop").0, 0);
    page.shows("rollout", &["Version 4 is rolled out"], TIMEOUT).await;
    assert_eq!(node.api.flow("c.1").await.expect("the flow")["labels"]["tier"], "gold");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_with_a_read_only_token_sees_who_has_acted_but_cannot_roll_back() {
    let (upstream, node) = (prices(), ProtectedNode::start().await);
    let mut catalog = write_catalog(&node.host, &upstream);
    node.run("apply -f shop.json");
    catalog["flow"]["labels"]["tier"] = json!("silver");
    node.host.write("shop.json", catalog.to_string());
    node.run("apply -f shop.json");
    node.run("flow suspend c.2 --note <u>unpaid</u>");

    let mut page = node.page("page=catalogs").await;
    page.shows("history", &["Applied version 2", "by command-line <u>unpaid</u> c.2"], TIMEOUT).await;
    assert_no_actions(&mut page).await;
    click(&mut page, "#history a[href*='flow=c.2']").await;
    page.shows("actions", &["Suspended", "by command-line <u>unpaid</u>"], TIMEOUT).await;
    assert_no_markup(&mut page).await;
}
