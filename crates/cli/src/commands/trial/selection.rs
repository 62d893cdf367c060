//! Chooses the flow to try: one of the flow documents, or the flow that a catalog makes from one of its rows.

use std::time::Duration;

use tenure_connector::row_reader::RowReader as _;
use tenure_control::{catalog::split::divide, cluster_state::ClusterState};
use tenure_document::{
    catalog::{BadRow, CatalogDocument, ListError},
    flow::{
        Document, Spec,
        spec::{CredentialUse, HostField, RowHost},
    },
    host::{Host, Zone},
    list::RowList,
    load::{LoadedDocuments, Template},
};
use tenure_identity::http;
use tenure_lists::RowSources;
use tenure_sources::exec::ExecList;
use tenure_system::access::FlowAccess;

use crate::commands::failure::{Failure, note};

/// Timeout for reading all rows of a catalog, which is the same as on a server.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const AWS_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of flow IDs that an error message lists.
const MAX_LISTED_IDS: usize = 10;

/// Returns the flow with the ID `wanted`. Without an ID, returns the only flow, or the first valid row of the only
/// catalog. `commands` are the commands that a catalog may run to read its rows, and `trusted` are the hosts that
/// may get its credentials.
pub(super) async fn select(
    all: LoadedDocuments,
    wanted: Option<&str>,
    commands: ExecList,
    trusted: &[Host],
) -> Result<Spec, Failure> {
    let mut ids: Vec<String> = all.flows.iter().map(|flow| flow.spec.id.to_string()).collect();
    if wanted.is_none() && all.flows.len() + all.catalogs.len() > 1 {
        ids.extend(all.catalogs.iter().map(|it| format!("a flow of the catalog {}", it.document.catalog)));
        return Err(Failure::Usage(format!("there are several documents; choose one with --id: {}", listed(&ids))));
    }
    if let Some(flow) = all.flows.into_iter().find(|flow| wanted.is_none_or(|id| flow.spec.id.as_str() == id)) {
        return Ok(flow.spec);
    }

    let sources = RowSources::new(commands, FlowAccess::default(), http::aws(AWS_CONNECT_TIMEOUT));
    let mut first_error = None;
    for catalog in all.catalogs.iter().map(|catalog| &catalog.document) {
        let name = &catalog.catalog;
        let failed = |why: ListError| Failure::failed(format!("cannot read the rows of the catalog {name}: {why}"));
        let (template, rows) = read(catalog, &sources).await.map_err(failed)?;
        let filled = rows.rows().iter().zip(1..).flat_map(|(row, number)| template.fill(number, row));
        for row in filled.flat_map(|row| parts(catalog, row)) {
            match row {
                Ok(flow) if wanted.is_none_or(|id| flow.id.as_str() == id) => {
                    if wanted.is_none() {
                        note(&format!("trying {}, the catalog's first valid row; choose another with --id", flow.id));
                    }
                    return approved(flow, trusted)?
                        .check()
                        .map_err(|problems| Failure::failed(problems[0].to_string()));
                }
                Ok(flow) => ids.push(flow.id.to_string()),
                Err(BadRow { flow: Some(id), why, .. }) if wanted == Some(id.as_str()) => {
                    return Err(Failure::failed(format!("the row of {id} in the catalog {name} is invalid: {why}")));
                }
                Err(BadRow { why, .. }) => first_error = first_error.or(Some(why)),
            }
        }
    }
    let bad_rows = first_error.map(|why| format!("; the first invalid row has this error: {why}")).unwrap_or_default();
    Err(match wanted {
        Some(id) if !ids.is_empty() => {
            Failure::NotFound(format!("there is no flow {id}; the flows are {}{bad_rows}", listed(&ids)))
        }
        Some(_) | None => Failure::failed(format!("the catalog has no valid row that its `where` selects{bad_rows}")),
    })
}

/// Lets the row use private hosts, because only the user sees what they send. The sink is not opened.
fn approved(mut flow: Document, trusted: &[Host]) -> Result<Document, Failure> {
    for RowHost { field, host, credentials, approved, .. } in &mut flow.row_hosts {
        let is_needed = credentials.is_some() && *field != HostField::Sink;
        let is_named = trusted.iter().any(|it| !it.is_domain() && it.includes(host));
        let is_in_domain = *credentials == Some(CredentialUse::Usual) && trusted.iter().any(|it| it.includes(host));
        if is_needed && !is_named && !is_in_domain {
            return Err(Failure::failed(format!(
                "the row of {} has chosen the host {host}, which would receive credentials that are not the row's own; \
                 if you trust it, name it with --host",
                flow.id
            )));
        }
        *approved = Some(if is_needed && !is_named { Zone::Public } else { Zone::Loopback });
    }
    Ok(flow)
}

/// Parses a catalog's templates, and reads its rows on this machine.
async fn read(catalog: &CatalogDocument, sources: &RowSources) -> Result<(Template, RowList), ListError> {
    let template = Template::new(catalog).map_err(|problems| problems[0].to_string())?;
    let rows = tokio::time::timeout(READ_TIMEOUT, sources.read(&catalog.from)).await;
    let rows = rows.map_err(|_| format!("timed out after {READ_TIMEOUT:?}"))??;
    template.check_list(&rows)?;
    template.notices(rows.rows()).iter().for_each(|notice| note(notice));
    Ok((template, rows))
}

/// Returns the flows that a row would have in a cluster that does not run the catalog yet.
fn parts(catalog: &CatalogDocument, row: Result<Document, BadRow>) -> Vec<Result<Document, BadRow>> {
    let Some(split) = &catalog.split else { return vec![row] };
    match row.and_then(|row| divide(split, row, &ClusterState::default())) {
        Ok(parts) => parts.into_iter().map(Ok).collect(),
        Err(bad) => vec![Err(bad)],
    }
}

fn listed(ids: &[String]) -> String {
    let (first, rest) = ids.split_at(ids.len().min(MAX_LISTED_IDS));
    if rest.is_empty() { first.join(", ") } else { format!("{} and {} more", first.join(", "), rest.len()) }
}
