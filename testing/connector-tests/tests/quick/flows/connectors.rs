//! Tests complete runs of a flow through `Connectors`, with real sockets and a simulated fence.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, atomic::Ordering},
};

use futures_util::future::{BoxFuture, ready};
use tenure_connector::{
    gauge::{Gauge, PipelinePhase},
    sink::{ClaimError, FenceStates, FlowSink, SinkOpener},
    stop::{Stop, StopSignal},
};
use tenure_document::{
    flow::{OnLeaseLoss::RideThrough, Reason, Spec, reason::Code},
    id::FlowId,
    token::Token,
};
use tenure_flow_rules::supervisor::Exit;
use tenure_pipeline::{
    connectors::{Connectors, Setup},
    pipeline::{BATCH_RECORDS, MAX_WINDOW_FACTOR},
};
use tenure_sources::{exec::ExecList, opener::Sources};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

use super::{
    model::{Log, ModelSink},
    upstream::{line, listen},
};
use crate::support::{eventually, grant, spec, world};

/// A test stub that gives every flow the same `ModelSink`.
struct OneModel(ModelSink);

impl SinkOpener for OneModel {
    fn open(&self, spec: Arc<Spec>) -> BoxFuture<'static, Result<Arc<dyn FlowSink>, Reason>> {
        Box::pin(ready(if spec.labels.contains_key("no_secret") {
            Err(Reason::new(Code::SecretMissing, "PG_URL is not set on this node"))
        } else {
            Ok(Arc::new(self.0.clone()) as Arc<dyn FlowSink>)
        }))
    }

    fn read_fences(&self, flows: Vec<(FlowId, Arc<Spec>)>) -> BoxFuture<'static, FenceStates> {
        let seen: BTreeMap<_, _> = flows.into_iter().map(|(flow, _)| (flow, Ok(None))).collect();
        Box::pin(ready(seen))
    }
}

struct Attempt {
    sink: ModelSink,
    stop: StopSignal,
    gauge: Arc<Gauge>,
    phases: Arc<Mutex<Vec<PipelinePhase>>>,
    task: JoinHandle<Exit>,
}

fn connectors(sink: &ModelSink) -> Connectors {
    connectors_to(Arc::new(OneModel(sink.clone())))
}

fn connectors_to(sinks: Arc<dyn SinkOpener>) -> Connectors {
    Connectors::new(Setup { world: world(), opener: Arc::new(Sources::new(ExecList::default())), sinks })
}

fn start(spec: Arc<Spec>) -> Attempt {
    start_over(spec, 1, ModelSink::new(Log::default()))
}

fn start_over(spec: Arc<Spec>, epoch: u64, sink: ModelSink) -> Attempt {
    let (stop, gauge, phases) =
        (StopSignal::new(), Arc::new(Gauge::default()), Arc::<Mutex<Vec<PipelinePhase>>>::default());
    let seen_phases = phases.clone();
    let on_phase = Arc::new(move |phase| seen_phases.lock().unwrap().push(phase));
    let body = connectors(&sink).run(grant(RideThrough, epoch), spec, stop.clone(), gauge.clone(), on_phase);
    Attempt { sink, stop, gauge, phases, task: tokio::spawn(body) }
}

fn flow(address: &str, codec: &str) -> Arc<Spec> {
    spec(&format!(
        r#"{{"id": "f", "source": {{"tcp": {{"address": "{address}", "hello": "{{position}}\n"}}}},
             "codec": {{"ndjson": {codec}}},
             "sink": {{"sqlite": {{"path": "x", "table": "t", "columns": {{"seq": "/seq"}}}}}}}}"#
    ))
}

/// Accepts a connection and reads the client's first message. Returns the connection, and the resume position requested
/// in that message.
async fn accept_hello(listener: &TcpListener) -> (TcpStream, String) {
    let (mut stream, _) = listener.accept().await.unwrap();
    let hello = line(&mut stream).await;
    (stream, hello.trim_end().to_owned())
}

