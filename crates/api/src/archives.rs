//! Reads the gaps and rejected records that a flow's database keeps.
//!
//! A SQLite file or a secret may exist only on the flow's holder, so a server sends each read to that node. The server
//! reads the database itself only if the holder cannot be reached, or runs an earlier release.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    Json, Router,
    body::Body,
    extract::State,
    http::{Method, StatusCode},
    routing::post,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tenure_core::{
    flow::{Document, Spec, spec::Sink},
    id::{FlowId, NodeName},
    moment::Moment,
    release::Release,
    sharing::Shared,
    token::Token,
};
use tenure_identity::http::{NeighbourClients, root_cause};
use tenure_node::{
    backend::FIRST_RELEASE,
    read_model::{ClusterSnapshot, ObservedFlow},
};
use tenure_pipeline::{connectors::Connectors, sink::archive::Archive};
use tokio::{sync::Semaphore, time::timeout};

use crate::{App, gaps::GapQuery, problem::Problem, rejected::RejectedQuery, request};

/// The path prefix at which a node reads a database for a server.
pub(crate) const ARCHIVES_PATH: &str = "/internal/archives/";
/// Maximum number of reads that one node runs at a time, so that they cannot overload the flows' databases.
const MAX_CONCURRENT_READS: usize = 8;
/// Maximum time for one read, including the wait for other reads.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for another node to respond. It is longer than [`READ_TIMEOUT`], so that the node's own error arrives.
const RELAY_TIMEOUT: Duration = Duration::from_secs(17);

/// This node's access to the databases of flows. Clones share the same state.
#[derive(Clone)]
pub struct Archives(Arc<ArchiveAccess>);

struct ArchiveAccess {
    connectors: OnceLock<Connectors>,
    reads: Semaphore,
    /// The clients for other nodes, created on first use.
    neighbours: OnceLock<Option<NeighbourClients>>,
}

/// A read of one database. It runs on the node that opens the database, so that only its result crosses the network.
pub(crate) trait ArchiveQuery: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The last segment of the query's path.
    const NAME: &str;
    /// The query's result. The default is the result for a database that does not exist yet.
    type Reply: Serialize + DeserializeOwned + Default + Send;

    fn run(&self, archive: &dyn Archive, flow: &FlowId) -> impl Future<Output = Result<Self::Reply, String>> + Send;
}

/// A flow's database, and the node that should read it.
pub(crate) struct ArchiveLocation {
    document: Shared<Document>,
    /// The flow's current or last holder. `None` if the flow has never been assigned.
    pub(crate) holder: Option<ArchiveHolder>,
}

pub(crate) struct ArchiveHolder {
    pub(crate) node: NodeName,
    token: Token,
    /// The address of the node's API, or the reason why the node cannot be asked.
    api: Result<String, String>,
}

#[derive(Serialize, Deserialize)]
struct ForwardedRead<Q> {
    document: Shared<Document>,
    query: Q,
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

    async fn read<Q: ArchiveQuery>(&self, document: &Shared<Document>, query: &Q) -> Result<Q::Reply, String> {
        let read = |connectors: Connectors, spec| async move {
            let archive = connectors.archive(spec).await.map_err(|reason| reason.detail)?;
            let archive = archive.ok_or("the flow's sink is not a database")?;
            query.run(&*archive, &document.id).await
        };
        self.with(document, read).await
    }

    /// Returns the token in the flow's fence, in the database that this node finds under the document's address.
    async fn fence(&self, document: &Shared<Document>) -> Option<Token> {
        let read = |connectors: Connectors, spec| async move {
            let fences = connectors.read_fences(vec![(document.id.clone(), spec)]).await;
            Ok(fences.into_values().find_map(|fence| fence.ok()?))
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
                Some(it) if Release::of(&it.value.version) < FIRST_RELEASE => {
                    Err(format!("runs release {}; upgrade it to release {FIRST_RELEASE} or later", it.value.version))
                }
                Some(it) => Ok(it.value.api.clone()),
            };
            ArchiveHolder { node: node.clone(), token: assignment.token, api }
        });
        ArchiveLocation { document: flow.record.value.document.clone(), holder }
    }
}

