//! Reads the gaps and rejected records that a flow's database keeps.
//!
//! A SQLite file or a secret may exist only on the flow's holder, so a server sends each read to that node. The server
//! reads the database itself only if the holder cannot be reached.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{Json, body::Body, extract::State, http::StatusCode};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tenure_connector::sink::{archive::Archive, ledger::LedgerError};
use tenure_document::{
    flow::{Document, Spec, spec::RowHost},
    id::{FlowId, NodeName},
    moment::Moment,
    sharing::Shared,
    token::Token,
};
use tenure_identity::http::NeighbourClients;
use tenure_node::read_model::{ClusterSnapshot, ObservedFlow};
use tenure_pipeline::connectors::Connectors;
use tokio::{sync::Semaphore, time::timeout};

use crate::{problem::Problem, request};

/// Maximum number of reads that one node runs at a time, so that they cannot overload the flows' databases.
const MAX_CONCURRENT_READS: usize = 8;
/// Maximum time for one read, including the wait for other reads.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
const HIDDEN_QUOTE: &str = "[hidden, because the node cannot unseal the flow's credentials]";

/// This node's access to the databases of flows. Clones share the same state.
#[derive(Clone)]
pub struct Archives(pub(crate) Arc<ArchiveAccess>);

pub(crate) struct ArchiveAccess {
    connectors: OnceLock<Connectors>,
    reads: Semaphore,
    /// The clients for other nodes, created on first use.
    pub(crate) neighbours: OnceLock<Option<NeighbourClients>>,
}

/// A read of one database. It runs on the node that opens the database, so that only its result crosses the network.
pub(crate) trait ArchiveQuery: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The last segment of the query's path.
    const NAME: &str;
    /// The query's result. The default is the result for a database that does not exist yet.
    type Reply: Serialize + DeserializeOwned + Default + Send;

    fn run(&self, archive: &dyn Archive, flow: &FlowId) -> impl Future<Output = Result<Self::Reply, String>> + Send;

    /// Returns the texts in a reply that may quote the upstream.
    fn quotes(_reply: &mut Self::Reply) -> Vec<&mut String> {
        Vec::new()
    }
}

/// A flow's database, and the node that should read it.
pub(crate) struct ArchiveLocation {
    pub(crate) document: Shared<Document>,
    /// The flow's current or last holder. `None` if the flow has never been assigned.
    pub(crate) holder: Option<ArchiveHolder>,
}

pub(crate) struct ArchiveHolder {
    pub(crate) node: NodeName,
    pub(crate) token: Token,
    /// The address of the node's API, or the reason why the node cannot be asked.
    pub(crate) api: Result<String, String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ForwardedRead<Q> {
    pub(crate) document: Shared<Document>,
    #[serde(default)]
    pub(crate) row_hosts: Box<[RowHost]>,
    pub(crate) query: Q,
}

impl Default for Archives {
    fn default() -> Archives {
        let reads = Semaphore::new(MAX_CONCURRENT_READS);
        Archives(Arc::new(ArchiveAccess { connectors: OnceLock::new(), reads, neighbours: OnceLock::new() }))
    }
}

impl fmt::Debug for Archives {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Archives").finish_non_exhaustive()
    }
}

impl Archives {
    /// Provides the node's connectors. Until then, every read fails.
    pub fn connect(&self, connectors: Connectors) {
        self.0.connectors.get_or_init(|| connectors);
    }

    /// Runs `read` with the node's connectors and the checked document, within the limits for reads.
    async fn with<T, F: Future<Output = Result<T, String>>>(
        &self,
        document: &Shared<Document>,
        read: impl FnOnce(Connectors, Arc<Spec>) -> F,
    ) -> Result<T, String> {
        let connectors = self.0.connectors.get().ok_or("the node has not started yet")?.clone();
        let spec = document.clone().check().map_err(|_| "the flow's document is not valid in this release")?;
        let limited = async {
            let _permit = self.0.reads.acquire().await;
            read(connectors, Arc::new(spec)).await
        };
        let late = |_| Err(format!("the database did not respond within {READ_TIMEOUT:?}"));
        timeout(READ_TIMEOUT, limited).await.unwrap_or_else(late)
    }

