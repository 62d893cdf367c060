//! A client of the public HTTP API, for the demo and the process tests. It uses only features that are available to
//! every user.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use reqwest::{Client, ClientBuilder, Method, Response, header::CONTENT_TYPE};
use rustls::{ClientConfig, RootCertStore};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

/// Timeout for one request. It is long because a suspend request may wait for twice the session TTL.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of flows requested per page.
const PAGE_SIZE: usize = 1_000;

/// The reason that an API request failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// No response arrived. The request may or may not have taken effect.
    #[error("no response: {0}")]
    NoResponse(String),
    /// The server responded with an error status.
    #[error("request failed with status {status}: {body}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The `Content-Type` of the response.
        content_type: String,
        /// The response body. A JSON body is a problem document.
        body: String,
    },
    /// The response could not be parsed.
    #[error("cannot parse the response: {0}")]
    Malformed(String),
}

impl CallError {
    /// Returns the HTTP status of an error response.
    pub fn status(&self) -> Option<u16> {
        match self {
            CallError::Refused { status, .. } => Some(*status),
            CallError::NoResponse(_) | CallError::Malformed(_) => None,
        }
    }

    /// Returns the stable `code` field, if the response was a problem document.
    pub fn code(&self) -> Option<String> {
        let CallError::Refused { body, .. } = self else { return None };
        let problem: Value = serde_json::from_str(body).ok()?;
        Some(problem.get("code")?.as_str()?.to_owned())
    }
}

/// One entry of the API's list of flows.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct FlowInfo {
    /// The flow's ID.
    pub id: String,
    /// The desired state: `run`, `suspended` or `terminated`.
    pub desired: String,
    /// The current state.
    pub state: String,
    /// The reason that the flow is not running although it should be.
    #[serde(default)]
    pub reason: Option<Value>,
    /// The node that the flow is assigned to.
    #[serde(default)]
    pub node: Option<String>,
    /// The holder's fencing token, as `lineage.epoch.attempt`.
    #[serde(default)]
    pub token: Option<String>,
    /// A counter that increases with each change to the flow's specification.
    #[serde(default)]
    pub generation: u64,
    /// The flow's standby, if it has one.
    #[serde(default)]
    pub standby: Option<StandbyInfo>,
}

/// A second node that reads a flow's feed, and takes over if the holder fails.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct StandbyInfo {
    /// The node's name.
    pub node: String,
    /// Whether the node could take over now.
    pub ready: bool,
}

impl FlowInfo {
    /// Returns the epoch of the fencing token, which increases by one each time the holder changes.
    pub fn epoch(&self) -> Option<u64> {
        self.token.as_ref()?.split('.').nth(1)?.parse().ok()
    }
}

/// One entry of the API's list of nodes.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct NodeInfo {
    /// The node's name.
    pub name: String,
    /// Number of flows assigned to the node.
    #[serde(default)]
    pub flows: u64,
    /// Number of assigned flows that are running.
    #[serde(default)]
    pub running: u64,
    /// Whether the node is the coordinator.
    #[serde(default)]
    pub coordinator: bool,
    /// Whether the node is the leader of the store's Raft group.
    #[serde(default)]
    pub raft_leader: bool,
    /// The node's state: `live`, `suspected`, `leaving`, `silent` or `gone`.
    #[serde(default)]
    pub state: String,
}

/// The status of the cluster.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct ClusterInfo {
    /// The name of the coordinator.
    #[serde(default)]
    pub coordinator: Option<String>,
    /// The store's replication status.
    #[serde(default)]
    pub raft: Option<RaftInfo>,
    /// The store's revision, which increases by one with each commit.
    #[serde(default)]
    pub revision: u64,
    /// Whether the store has a quorum and can commit.
    #[serde(default)]
    pub quorum: bool,
}

impl ClusterInfo {
    /// Returns the name of the Raft leader.
    pub fn leader(&self) -> Option<&str> {
        self.raft.as_ref()?.leader.as_deref()
    }

    /// Returns the names of the Raft voters.
    pub fn voters(&self) -> &[String] {
        self.raft.as_ref().map_or(&[], |raft| &raft.voters)
    }
}

