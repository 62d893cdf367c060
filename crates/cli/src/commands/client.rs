//! The commands' client for the public HTTP API.

use std::{cell::LazyCell, sync::Arc, time::Duration};

use reqwest::{ClientBuilder, Method, RequestBuilder, Response, StatusCode, Url};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tenure_api::{
    problem::Problem,
    views::{FlowLine, FlowPage},
};
use tenure_identity::{access::cluster_of, authority::client_of, http};

use super::{
    ClientOptions,
    authentication::{Authentication, TOKEN_VARIABLE},
    failure::Failure,
    format::Format,
    local_node::LocalNode,
    show,
};

/// The API address of a node with default settings.
const DEFAULT_SERVER: &str = "http://127.0.0.1:7070";
/// Maximum time to wait for a node to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of flows to request per page.
const PAGE_SIZE: usize = 2000;

/// An HTTP client for one node, together with the output format.
#[derive(Clone)]
pub(super) struct Client {
    server: Url,
    http: reqwest::Client,
    authentication: Authentication,
    pub(super) format: Format,
    /// The note to send with every request that makes a change.
    note: Option<String>,
}

impl Client {
    pub(super) fn new(options: &ClientOptions) -> Result<Client, Failure> {
        let (server, builder, authentication) = Client::parts(options)?;
        let http = builder.build().map_err(|error| Failure::failed(error.to_string()))?;
        Ok(Client { server, http, authentication, format: options.output, note: None })
    }

    pub(super) fn with_note(&self, note: Option<String>) -> Client {
        Client { note, ..self.clone() }
    }

    /// Returns the node's URL, a client builder with the TLS configuration for it, and the source of the API token.
    pub(super) fn parts(options: &ClientOptions) -> Result<(Url, ClientBuilder, Authentication), Failure> {
        let own = LazyCell::new(|| LocalNode::read().ok().map(Arc::new));
        let own_url = || own.as_deref().map_or_else(|| DEFAULT_SERVER.to_owned(), LocalNode::url);
        let address = options.server.clone().unwrap_or_else(own_url);
        let given = if address.contains("://") { address.clone() } else { format!("http://{address}") };
        let usage = |why: String| Failure::Usage(format!("--server {address}: {why}"));
        let server = Url::parse(&given).map_err(|error| usage(error.to_string()))?;
        if !matches!(server.scheme(), "http" | "https") || server.host().is_none() {
            return Err(usage(format!("expected a URL such as {DEFAULT_SERVER}")));
        }
        let authentication = match http::may_carry_token(server.as_str()) {
            true => Authentication::find(|| Option::clone(&own)),
            false => Authentication::Anonymous,
        };
        let builder = if server.scheme() == "https" {
            let token = authentication.token().ok_or_else(|| {
                usage(format!(
                    "an API token is required; create one with `tenure token NAME` on a node, and set {TOKEN_VARIABLE} to it"
                ))
            })?;
            let none = || usage(format!("{TOKEN_VARIABLE} does not contain a token from `tenure token`"));
            let tls = client_of(&cluster_of(&token).ok_or_else(none)?);
            http::client(tls.map_err(|error| Failure::failed(error.to_string()))?)
        } else {
            http::plain()
        };
        Ok((server, builder.connect_timeout(CONNECT_TIMEOUT), authentication))
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, path: &[&str], query: &[(&str, String)]) -> Result<T, Failure> {
        self.read(self.request(Method::GET, path, query)).await
    }

    pub(super) async fn post<T: DeserializeOwned>(&self, path: &[&str], body: Option<&Value>) -> Result<T, Failure> {
        let request = self.request(Method::POST, path, &[]);
        self.read(match body {
            Some(body) => request.json(body),
            None => request,
        })
        .await
    }

    pub(super) async fn delete<T: DeserializeOwned>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> Result<T, Failure> {
        self.read(self.request(Method::DELETE, path, query)).await
    }