    pub(crate) async fn read<Q: ArchiveQuery>(
        &self,
        document: &Shared<Document>,
        query: &Q,
    ) -> Result<Q::Reply, String> {
        let read = |connectors: Connectors, spec: Arc<Spec>| async move {
            let archive = connectors.archive(Arc::clone(&spec)).await.map_err(|reason| reason.detail)?;
            let archive = archive.ok_or("the flow's sink is not a database")?;
            let mut reply = query.run(&*archive, &document.id).await?;
            // These texts may have been stored before the flow's credentials were sealed.
            let quotes = Q::quotes(&mut reply);
            if !quotes.is_empty() {
                let credentials = connectors.credentials(&spec).await;
                for text in quotes {
                    *text = credentials.as_ref().map_or(HIDDEN_QUOTE.to_owned(), |it| it.redact_record(text, false));
                }
            }
            Ok(reply)
        };
        self.with(document, read).await
    }

    /// Returns the token in the flow's fence, in the database that this node finds under the document's address.
    pub(crate) async fn fence(&self, document: &Shared<Document>) -> Option<Token> {
        let read = |connectors: Connectors, spec| async move {
            let fences = connectors.read_fences(vec![(document.id.clone(), spec)]).await;
            Ok(fences.into_values().find_map(|fence| Some(fence.ok()??.token)))
        };
        self.with(document, read).await.ok()?
    }
}

impl ArchiveLocation {
    pub(crate) fn of(snapshot: &ClusterSnapshot, flow: &ObservedFlow<'_>, now: Moment) -> ArchiveLocation {
        let holder = flow.assignment.map(|assignment| {
            let node = &assignment.node;
            let api = match snapshot.records().nodes.get(node) {
                None => Err("is not running".to_owned()),
                Some(it) if it.value.suspected || snapshot.statuses().is_silent(node, it.session(), now) => {
                    Err("is not responding".to_owned())
                }
                Some(it) => Ok(it.value.api.clone()),
            };
            ArchiveHolder { node: node.clone(), token: assignment.token, api }
        });
        ArchiveLocation { document: flow.record.value.document.clone(), holder }
    }
}

pub(crate) async fn read_forwarded<Q: ArchiveQuery>(
    State(archives): State<Archives>,
    body: Body,
) -> Result<Json<Result<Q::Reply, String>>, Problem> {
    let ForwardedRead::<Q> { mut document, row_hosts, query } = serde_json::from_slice(&request::body(body).await?)
        .map_err(|error| Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_options", format!("body: {error}")))?;
    document.row_hosts = row_hosts;
    Ok(Json(archives.read(&document, &query).await))
}

/// Describes why a gap ledger could not be read.
pub(crate) fn ledger_cause(error: LedgerError) -> String {
    match error {
        LedgerError::Unavailable(why) => why,
        LedgerError::Failed(reason) => reason.detail,
    }
}

/// Returns whether a GET request for `path` reads a database, and may therefore take longer than other reads.
pub(crate) fn reads_a_database(path: &str) -> bool {
    matches!(path, "/v1/availability" | "/v1/rejected" | "/v1/usage")
        || matches!(request::flow_action(path), Some("gaps" | "rejected" | "replay"))
}

/// Formats a time in Unix milliseconds as in RFC 3339, in UTC and with milliseconds.
pub(crate) fn timestamp(unix_ms: i64) -> String {
    let unix_ms = unix_ms.max(0) as u64;
    format!("{}.{:03}Z", tenure_node::calendar::utc(unix_ms).trim_end_matches('Z'), unix_ms % 1000)
}
