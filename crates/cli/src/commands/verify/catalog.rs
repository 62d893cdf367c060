//! Finds the flows that `tenure verify -f` checks for a catalog document.
//!
//! The flows come from the cluster and not from the catalog's list. The list does not show what is running, because a
//! flow keeps its document while its row is bad, missing or waiting for a change to be rolled out.

use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use tenure_api::views::{CatalogLine, FlowView};
use tenure_document::{
    catalog::CatalogDocument,
    flow::{Document, Spec, spec::Database},
    load::SampleFlow,
};

use super::super::{client::Client, failure::Failure};

/// Number of flow documents to request at the same time. It hides the network's latency without loading the server.
const MAX_CONCURRENT_REQUESTS: usize = 8;
const WITHOUT_DOCUMENTS: &str =
    "to check a table without flow documents, use --url-env or --sqlite with --table, --sequence and --per";

/// Returns the flows that the cluster has for a catalog. Each flow gets the database of the catalog's template, because
/// the cluster does not reveal connection strings.
pub(super) async fn flows(client: &Client, catalog: &CatalogDocument) -> Result<Vec<Spec>, Failure> {
    let name = catalog.catalog.as_str();
    let Some(database) = database_of(catalog)? else { return Ok(Vec::new()) };
    let ids = flow_ids(client, name).await.map_err(|failure| match failure {
        Failure::Unavailable(why) => Failure::Unavailable(format!(
            "cannot fetch the flows of the catalog {name} from the cluster: {why}; {WITHOUT_DOCUMENTS}"
        )),
        Failure::NotFound(_) => Failure::NotFound(format!(
            "the cluster has no catalog named {name}; apply the catalog first, or check --server; {WITHOUT_DOCUMENTS}"
        )),
        other => other,
    })?;
    if ids.is_empty() {
        return Err(Failure::NotFound(format!("the catalog {name} has no flows; see `tenure catalog show {name}`")));
    }
    let progress = ProgressBar::new(ids.len() as u64);
    let requests = stream::iter(&ids).map(|id| flow(client, id, &database)).buffered(MAX_CONCURRENT_REQUESTS);
    let specs: Result<Vec<Option<Spec>>, Failure> = requests.inspect(|_| progress.inc(1)).try_collect().await;
    progress.finish_and_clear();
    Ok(specs?.into_iter().flatten().collect())
}

/// Returns the database that the catalog's flows write to, or `None` if their sink is not a database.
fn database_of(catalog: &CatalogDocument) -> Result<Option<Database>, Failure> {
    let unknown = |why: &str| {
        Failure::failed(format!("cannot find the sink of the catalog {}: {why}; {WITHOUT_DOCUMENTS}", catalog.catalog))
    };
    let samples = SampleFlow::all(catalog)
        .map_err(|problems| unknown(&problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")))?;
    let mut from_rows = samples.iter().flat_map(|sample| &sample.from_rows);
    if from_rows.any(|(path, _)| path.starts_with("sink.") && path.ends_with(".url.value")) {
        return Err(unknown("each row has its own connection string, which the cluster does not reveal"));
    }
    let mut databases = samples.iter().map(|sample| sample.spec.sink.database());
    let first = databases.next().flatten();
    if databases.any(|other| other != first) {
        return Err(unknown("its templates write to different databases"));
    }
    Ok(first)
}

async fn flow_ids(client: &Client, name: &str) -> Result<Vec<String>, Failure> {
    let _exists: CatalogLine = client.get(&["v1", "catalogs", name], &[]).await?;
    let (_, flows) = client.flows(&[]).await?;
    Ok(flows.into_iter().filter(|flow| flow.catalog.as_deref() == Some(name)).map(|flow| flow.id).collect())
}

/// Fetches one flow's document. Returns `None` if the flow has been removed in the meantime.
async fn flow(client: &Client, id: &str, database: &Database) -> Result<Option<Spec>, Failure> {
    let view: FlowView = match client.get(&["v1", "flows", id], &[]).await {
        Err(Failure::NotFound(_)) => return Ok(None),
        response => response?,
    };
    let unusable = |why: String| {
        Failure::failed(format!("cannot read the document of {id}: {why}; use the same release as the cluster"))
    };
    let mut document: Document = serde_json::from_value(view.spec).map_err(|error| unusable(error.to_string()))?;
    if !document.sink.set_database(database.clone()) {
        return Err(Failure::Conflict(format!(
            "{id} writes to a {} sink, but the catalog document names another kind of sink; pass the document \
             that the cluster is running",
            document.sink.kind()
        )));
    }
    let spec = document.check().map_err(|all| all.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "));
    spec.map(Some).map_err(unusable)
}