impl App {
    /// Runs `query` on the flow's holder if possible, and otherwise on this node. The error describes the cause.
    pub(crate) async fn read_archive<Q: ArchiveQuery>(
        &self,
        location: &ArchiveLocation,
        query: &Q,
    ) -> Result<Q::Reply, String> {
        let (archives, document) = (&self.settings.archives, &location.document);
        let is_file = matches!(document.sink, Sink::Sqlite(_));
        let holder = match &location.holder {
            None if is_file && archives.fence(document).await.is_none() => return Ok(Q::Reply::default()),
            Some(holder) if holder.node != *self.backend.me() => holder,
            None | Some(_) => return archives.read(document, query).await,
        };
        let unreached = match self.ask(holder, document, query).await {
            Ok(reply) => return reply.map_err(|why| format!("{why} (on {})", holder.node)),
            Err(why) => format!("{}, which {why}", holder.node),
        };
        // A file with the same path on this host may be another file. The holder's fence shows that it is the same one.
        let is_current = |fence: Token| fence >= holder.token;
        if is_file && !archives.fence(document).await.is_some_and(is_current) {
            return Err(format!("the flow's SQLite file is on {unreached}"));
        }
        let me = self.backend.me();
        archives.read(document, query).await.map_err(|why| format!("{why} (on {me}; the flow's node is {unreached})"))
    }

    /// Sends `query` to the holder. The outer error describes why the holder did not run the query.
    async fn ask<Q: ArchiveQuery>(
        &self,
        holder: &ArchiveHolder,
        document: &Shared<Document>,
        query: &Q,
    ) -> Result<Result<Q::Reply, String>, String> {
        let api = holder.api.clone()?;
        let create = || NeighbourClients::new(self.backend.me().as_str(), self.settings.identity.clone()).ok();
        let neighbours = self.settings.archives.0.neighbours.get_or_init(create).as_ref().ok_or("cannot be reached")?;
        let (path, body) = (format!("{ARCHIVES_PATH}{}", Q::NAME), ForwardedRead { document: document.clone(), query });
        let mut why = String::new();
        for url in neighbours.urls(&api) {
            let Ok(call) = neighbours.call(Method::POST, &url, &path, None) else { continue };
            let sent = call.timeout(RELAY_TIMEOUT).json(&body).send().await;
            let error = match sent.and_then(reqwest::Response::error_for_status) {
                Ok(response) => match response.json().await {
                    Ok(reply) => return Ok(reply),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            why = root_cause(&error);
            if error.is_timeout() && !error.is_connect() {
                break;
            }
        }
        Err(format!("cannot be reached: {why}"))
    }
}

/// Returns the routes at which this node reads databases for servers. They are POST routes, so that a read-only API
/// token cannot use them.
pub(crate) fn between_nodes(archives: &Archives) -> Router {
    Router::new()
        .route(&format!("{ARCHIVES_PATH}{}", GapQuery::NAME), post(read_forwarded::<GapQuery>))
        .route(&format!("{ARCHIVES_PATH}{}", RejectedQuery::NAME), post(read_forwarded::<RejectedQuery>))
        .with_state(archives.clone())
}

async fn read_forwarded<Q: ArchiveQuery>(
    State(archives): State<Archives>,
    body: Body,
) -> Result<Json<Result<Q::Reply, String>>, Problem> {
    let ForwardedRead::<Q> { document, query } = serde_json::from_slice(&request::body(body).await?)
        .map_err(|error| Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_options", format!("body: {error}")))?;
    Ok(Json(archives.read(&document, &query).await))
}

/// Returns whether a GET request for `path` reads a database, and may therefore take longer than other reads.
pub(crate) fn reads_a_database(path: &str) -> bool {
    path == "/v1/availability" || matches!(request::flow_action(path), Some("gaps" | "rejected" | "replay"))
}

/// Formats a time in Unix milliseconds as in RFC 3339, in UTC and with milliseconds.
pub(crate) fn timestamp(unix_ms: i64) -> String {
    let unix_ms = unix_ms.max(0) as u64;
    format!("{}.{:03}Z", tenure_node::calendar::utc(unix_ms).trim_end_matches('Z'), unix_ms % 1000)
}