/// The Raft status of the embedded store.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct RaftInfo {
    /// The name of the leader.
    #[serde(default)]
    pub leader: Option<String>,
    /// The current Raft term.
    #[serde(default)]
    pub term: u64,
    /// Names of the voters.
    #[serde(default)]
    pub voters: Vec<String>,
    /// Names of the learners, which replicate the log but do not vote.
    #[serde(default)]
    pub learners: Vec<String>,
}

/// The result of applying many flows in one request.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct Applied {
    /// Number of flows that were created or changed.
    #[serde(default)]
    pub applied: u64,
    /// Number of flows that were already up to date.
    #[serde(default)]
    pub unchanged: u64,
    /// Number of flows that could not be applied.
    #[serde(default)]
    pub failed: u64,
    /// Each flow's outcome.
    #[serde(default)]
    pub outcomes: Vec<Value>,
}

impl Applied {
    /// Returns the outcome of the first flow that could not be applied.
    pub fn first_failure(&self) -> Option<&Value> {
        self.outcomes.iter().find(|outcome| !outcome["error"].is_null())
    }
}

#[derive(Deserialize)]
struct Flows {
    flows: Vec<FlowInfo>,
    #[serde(default)]
    next: Option<String>,
}

#[derive(Deserialize)]
struct Nodes {
    nodes: Vec<NodeInfo>,
}

/// A client of one node's HTTP API.
#[derive(Clone, Debug)]
pub struct Api {
    http: Client,
    address: SocketAddr,
    tokens: Option<TokenSource>,
}

/// Returns the API token for each request, or `None` if the node needs none.
#[derive(Clone)]
struct TokenSource(Arc<dyn Fn() -> Option<String> + Send + Sync>);

impl std::fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenSource")
    }
}

impl Api {
    /// Creates a client of the API at `address`.
    pub fn at(address: SocketAddr) -> Api {
        // Building fails only if the TLS configuration is broken, and this client does not use TLS.
        let http = plain().timeout(REQUEST_TIMEOUT).build().unwrap_or_default();
        Api { http, address, tokens: None }
    }

    /// Returns the address of the API.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a client of the same API with a different request timeout.
    pub fn with_timeout(&self, timeout: Duration) -> Api {
        Api { http: plain().timeout(timeout).build().unwrap_or_default(), ..self.clone() }
    }

    /// Returns a client of the same API that calls `token` for the API token of each request.
    pub fn with_tokens(&self, token: impl Fn() -> Option<String> + Send + Sync + 'static) -> Api {
        Api { tokens: Some(TokenSource(Arc::new(token))), ..self.clone() }
    }

    /// Sends a request. Returns the response body if the status indicates success, and an error otherwise.
    pub async fn call(&self, method: Method, path: &str, body: Option<(&str, String)>) -> Result<String, CallError> {
        let mut request = self.http.request(method, format!("http://{}{path}", self.address));
        if let Some(token) = self.tokens.as_ref().and_then(|TokenSource(token)| token()) {
            request = request.bearer_auth(token);
        }
        if let Some((content_type, body)) = body {
            request = request.header(CONTENT_TYPE, content_type).body(body);
        }
        let response = request.send().await.map_err(no_response)?;
        finish(response).await
    }

