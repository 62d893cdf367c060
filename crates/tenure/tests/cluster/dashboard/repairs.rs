//! Tests rejected records, their replay and `seek` in the dashboard.

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::upstream::Upstream;

use super::{MARKUP, assert_no_browser_errors, assert_no_markup, click, type_text};
use crate::support::{
    cluster::{Bed, TIMEOUT, figure, until},
    node::{Node, flow},
    page::Page,
};

/// Returns the flow `f`, which stores the field `note` in a PostgreSQL column of the given type.
fn storing(upstream: &Upstream, column_type: &str) -> Value {
    let columns = json!({ "note": { "at": "/note", "type": column_type } });
    let sink = json!({ "postgres": { "url": { "env": "PG_URL" }, "table": "t", "columns": columns } });
    let source = json!({ "tcp": { "address": upstream.address.to_string() } });
    json!({ "id": "f", "source": source, "codec": { "ndjson": {} }, "sink": sink })
}

async fn count(database: &tokio_postgres::Client, table: &str) -> i64 {
    database.query_one(&format!("SELECT count(*) FROM {table}"), &[]).await.map_or(0, |row| row.get(0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_records_can_be_browsed_and_replayed_from_the_dashboard() {
    let wrong: String = (1..=22).map(|number| format!("{{\"note\":\"{MARKUP} {number}\"}}\n")).collect();
    let upstream = Upstream::start(move |mut client| {
        if client.number == 0 {
            client.send(&wrong).send(b"<u>not JSON</u> \xff\n");
        }
        client.wait();
    });
    let mut bed = Bed::new(1, 1, &FeedPlan::new(1)).await;
    bed.api().put(&storing(&upstream, "bigint")).await.expect("the flow is accepted");
    let database = bed.database().await;
    until("all records are rejected", TIMEOUT, || async { count(&database, "tenure_rejected").await == 23 }).await;

    let mut page = Page::open(&format!("http://{}/#flow=f", bed.fleet.api(1).address())).await;
    page.shows("rejected", &["Show records"], TIMEOUT).await;
    assert_eq!(page.text("rejected").await.trim(), "Rejected records Show records");
    click(&mut page, "[data-rejected=show]").await;
    let mut seen = String::new();
    for range in ["1 to 10 of 23", "11 to 20 of 23", "21 to 23 of 23"] {
        page.shows("rejected", &[range], TIMEOUT).await;
        seen += &page.text("rejected").await;
        assert_no_markup(&mut page).await;
        click(&mut page, "[data-rejected=older]").await;
    }
    assert!((1..=22).all(|number| seen.matches(&format!("{MARKUP} {number}\"}}")).count() == 1), "{seen}");
    assert!(seen.contains("<u>not JSON</u>"), "{seen}");
    click(&mut page, "[data-rejected=newer]").await;
    page.shows("rejected", &["11 to 20 of 23"], TIMEOUT).await;
    let error = page.eval("document.querySelector('#rejected li .bad').innerText").await;
    assert!(error.as_str().is_some_and(|error| error.contains("<img src=x")), "{error}");

    database.batch_execute("ALTER TABLE t ALTER note TYPE text").await.expect("the table is fixed");
    bed.api().put(&storing(&upstream, "text")).await.expect("the fixed flow is accepted");
    click(&mut page, "[data-rejected=replay]").await;
    page.shows("dialog", &["Replay 23 rejected records of f?", "current document"], TIMEOUT).await;
    assert_eq!(page.eval("document.activeElement.innerText").await, "Cancel");
    // The lock holds up the replay, so that the page has to show its progress.
    database.batch_execute("BEGIN; LOCK TABLE t IN SHARE MODE").await.expect("the table is locked");
    click(&mut page, "dialog .go").await;
    page.shows("rejected", &["Replaying:", "of 23 records done"], TIMEOUT).await;
    assert_eq!(page.eval("document.querySelector('[data-rejected=replay]').disabled").await, true);
    database.batch_execute("COMMIT").await.expect("the table is unlocked");
    page.shows("rejected", &["The replay of 23 records has finished", "1 to 1 of 1", "not JSON"], TIMEOUT).await;
    figure(page.text("rejected").await);
    assert_eq!(count(&database, "t").await, 22);
    assert_no_browser_errors(&page);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seek_from_the_dashboard_requires_confirmation() {
    let upstream = Upstream::start(|mut client| {
        if client.line() == "FROM 0\n" {
            client.send("{\"seq\":\"c3\"}\n");
        } else {
            client.send(format!("{}\n", json!({ "seq": format!("after {MARKUP}") })));
        }
        client.wait();
    });
    let node = Node::running(&flow(upstream.tcp(), json!({ "position": "/seq" }), json!({ "seq": "/seq" }))).await;
    let mut page = Page::open(&format!("http://{}/#flow=f", node.plan.api)).await;
    page.shows("panel", &["Position c3"], TIMEOUT).await;
    page.tab_to("Seek").await;
    page.press("Enter").await;
    page.shows("dialog", &["Change the position of f?", "is now c3", "duplicates", "skips records"], TIMEOUT).await;
    let generation = node.view().await["generation"].clone();
    click(&mut page, "dialog .go").await;
    assert_eq!(
        page.eval("dialog.open && !dialog.querySelector('.go').disabled").await,
        true,
        "no position, no request"
    );
    type_text(&mut page, MARKUP).await;
    page.press("Enter").await;
    page.shows("preview", &["A rewind deletes no rows", "A forward seek skips"], TIMEOUT).await;
    assert_eq!(page.eval("dialog.open && !dialog.querySelector('.go').disabled").await, true, "Enter does not confirm");
    assert_eq!(node.view().await["generation"], generation);

    page.tab_to("Seek").await;
    page.press("Enter").await;
    page.shows("panel", &[&format!("Position after {MARKUP}")], TIMEOUT).await;
    assert_eq!(upstream.requests(), ["FROM 0\n".to_owned(), format!("FROM {MARKUP}\n")]);
    click(&mut page, "[data-seek]").await;
    page.shows("dialog", &[&format!("is now after {MARKUP}")], TIMEOUT).await;
    assert_no_markup(&mut page).await;
    assert_no_browser_errors(&page);
}
