//! `tenure token --revoke`, `--reinstate` and `--revoked`.

use reqwest::Method;
use tenure_api::views::{DirectorsView, RevocationPage, RevocationView};
use tenure_identity::access::unix_ms;

use super::compat::explain_missing_route;
use crate::commands::{
    client::Client,
    failure::{Failure, note},
    format::Format,
    show,
};

pub(super) async fn revoke(client: &Client, name: &str) -> Result<(), Failure> {
    // Request the directors first, because the caller may be revoking its own token.
    let directors: DirectorsView = client.get(&["v1", "directors"], &[]).await?;
    let request = client.request(Method::PUT, &["v1", "revocations", name], &[("through_ms", unix_ms().to_string())]);
    let revocation: RevocationView = client.read(request).await.map_err(explain_missing_route)?;
    if !directors.directors.is_empty() {
        note("directors have no store, so they accept these tokens until you rotate the cluster secret");
    }
    report(client, &revocation, "are revoked; a new token with this name will be valid")
}

pub(super) async fn reinstate(client: &Client, name: &str) -> Result<(), Failure> {
    report(client, &client.delete(&["v1", "revocations", name], &[]).await?, "are no longer revoked")
}

pub(super) async fn list(client: &Client) -> Result<(), Failure> {
    let page: RevocationPage = client.get(&["v1", "revocations"], &[]).await.map_err(explain_missing_route)?;
    if client.format != Format::Table {
        return show::list(client.format, &page, &page.revocations);
    }
    if page.revocations.is_empty() {
        return show::line("no revoked tokens; revoke one with `tenure token NAME --revoke`");
    }
    let mut table = show::table(&["NAME", "REVOKED (UTC)", "BY"]);
    for RevocationView { name, stamp, .. } in &page.revocations {
        table.add_row([
            name.clone(),
            show::or_dash(stamp.at.as_deref().map(show::time)),
            show::or_dash(stamp.by.as_ref()),
        ]);
    }
    show::print(&table)
}

fn report(client: &Client, revocation: &RevocationView, effect: &str) -> Result<(), Failure> {
    match client.format {
        Format::Table => show::line(format!("the existing tokens named {} {effect}", revocation.name)),
        Format::Json | Format::Ndjson => show::json(client.format, revocation),
    }
}
