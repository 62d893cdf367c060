//! Holds, which suspend the flows that get certain labels later.

use reqwest::Method;
use tenure_api::views::{HoldOutcomeView, HoldPage, HoldView};
use tenure_document::flow::Spec;

use crate::commands::{
    client::Client,
    failure::{Failure, note},
    format::Format,
    show,
};

/// `tenure flow holds`.
pub(super) async fn list(client: &Client) -> Result<(), Failure> {
    let page: HoldPage = client.get(&["v1", "holds"], &[]).await?;
    if client.format != Format::Table {
        return show::list(client.format, &page, &page.holds);
    }
    if page.holds.is_empty() {
        return show::line("no holds; place one with `tenure flow suspend --label K=V --hold`");
    }
    let mut table = show::table(&["LABELS", "SINCE (UTC)", "TOKEN", "NOTE"]);
    for HoldView { labels, stamp } in &page.holds {
        let since = show::or_dash(stamp.at.as_deref().map(show::time));
        table.add_row(vec![
            show::labels(labels),
            since,
            show::or_dash(stamp.by.as_ref()),
            show::or_dash(stamp.note.as_ref()),
        ]);
    }
    show::print(&table)
}

/// Returns the holds.
pub(super) async fn fetch(client: &Client) -> Result<Vec<HoldView>, Failure> {
    Ok(client.get::<HoldPage>(&["v1", "holds"], &[]).await?.holds)
}

/// Mentions the newly applied flows that a hold keeps from running.
pub(in crate::commands) async fn note_held(client: &Client, created: &[&Spec]) {
    let holds = if created.is_empty() { Vec::new() } else { fetch(client).await.unwrap_or_default() };
    for hold in &holds {
        let held = created.iter().filter(|flow| hold.covers(&flow.labels)).count();
        if held > 0 {
            let (labels, flows) = (show::labels(&hold.labels), show::count(held, "new flow"));
            note(&format!("the hold on {labels} keeps {flows} suspended; see `tenure flow holds`"));
        }
    }
}

pub(super) async fn place(client: &Client, labels: &str) -> Result<(), Failure> {
    change(client, Method::PUT, labels, "are suspended until you resume these labels").await
}

pub(super) async fn release(client: &Client, labels: &str) -> Result<(), Failure> {
    change(client, Method::DELETE, labels, "are no longer suspended").await
}

async fn change(client: &Client, method: Method, labels: &str, effect: &str) -> Result<(), Failure> {
    let request = client.request(method, &["v1", "holds"], &[("label", labels.to_owned())]);
    let outcome: HoldOutcomeView = client.read(request).await?;
    match client.format {
        Format::Table => show::line(format!("hold {}: new flows with {labels} {effect}", outcome.outcome)),
        Format::Json | Format::Ndjson => show::json(Format::Ndjson, &outcome),
    }
}