#[tokio::test]
async fn a_new_pipeline_resumes_at_the_position_that_the_previous_pipeline_committed() {
    let (listener, address) = listen().await;
    let flow = flow(&address, r#"{"position": "/seq"}"#);
    let first = start(flow.clone());
    let (mut stream, hello) = accept_hello(&listener).await;
    assert_eq!(hello, "");
    stream.write_all(b"{\"seq\":1}\n{\"seq\":2}\n{\"seq").await.unwrap();
    eventually("both records are committed", || first.gauge.committed.load(Ordering::Relaxed) == 2).await;
    first.stop.raise(Stop::Flush);
    assert_eq!(first.task.await.unwrap(), Exit::Stopped);
    let phases = [PipelinePhase::Claiming, PipelinePhase::Opening, PipelinePhase::Running, PipelinePhase::Stopping];
    assert_eq!(*first.phases.lock().unwrap(), phases);

    let second = start_over(flow, 2, first.sink.clone());
    let (mut stream, hello) = accept_hello(&listener).await;
    assert_eq!(hello, "2", "the position that the sink holds");
    stream.write_all(b"{\"seq\":3}\n").await.unwrap();
    drop(stream);
    let Exit::Failed(reason) = second.task.await.unwrap() else { panic!("the feed ended") };
    assert_eq!(reason.code, Code::SourceClosed);
    assert_eq!(second.sink.rows(), ["1", "2", "3"]);
}

#[tokio::test]
async fn a_pipeline_keeps_reading_after_it_rejects_malformed_lines() {
    let (listener, address) = listen().await;
    let attempt = start(flow(&address, r#"{"max_line": 1000}"#));
    let (mut stream, _) = accept_hello(&listener).await;
    let mut bytes = vec![b'x'; 10 << 20];
    bytes.extend_from_slice(b"\n{\"seq\":\"\xe2\x82\"}\nnot json\n\n{\"seq\":1}\n");
    stream.write_all(&bytes).await.unwrap();
    eventually("the good record is committed", || attempt.gauge.committed.load(Ordering::Relaxed) == 1).await;
    assert_eq!(attempt.gauge.rejected.load(Ordering::Relaxed), 3);
    assert_eq!(attempt.gauge.bytes.load(Ordering::Relaxed), bytes.len() as u64);
    assert_eq!(attempt.sink.rows(), ["1"]);
    attempt.stop.raise(Stop::Flush);
    assert_eq!(attempt.task.await.unwrap(), Exit::Stopped);
}

#[tokio::test]
async fn a_slow_sink_applies_backpressure_to_a_fast_feed() {
    const RECORDS: u64 = 300_000;
    // The pipeline may buffer two batches of the maximum size, plus one read from the socket. Each record has at most
    // 17 bytes.
    let most = (2 * MAX_WINDOW_FACTOR * BATCH_RECORDS * 17 + 64 * 1024) as u64;
    let (listener, address) = listen().await;
    let sink = ModelSink::new(Log::default());
    sink.hold(true);
    let attempt = start_over(flow(&address, r#"{"position": "/seq"}"#), 1, sink);
    let (mut stream, _) = accept_hello(&listener).await;
    let flood = tokio::spawn(async move {
        let text: String = (1..=RECORDS).map(|seq| format!("{{\"seq\":{seq}}}\n")).collect();
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    });
    while attempt.gauge.committed.load(Ordering::Relaxed) < RECORDS {
        eventually("the next write is pending", || attempt.sink.waiting() == 1).await;
        let committed = attempt.gauge.committed.load(Ordering::Relaxed);
        let done: u64 = (1..=committed).map(|seq| 10 + u64::from(seq.ilog10())).sum();
        let ahead = attempt.gauge.bytes.load(Ordering::Relaxed) - done;
        assert!(ahead < most, "{ahead} bytes were read but not committed");
        assert!(attempt.sink.reply());
        eventually("the write is committed", || attempt.gauge.committed.load(Ordering::Relaxed) > committed).await;
    }
    let rows = attempt.sink.rows();
    assert!(rows.iter().map(|row| row.parse::<u64>().unwrap()).eq(1..=RECORDS));
    attempt.stop.raise(Stop::Flush);
    assert_eq!(attempt.task.await.unwrap(), Exit::Stopped);
    drop(flood.await.unwrap());
}

#[tokio::test]
async fn a_flow_reports_why_it_cannot_start() {
    let (listener, address) = listen().await;
    drop(listener);
    let refused = start(flow(&address, "{}")).task.await.unwrap();
    assert!(matches!(&refused, Exit::Failed(reason) if reason.code == Code::SourceUnreachable), "{refused:?}");
    let no_secret = spec(
        r#"{"id": "f", "labels": {"no_secret": ""}, "source": {"tcp": {"address": "x:1"}},
            "codec": {"lines": {}}, "sink": {"stdout": {}}}"#,
    );
    let unset = start(no_secret.clone()).task.await.unwrap();
    assert!(matches!(&unset, Exit::Failed(reason) if reason.code == Code::SecretMissing), "{unset:?}");
    let closed = connectors(&ModelSink::new(Log::default())).close(grant(RideThrough, 1), no_secret).await;
    assert!(matches!(&closed, Err(ClaimError::Failed(reason)) if reason.code == Code::SecretMissing), "{closed:?}");
}

#[tokio::test]
async fn closing_a_flow_fences_out_its_running_pipeline() {
    let (listener, address) = listen().await;
    let flow = flow(&address, "{}");
    let attempt = start(flow.clone());
    let (mut stream, _) = accept_hello(&listener).await;
    let connectors = connectors(&attempt.sink);
    connectors.close(grant(RideThrough, 2), flow.clone()).await.unwrap();
    stream.write_all(b"{\"seq\":1}\n").await.unwrap();
    assert_eq!(attempt.task.await.unwrap(), Exit::Fenced { by: Token::first(1, 2) });
    assert!(attempt.sink.rows().is_empty());
    let late = connectors.close(grant(RideThrough, 1), flow).await;
    assert_eq!(late, Err(ClaimError::Higher(Token::first(1, 2))));
}

#[tokio::test]
async fn closing_a_flow_sends_only_a_fence_update_to_the_sink() {
    let log = Log::default();
    let connectors = connectors(&ModelSink::new(log.clone()));
    connectors.close(grant(RideThrough, 1), flow("x:1", "{}")).await.unwrap();
    assert_eq!(log.take(), [format!("fence {}", Token::first(1, 1))]);
}

#[tokio::test]
async fn a_finite_websocket_feed_fails_if_it_closes_before_the_login_completes() {
    use futures_util::SinkExt as _;
    use tokio_tungstenite::tungstenite::protocol::{CloseFrame, frame::coding::CloseCode};

    let (listener, address) = listen().await;
    let flow = spec(&format!(
        r#"{{"id": "f", "codec": {{"ndjson": {{}}}}, "sink": {{"stdout": {{}}}}, "source": {{"finite": true,
             "websocket": {{"url": "ws://{address}", "hello": [{{"expect": {{"at": "/in", "is": true}}}}]}}}}}}"#
    ));
    let closes_after = async |login: Option<&str>| {
        let attempt = start(flow.clone());
        let mut socket = tokio_tungstenite::accept_async(listener.accept().await.unwrap().0).await.unwrap();
        if let Some(login) = login {
            socket.send(login.into()).await.unwrap();
        }
        socket.close(Some(CloseFrame { code: CloseCode::Normal, reason: "".into() })).await.unwrap();
        attempt.task.await.unwrap()
    };
    let early = closes_after(None).await;
    assert!(matches!(&early, Exit::Failed(reason) if reason.code == Code::SourceClosed), "{early:?}");
    assert_eq!(closes_after(Some(r#"{"in": true}"#)).await, Exit::Finished);
}