    /// Returns the JSON at a path.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CallError> {
        read(&self.call(Method::GET, path, None).await?)
    }

    /// Whether the node reports that it is ready.
    pub async fn is_ready(&self) -> bool {
        self.call(Method::GET, "/readyz", None).await.is_ok()
    }

    /// Returns the cluster's status as this node sees it.
    pub async fn cluster(&self) -> Result<ClusterInfo, CallError> {
        self.get("/v1/cluster").await
    }

    /// Lists all nodes.
    pub async fn nodes(&self) -> Result<Vec<NodeInfo>, CallError> {
        self.get::<Nodes>("/v1/nodes").await.map(|response| response.nodes)
    }

    /// Fetches all flows, page by page, and returns them by ID.
    pub async fn flows(&self) -> Result<BTreeMap<String, FlowInfo>, CallError> {
        let mut all = BTreeMap::new();
        let mut cursor = String::new();
        loop {
            let page: Flows = self.get(&format!("/v1/flows?limit={PAGE_SIZE}{cursor}")).await?;
            all.extend(page.flows.into_iter().map(|flow| (flow.id.clone(), flow)));
            match page.next {
                None => return Ok(all),
                Some(next) => cursor = format!("&cursor={next}"),
            }
        }
    }

    /// Returns the details of one flow.
    pub async fn flow(&self, id: &str) -> Result<Value, CallError> {
        self.get(&format!("/v1/flows/{id}")).await
    }

    /// Creates or replaces one flow.
    pub async fn put(&self, document: &Value) -> Result<Value, CallError> {
        let id = document["id"].as_str().unwrap_or_default();
        let body = Some(("application/json", document.to_string()));
        read(&self.call(Method::PUT, &format!("/v1/flows/{id}"), body).await?)
    }

    /// Applies many flows in one request.
    pub async fn apply(&self, documents: &[Value]) -> Result<Applied, CallError> {
        let lines: String = documents.iter().map(|document| format!("{document}\n")).collect();
        read(&self.call(Method::POST, "/v1/flows", Some(("application/x-ndjson", lines))).await?)
    }

    /// Sends `suspend`, `resume`, `terminate` or `restart` for one flow. Suspend and terminate return once the flow has
    /// stopped.
    pub async fn tell(&self, id: &str, verb: &str) -> Result<Value, CallError> {
        read(&self.call(Method::POST, &format!("/v1/flows/{id}/{verb}"), None).await?)
    }

    /// Returns the sum of a counter or gauge across all its labels, or `None` if the node has no such metric. `name` is
    /// the full sample name, including any `_total` suffix.
    pub async fn metric(&self, name: &str) -> Result<Option<f64>, CallError> {
        let text = self.call(Method::GET, "/metrics", None).await?;
        Ok(sum(&text, name))
    }
}

fn sum(text: &str, name: &str) -> Option<f64> {
    let values = text.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        let value = match rest.strip_prefix('{') {
            Some(labels) => labels.rsplit_once('}')?.1,
            None => rest.strip_prefix(' ')?,
        };
        value.split_whitespace().next()?.parse::<f64>().ok()
    });
    values.reduce(|a, b| a + b)
}

/// Returns a client builder for plain HTTP. It has no root certificates, so any TLS connection fails.
fn plain() -> ClientBuilder {
    let tls = ClientConfig::builder_with_provider(Arc::new(tenure_system::tls::provider()));
    let tls = tls.with_safe_default_protocol_versions().expect("the ring provider supports the default TLS versions");
    let tls = tls.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    Client::builder().no_proxy().tls_backend_preconfigured(tls)
}

async fn finish(response: Response) -> Result<String, CallError> {
    let status = response.status();
    let header = response.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let content_type = header.unwrap_or_default().to_owned();
    let body = response.text().await.map_err(no_response)?;
    match status.is_success() {
        true => Ok(body),
        false => Err(CallError::Refused { status: status.as_u16(), content_type, body }),
    }
}

fn read<T: DeserializeOwned>(body: &str) -> Result<T, CallError> {
    serde_json::from_str(body).map_err(|error| {
        let start: String = body.chars().take(300).collect();
        CallError::Malformed(format!("{error} in {start}"))
    })
}

fn no_response(error: reqwest::Error) -> CallError {
    let mut why = error.to_string();
    let mut source = std::error::Error::source(&error);
    while let Some(inner) = source {
        why = format!("{why}: {inner}");
        source = inner.source();
    }
    CallError::NoResponse(why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_samples_of_a_metric_are_summed_across_all_labels() {
        let text = "# TYPE x counter\nx_total{a=\"1 }\"} 2\nx_total{a=\"2\"} 3 170000\nx_total_other 7\nx_totals 9\ny 4\n# EOF\n";
        assert_eq!(sum(text, "x_total"), Some(5.0));
        assert_eq!(sum(text, "y"), Some(4.0));
        assert_eq!(sum(text, "z"), None);
    }

    #[test]
    fn the_epoch_is_parsed_from_the_second_number_of_a_fencing_token() {
        let flow: FlowInfo =
            serde_json::from_str(r#"{"id":"a","desired":"run","state":"running","token":"1.42.3"}"#).unwrap();
        assert_eq!(flow.epoch(), Some(42));
    }

    #[test]
    fn the_error_code_is_read_from_the_body_of_an_error_response() {
        let body = r#"{"code":"store_unavailable","title":"no quorum"}"#.to_owned();
        let error = CallError::Refused { status: 503, content_type: String::new(), body };
        assert_eq!((error.status(), error.code().as_deref()), (Some(503), Some("store_unavailable")));
        assert_eq!(CallError::NoResponse(String::new()).code(), None);
    }
}
