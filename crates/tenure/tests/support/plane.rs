//! A cluster configured as a data plane, and a mock control plane that behaves like that of Eclipse Dataspace
//! Components (EDC).

use std::{
    path::PathBuf,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::port::free_address;

use super::{
    cluster::{Bed, TIMEOUT},
    partner::Partner,
};

pub(crate) const SECRET_PATH: &str = "0123456789abcdef";

pub(crate) struct ControlPlane {
    /// The signaling URL and the data URL of each server.
    pub(crate) urls: Vec<(String, String)>,
    pub(crate) partner: Partner,
    pub(crate) http: reqwest::Client,
    messages: AtomicUsize,
}

/// The transfer profiles. `feed-push` sends or receives one of the feed server's feeds. `count-push` sends the numbers
/// up to `last` and then completes. `feed-pull` and `count-pull` are their pull versions, and read from the mock HTTP
/// server unless they are given an address. The `async-` profiles answer when running.
const PROFILES: &str = r#"
[dps.profile.feed-push.send]
source.tcp = { address = "FEEDS", hello = "SUBSCRIBE {topic} FROM {position}\n" }
codec.ndjson.position = "/seq"
[dps.profile.feed-push.receive]
codec.ndjson.position = { at = "/seq", order = "increasing" }
sink.postgres = { url.env = "PG_URL", table = "trades", columns = { feed = "/feed", seq = { at = "/seq", type = "bigint" }, agreement.param = "agreement" } }
[dps.profile.count-push.send]
source = { exec = { name = "count", hello = "{position|0} {last}\n" }, finite = true }
codec.ndjson.position = "/seq"
[dps.profile."https://w3id.org/dspace-sig/profile/http-push".send]
source.tcp = { address = "FEEDS", hello = "SUBSCRIBE {topic} FROM {position}\n" }
codec.ndjson.position = "/seq"
[exec.count]
command = ["/bin/sh", "-c", 'read at last; seq $((at + 1)) $last | sed "s/.*/{\"seq\":&}/"']
[dps.profile.feed-pull.send]
source.tcp = { address = "FEEDS", hello = "SUBSCRIBE {topic} FROM {position}\n" }
codec.ndjson.position = "/seq"
[dps.profile.feed-pull.receive]
pull.url = "PARTNER/pull/{transfer}"
codec.ndjson.position = { at = "/seq", order = "increasing" }
sink.postgres = { url.env = "PG_URL", table = "trades", columns = { feed = "/feed", seq = { at = "/seq", type = "bigint" }, agreement.param = "agreement" } }
[dps.profile.count-pull.send]
source = { exec = { name = "count", hello = "{position|0} {last}\n" }, finite = true }
codec.ndjson.position = "/seq"
[dps.profile.count-pull.receive]
pull = { url = "PARTNER/pull/{transfer}", finite = true }
codec.ndjson.position = { at = "/seq", order = "increasing" }
sink.http.url = "PARTNER/pulled"
[dps.profile.async-push]
answer = "when-running"
send = { source.tcp = { address = "FEEDS", hello = "SUBSCRIBE {topic} FROM {position}\n" }, codec.ndjson.position = "/seq" }
receive = { codec.lines = {}, sink.http.url = "PARTNER/received" }
[dps.profile.async-pull]
answer = "when-running"
send = { source.tcp = { address = "FEEDS", hello = "SUBSCRIBE {topic} FROM {position}\n" }, codec.ndjson.position = "/seq" }
receive = { codec.lines = {}, sink.http.url = "PARTNER/received" }
"#;

/// Starts a data plane with the given node roles. If `is_registered`, the nodes are configured with the control plane's
/// URL and send notifications there. Otherwise they use the callback address in the message that created the transfer.
pub(crate) async fn data_plane(roles: &[&str], feeds: &FeedPlan, is_registered: bool) -> (Bed, ControlPlane) {
    let nodes = Vec::from_iter(roles.iter().map(|role| (*role, env!("CARGO_BIN_EXE_tenure").into())));
    data_plane_of(&nodes, feeds, is_registered).await
}

/// Starts a data plane with the given role and binary for each node. If `is_registered`, the nodes are configured with
/// the control plane's URL.
pub(crate) async fn data_plane_of(
    nodes: &[(&str, PathBuf)],
    feeds: &FeedPlan,
    is_registered: bool,
) -> (Bed, ControlPlane) {
    let (mut bed, mut urls) = (Bed::with_roles(&[], feeds).await, Vec::new());
    let partner = Partner::at("127.0.0.1").await;
    for (role, program) in nodes {
        let (node, listen, data) = (bed.plan(role), free_address(), free_address());
        let registered = if is_registered { format!("control-plane = '{}'", partner.url) } else { String::new() };
        let head = format!(
            "[dps]\nlisten = '{listen}'\ndata = '{data}'\npath.value = '{SECRET_PATH}'\nreach = ['127.0.0.1/32', '{}/32']\n{registered}",
            data.ip()
        );
        let file = bed.fleet.dir().join(format!("{node}.toml"));
        let text = format!("{head}\nhttp-data = true\nfail-after = '1s'{PROFILES}");
        let text = text.replace("FEEDS", &bed.server.address().to_string()).replace("PARTNER", &partner.url);
        std::fs::write(&file, text).unwrap();
        bed.fleet.plan_mut(node).extra.extend(["--config".to_owned(), file.display().to_string()]);
        bed.fleet.plan_mut(node).program = program.clone();
        bed.start(node).await;
        urls.extend(
            (*role != "worker").then(|| (format!("http://{listen}/{SECRET_PATH}/dataflows"), format!("http://{data}"))),
        );
    }
    bed.fleet.voters(urls.len(), TIMEOUT).await.unwrap();
    let _or_is_there = tenure_system::tls::provider().install_default();
    let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(30)).build().unwrap();
    (bed, ControlPlane { urls, partner, http, messages: AtomicUsize::new(0) })
}