    /// Fetches all flows that match the filter, page by page. Pages may be from different revisions; the revision of
    /// the last page is returned.
    pub(super) async fn flows(&self, filter: &[(&str, String)]) -> Result<(u64, Vec<FlowLine>), Failure> {
        let mut flows = Vec::new();
        let mut cursor: Option<String> = None;
        loop {
            let mut query = vec![("limit", PAGE_SIZE.to_string())];
            query.extend(filter.iter().cloned());
            query.extend(cursor.map(|cursor| ("cursor", cursor)));
            let page: FlowPage = self.get(&["v1", "flows"], &query).await?;
            flows.extend(page.flows);
            match page.next {
                Some(next) => cursor = Some(next),
                None => return Ok((page.revision, flows)),
            }
        }
    }

    /// Builds a request. Each element of `path` becomes exactly one path segment, and is escaped as needed.
    pub(super) fn request(&self, method: Method, path: &[&str], query: &[(&str, String)]) -> RequestBuilder {
        let mut url = self.server.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path);
        }
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        if let Some(note) = self.note.as_ref().filter(|_| method != Method::GET) {
            url.query_pairs_mut().append_pair("note", note);
        }
        // A liveness check runs while the node is down, when another process could have its port.
        let request = self.http.request(method, url);
        if path == ["healthz"] { request } else { self.authentication.add_to(request) }
    }

    /// Sends a request and parses the JSON response. An error response becomes a `Failure`.
    pub(super) async fn read<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, Failure> {
        let response = self.send(request).await?;
        let body = response.bytes().await.map_err(|error| self.unreachable(&error))?;
        self.parse(&body).map_err(|error| {
            Failure::failed(format!(
                "cannot parse the response from {}, which may be running a different release: {error}",
                self.server
            ))
        })
    }

    /// Parses JSON from a server. For table output, control characters in its strings are escaped here, so that no
    /// command has to do it.
    pub(super) fn parse<T: DeserializeOwned>(&self, json: &[u8]) -> serde_json::Result<T> {
        if self.format != Format::Table || json.iter().all(|byte| *byte < 0x7f && *byte != b'\\') {
            return serde_json::from_slice(json);
        }
        serde_json::from_value(printable(serde_json::from_slice(json)?))
    }

    /// Sends a request, and turns a response with an error status into a `Failure`.
    pub(super) async fn send(&self, request: RequestBuilder) -> Result<Response, Failure> {
        let response = request.send().await.map_err(|error| self.unreachable(&error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = response.bytes().await.unwrap_or_default();
        Err(match serde_json::from_slice::<Problem>(&body) {
            Ok(problem) => Failure::from(problem),
            Err(_) => self.unexpected_status(status),
        })
    }

    fn unexpected_status(&self, status: StatusCode) -> Failure {
        Failure::failed(format!("{} responded with {status} and no error details; is it a Tenure node?", self.server))
    }

    fn unreachable(&self, error: &reqwest::Error) -> Failure {
        let why = http::root_cause(error);
        if http::is_invalid_certificate(error) {
            return Failure::Unavailable(format!(
                "{} is not the cluster that {TOKEN_VARIABLE} was created for, or the cluster's secret has changed \
                 ({why})\n  create a new API token with `tenure token NAME` on a node",
                self.server.as_str().trim_end_matches('/')
            ));
        }
        Failure::Unavailable(format!(
            "{} cannot be reached: {}\n  start a node with `tenure up`, or specify one with --server or \
             TENURE_SERVER",
            self.server.as_str().trim_end_matches('/'),
            why
        ))
    }
}

fn printable(value: Value) -> Value {
    match value {
        Value::String(text) => show::printable(&text).into(),
        Value::Array(items) => items.into_iter().map(printable).collect(),
        Value::Object(members) => {
            // Do not escape the strings in flow and catalog documents. They are printed as JSON, and must stay exactly
            // as they were applied.
            let is_document =
                |name: &str, value: &Value| matches!(name, "spec" | "samples" | "old" | "new") && !value.is_string();
            let member = |(name, value): (String, Value)| {
                (show::printable(&name), if is_document(&name, &value) { value } else { printable(value) })
            };
            members.into_iter().map(member).collect()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value,
    }
}
