//! Tests of finite `http` sources, the `serve` sink and the `bytes` codec, with real sockets, sources and sinks.

mod measured_upload;
mod pages;
mod pool;
mod serve;
mod source;
mod upload;

use std::sync::Arc;

use serde_json::{Value, json};
use tempfile::TempDir;
use tenure_connector::{
    gauge::{Gauge, PipelinePhase},
    outlets::{Outlets, ReadRefusal, ReadRequest, ServedBody},
    stop::StopSignal,
};
use tenure_document::{
    flow::{OnLeaseLoss, Reason},
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::{grant::Validity, supervisor::Exit};
use tenure_pipeline::connectors::{Connectors, Setup};
use tenure_sinks::registry::Sinks;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::timeout,
};

use super::upstream::listen;
use crate::support::{TIMEOUT, eventually, grant, spec, world};

const TOKEN: &str = "reader-token";

/// One run of the flow `f`.
struct Run {
    outlets: Outlets,
    stop: StopSignal,
    gauge: Arc<Gauge>,
    validity: Validity,
    rejected: TempDir,
    task: JoinHandle<Exit>,
}

impl Run {
    fn start(source: Value, codec: Value, sink: Value) -> Run {
        Run::start_on(Sinks::new("tenure/test/1", world()), source, codec, sink)
    }

    fn start_on(sinks: Sinks, source: Value, codec: Value, sink: Value) -> Run {
        let flow = spec(&json!({ "id": "f", "source": source, "codec": codec, "sink": sink }).to_string());
        let (outlets, rejected) = (Outlets::default(), TempDir::new().unwrap());
        let sinks = sinks.with_outlets(outlets.clone()).with_rejected_dir(rejected.path().into());
        let opener = Arc::new(crate::flows::sources::sources());
        let connectors = Connectors::new(Setup { world: world(), opener, sinks: Arc::new(sinks) });
        let (stop, gauge, grant) = (StopSignal::new(), Arc::new(Gauge::default()), grant(OnLeaseLoss::Stop, 1));
        let validity = grant.validity.clone();
        validity.set(Moment(24 * 3_600_000));
        let task = tokio::spawn(connectors.run(grant, flow, stop.clone(), gauge.clone(), Arc::new(|_| ())));
        Run { outlets, stop, gauge, validity, rejected, task }
    }

    /// Starts a flow with a `serve` sink, and waits until it accepts readers.
    async fn serving(source: Value, codec: Value) -> Run {
        let run = Run::start(source, codec, json!({ "serve": { "token": { "value": TOKEN } } }));
        eventually("the flow runs", || run.gauge.phase() == PipelinePhase::Running).await;
        run
    }

    async fn request(&self, request: ReadRequest<'_>) -> Result<(hyper::HeaderMap, ServedBody), ReadRefusal> {
        timeout(TIMEOUT, self.outlets.read(&FlowId::new("f").unwrap(), request)).await.unwrap()
    }

    async fn read(&self, position: &str) -> Result<ServedBody, ReadRefusal> {
        let request = ReadRequest { token: TOKEN, last_event_id: position.as_bytes(), wants_events: false };
        Ok(self.request(request).await?.1)
    }

    /// Returns the reason that the running flow shows.
    fn reason(&self) -> Reason {
        self.gauge.blocked().expect("the flow has a reason")
    }

    async fn exit(&mut self) -> Exit {
        timeout(TIMEOUT, &mut self.task).await.unwrap().unwrap()
    }

    async fn failure(&mut self) -> String {
        match self.exit().await {
            Exit::Failed(reason) => reason.to_string(),
            other => panic!("the flow ended with {other:?}"),
        }
    }
}

/// Reads a response to its end. Returns its text, and whether it ended cleanly.
async fn rest(mut body: ServedBody) -> (String, bool) {
    let mut text = Vec::new();
    loop {
        match timeout(TIMEOUT, body.next()).await.unwrap() {
            Ok(Some(chunk)) => text.extend(chunk),
            end => return (String::from_utf8(text).unwrap(), end.is_ok()),
        }
    }
}

/// Accepts a connection and reads the head of an HTTP request, which is returned in lower case.
async fn accept(listener: &TcpListener) -> (TcpStream, String) {
    let (mut stream, mut head) = (timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap().0, Vec::new());
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    (stream, String::from_utf8(head).unwrap().to_lowercase())
}

/// Starts a server that answers one request with each of `responses`, and closes the connection after each. Returns its
/// URL, and a task that returns the requests.
async fn responding<T: AsRef<[u8]> + Send + Sync + 'static>(responses: Vec<T>) -> (String, JoinHandle<Vec<String>>) {
    let (listener, address) = listen().await;
    let task = tokio::spawn(async move {
        let mut requests = Vec::new();
        for response in responses {
            let (mut stream, request) = accept(&listener).await;
            requests.push(request);
            // The flow may close the connection at any time.
            drop(stream.write_all(response.as_ref()).await);
        }
        requests
    });
    (format!("http://{address}"), task)
}

/// Returns a complete response. `head` is the status, and any headers.
fn response(head: &str, body: &str) -> String {
    format!("HTTP/1.1 {head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

fn finite(url: &str) -> Value {
    json!({ "http": { "url": url }, "finite": true })
}

/// Waits until the peer has closed or reset the connection, and returns what it sent before that.
async fn until_closed(stream: &mut TcpStream) -> Vec<u8> {
    let mut received = Vec::new();
    drop(timeout(TIMEOUT, stream.read_to_end(&mut received)).await.expect("the connection is closed"));
    received
}