impl ControlPlane {
    /// Returns a start message as defined in release candidate 4 of the Data Plane Signaling specification. The message
    /// requests that data be sent to the mock HTTP server, with the transfer's ID as the URL path.
    pub(crate) fn start_message(&self, id: &str, topic: &str) -> Value {
        let properties = json!([
            { "@type": "EndpointProperty", "name": "https://w3id.org/edc/v0.0.1/ns/authorization", "value": "MARKER" },
            { "name": "authType", "value": "bearer" },
        ]);
        json!({
            "messageId": format!("first of {id}"), "dataFlowId": id, "profile": "feed-push", "participantId": "us",
            "counterPartyId": "did:web:them.example", "dataspaceContext": "dataspace-protocol-http:2025-1",
            "agreementId": "ag-1", "datasetId": "a1", "claims": {}, "labels": null, "ofALaterRelease": [1],
            "metadata": { "https://w3id.org/edc/v0.0.1/ns/topic": topic, "last": 500 },
            "dataAddress": { "endpointType": "feed-push", "endpoint": format!("{}/{id}", self.partner.url), "endpointProperties": properties },
        })
    }

    /// Sends a request to the server with index `first`. If a server does not respond, tries the next one. Returns the
    /// first response, even if it has an error status.
    pub(crate) async fn call(&self, first: usize, path: &str, message: &Value) -> (u16, Value) {
        let start = Instant::now();
        for (url, _) in self.urls.iter().cycle().skip(first % self.urls.len()).take_while(|_| start.elapsed() < TIMEOUT)
        {
            let url = format!("{url}/{path}");
            let request =
                if path.ends_with("/status") { self.http.get(url) } else { self.http.post(url).json(message) };
            if let Ok(response) = request.send().await
                && let (status, Ok(body)) = (response.status().as_u16(), response.json().await)
            {
                return (status, body);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("no server responded to {path}");
    }

    pub(crate) async fn ok(&self, first: usize, path: &str, message: &Value) -> Value {
        succeeded(path, self.call(first, path, message).await)
    }

    /// Sends the request `verb`, such as `suspend`, for a transfer. The message contains only a new message ID. Returns
    /// the state in the response. Repeats the request while the server says that it has not finished it yet.
    pub(crate) async fn tell(&self, first: usize, id: &str, verb: &str) -> Value {
        let message = json!({ "messageId": self.messages.fetch_add(1, Relaxed).to_string() });
        let (path, start) = (format!("{id}/{verb}"), Instant::now());
        loop {
            let (status, response) = self.call(first, &path, &message).await;
            let is_unfinished = status == 503 || response["code"] == "stop_pending";
            if !is_unfinished || start.elapsed() > TIMEOUT {
                return succeeded(&path, (status, response))["state"].take();
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Returns the body of a response, which must have the status of a success.
fn succeeded(path: &str, (status, response): (u16, Value)) -> Value {
    let is_pending = response["state"].as_str().is_some_and(|state| state.ends_with("ING"));
    assert_eq!(status, if is_pending && !path.ends_with("/status") { 202 } else { 200 }, "{path}: {response}");
    response
}
