//! Tests of the readers of a flow with `continuity`: their events, a warm reader's window, and its adoption.

use std::sync::{Arc, Mutex, atomic::Ordering};

use futures_util::future::{BoxFuture, ready};
use serde_json::{Value, json};
use tenure_codec::record::Position;
use tenure_connector::{
    gauge::Gauge,
    sink::{FenceStates, FlowSink, SinkOpener},
    source::{Opener, Source},
    stop::{Stop, StopSignal},
    world::World,
};
use tenure_document::{
    flow::{OnLeaseLoss::RideThrough, Reason, Spec, reason::Code},
    id::FlowId,
    moment::{Moment, Rng},
    token::{Holder, Token},
};
use tenure_flow_rules::{
    continuity::{Coverage, ReaderEvent, ReaderId},
    grant::{ClaimContext, Grant, Validity},
    supervisor::Exit,
};
use tenure_pipeline::{
    backlog::{BacklogSettings, Backlogs, MAX_BACKLOG_MEMORY_BYTES},
    connectors::{Connectors, Setup},
    pipeline::{LiveFeeds, WarmTotals, WarmUp},
};
use tenure_sources::{exec::ExecList, opener::Sources};
use tokio::{io::AsyncWriteExt, task::JoinHandle, time::Instant};

use super::{
    live_stage::{PausedClock, advance},
    model::{Log, ModelSink},
    stage::{FeedAction, Script, ScriptedOpener},
    upstream::{line, listen},
};
use crate::support::{eventually, grant, spec};

/// An upstream with a script for each connection.
#[derive(Default)]
pub(crate) struct ScriptedUpstream {
    connections: Mutex<Vec<Script>>,
    /// `Code::Paced` stands for a node without a free descriptor.
    refusal: Mutex<Option<Code>>,
}

impl ScriptedUpstream {
    pub(crate) fn connection(&self, index: usize) -> Script {
        self.connections.lock().unwrap()[index].clone()
    }

    pub(crate) fn connections(&self) -> usize {
        self.connections.lock().unwrap().len()
    }

    fn refuse(&self, code: Option<Code>) {
        *self.refusal.lock().unwrap() = code;
    }

    pub(crate) async fn send(&self, index: usize, text: &str) {
        self.connection(index).sends(text);
        advance(0).await;
    }

    fn check_refusal(&self, code: Code) -> Result<(), Reason> {
        if *self.refusal.lock().unwrap() == Some(code) { Err(Reason::new(code, "refused")) } else { Ok(()) }
    }
}

impl Opener for ScriptedUpstream {
    fn room(&self) -> Result<(), Reason> {
        self.check_refusal(Code::Paced)
    }

    fn open(
        &self,
        spec: &Arc<Spec>,
        position: Option<&Position>,
    ) -> BoxFuture<'static, Result<Box<dyn Source>, Reason>> {
        if let Err(reason) = self.check_refusal(Code::SourceUnreachable) {
            return Box::pin(ready(Err(reason)));
        }
        let (log, script, never, other) = Default::default();
        let opener = ScriptedOpener { log, script, never, other };
        self.connections.lock().unwrap().push(opener.script.clone());
        opener.open(spec, position)
    }
}

struct SharedSink(ModelSink);

impl SinkOpener for SharedSink {
    fn open(&self, _: Arc<Spec>) -> BoxFuture<'static, Result<Arc<dyn FlowSink>, Reason>> {
        Box::pin(ready(Ok(Arc::new(self.0.clone()) as Arc<dyn FlowSink>)))
    }

    fn read_fences(&self, _: Vec<(FlowId, Arc<Spec>)>) -> BoxFuture<'static, FenceStates> {
        Box::pin(ready(FenceStates::new()))
    }
}

/// The part of a node that runs the flow `f`.
struct ReaderNode {
    spec: Arc<Spec>,
    connectors: Connectors,
    feeds: LiveFeeds,
    sink: ModelSink,
    gauge: Arc<Gauge>,
    /// Each event except `Compared`, after the ID of its reader.
    events: Log,
}

impl ReaderNode {
    fn new(document: &Value, opener: Arc<dyn Opener>, memory_limit: u64) -> ReaderNode {
        let settings = BacklogSettings { memory_limit, ..BacklogSettings::default() };
        let world: Arc<dyn World> = Arc::new(PausedClock(Instant::now()));
        let (backlogs, spooler) = Backlogs::new(settings, world.clone(), &Rng::from_seed(1));
        drop(tokio::spawn(spooler));
        let (feeds, sink, events) = (LiveFeeds::new(backlogs), ModelSink::default(), Log::default());
        let log = events.clone();
        feeds.report_to(Arc::new(move |_: &FlowId, ReaderId(id): ReaderId, event: ReaderEvent| match event {
            ReaderEvent::Compared(_) => (),
            ReaderEvent::Ended(_) => log.push(format!("{id} Ended")),
            event => log.push(format!("{id} {event:?}")),
        }));
        let setup = Setup { world, opener, sinks: Arc::new(SharedSink(sink.clone())) };
        let connectors = Connectors::new(setup).with_live_feeds(feeds.clone());
        ReaderNode { spec: spec(&document.to_string()), connectors, feeds, sink, gauge: Arc::default(), events }
    }

    async fn warm_up(&self, id: u64, may_discard: bool) {
        let (reader, spec, validity) = (ReaderId(id), self.spec.clone(), Validity::until(Moment(u64::MAX)));
        self.connectors.warm_up(WarmUp { reader, spec, may_discard, validity, holder: Holder(1) });
        advance(0).await;
    }

    async fn run(&self, attempt: u32, reader: u64) -> (StopSignal, JoinHandle<Exit>) {
        let context = ClaimContext { reader: Some(ReaderId(reader)), ..ClaimContext::default() };
        let (grant, stop) = (Grant { context: Some(Arc::new(context)), ..held(attempt) }, StopSignal::new());
        let pipeline = self.connectors.run(grant, self.spec.clone(), stop.clone(), self.gauge.clone(), Arc::new(drop));
        let task = tokio::spawn(pipeline);
        advance(0).await;
        (stop, task)
    }

    /// Returns the events since the previous call, once the clock has advanced.
    async fn events_after(&self, ms: u64) -> String {
        advance(ms).await;
        self.events.take().join(", ")
    }
}

fn held(attempt: u32) -> Grant {
    let token = Token { attempt, ..Token::first(1, 1) };
    Grant { token, validity: Validity::until(Moment(u64::MAX)), ..grant(RideThrough, 1) }
}

fn document(mode: &str) -> Value {
    json!({
        "id": "f",
        "source": { "tcp": { "address": "feed:1" } },
        "codec": { "ndjson": { "position": { "at": "/seq", "order": "increasing" }, "where": { "/type": "trade" } } },
        "sink": { "sqlite": { "path": "x", "table": "t", "columns": { "seq": "/seq" } } },
        "continuity": { "mode": mode, "renew_on": { "at": "/type", "is": "bye" } },
    })
}

fn scripted(document: &Value) -> (ReaderNode, Arc<ScriptedUpstream>) {
    let upstream = Arc::new(ScriptedUpstream::default());
    (ReaderNode::new(document, upstream.clone(), MAX_BACKLOG_MEMORY_BYTES), upstream)
}

fn trade(seq: u64) -> String {
    format!("{{\"type\":\"trade\",\"seq\":{seq}}}\n")
}

#[tokio::test(start_paused = true)]
async fn a_standby_connection_reports_each_state_change_once() {
    let (node, upstream) = scripted(&document("overlap"));
    node.warm_up(1, false).await;
    assert_eq!(node.events_after(3400).await, "1 Opened");
    assert_eq!(node.events_after(200).await, "1 Established");
    upstream.send(0, "{\"type\":\"bye\"}\n{\"type\":\"bye\"}\n").await;
    upstream.connection(0).then(FeedAction::Breaks);
    assert_eq!(node.events_after(510).await, "1 RenewalAnnounced, 1 Ended, 1 Opened");
    upstream.send(1, &trade(1)).await;
    assert_eq!(node.events_after(1400).await, "");
    assert_eq!(node.events_after(200).await, "1 Established");
    upstream.connection(1).then(FeedAction::Panics);
    assert_eq!(node.events_after(1010).await, "1 Ended, 1 Opened");
}

#[tokio::test(start_paused = true)]
async fn a_standby_connection_waits_for_a_free_file_descriptor_without_reporting_a_failure() {
    let (node, upstream) = scripted(&document("overlap"));
    upstream.refuse(Some(Code::Paced));
    node.warm_up(1, false).await;
    assert_eq!(node.events_after(10_000).await, "");
    assert_eq!(node.feeds.warm_totals(), WarmTotals { readers: 1, ..WarmTotals::default() });
    upstream.refuse(None);
    assert_eq!(node.events_after(40_000).await, "1 Opened, 1 Established");
}

#[tokio::test(start_paused = true)]
async fn a_standby_connection_reports_when_it_starts_to_receive_live_records() {
    for (mode, may_discard) in [("standby", false), ("standby", true), ("overlap", false)] {
        let (node, upstream) = scripted(&document(mode));
        node.warm_up(1, may_discard).await;
        upstream.send(0, &trade(1)).await;
        assert_eq!(node.events_after(5000).await, "1 Opened, 1 Established");
        upstream.send(0, "{\"type\":\"heartbeat\"}\nnot JSON\n").await;
        assert_eq!(node.events_after(5000).await, "");
        upstream.send(0, &trade(2)).await;
        assert_eq!(node.events_after(1400).await, "");
        assert_eq!(node.events_after(1100).await, "1 HasRecords");
        upstream.send(0, &trade(3)).await;
        assert_eq!(node.events_after(5000).await, "");
    }
}

#[tokio::test(start_paused = true)]
async fn a_standby_does_not_report_receiving_records_until_a_record_has_a_position_or_key() {
    for has_key in [false, true] {
        let mut document = document("standby");
        document["sink"]["sqlite"]["columns"]["kind"] = json!("/type");
        if has_key {
            document["codec"] = json!({ "ndjson": {} });
            document["sink"]["sqlite"]["on_conflict"] = json!("skip");
            document["sink"]["sqlite"]["columns"]["seq"] = json!({ "at": "/seq", "type": "bigint primary key" });
        }
        let (node, upstream) = scripted(&document);
        node.warm_up(1, false).await;
        assert_eq!(node.events_after(5000).await, "1 Opened, 1 Established");
        upstream.send(0, "{\"type\":\"trade\"}\n").await;
        assert_eq!(node.events_after(5000).await, "");
        upstream.send(0, &trade(1)).await;
        assert_eq!(node.events_after(2600).await, "1 HasRecords");
    }
}

#[tokio::test]
async fn a_plain_text_control_message_can_request_a_new_connection() {
    let (listener, address) = listen().await;
    let (mut document, condition) = (document("overlap"), json!({ "at": "", "is": "RECONNECT" }));
    document["source"]["tcp"] = json!({ "address": address, "answers": [{ "to": condition, "send": "OK" }] });
    document["continuity"]["renew_on"] = condition;
    let node = ReaderNode::new(&document, Arc::new(Sources::new(ExecList::default())), MAX_BACKLOG_MEMORY_BYTES);
    node.warm_up(1, false).await;
    let (mut socket, _) = listener.accept().await.unwrap();
    socket.write_all(b"RECONNECT\n").await.unwrap();
    assert_eq!(line(&mut socket).await, "OK\n");
    let mut events = Vec::<String>::new();
    eventually("the renewal is announced", || {
        events.extend(node.events.take());
        events.iter().any(|event| event == "1 RenewalAnnounced")
    })
    .await;
    node.feeds.close_warm_reader(&node.spec.id);
    assert_eq!(line(&mut socket).await, "");
}

#[tokio::test(start_paused = true)]
async fn a_standby_stores_its_buffered_csv_records_when_it_takes_over() {
    let mut document = document("standby");
    document["codec"] = json!({ "csv": { "header": true, "position": { "at": "/seq", "order": "increasing" } } });
    document["continuity"] = json!({ "mode": "standby" });
    for (may_discard, expected) in [(true, "4 5 6"), (false, "1 2 3 4 5 6")] {
        let (node, upstream) = scripted(&document);
        node.warm_up(1, false).await;
        node.warm_up(1, may_discard).await;
        for text in ["name,seq\na,1\n", "b,2\n", "c,3\n"] {
            upstream.send(0, text).await;
            advance(100_000).await;
        }
        upstream.send(0, "d,4\ne,").await;
        assert_eq!(node.feeds.backlogs().waiting(&node.spec.id), None);
        node.feeds.adopt(&held(0), Coverage::Unknown);
        upstream.send(0, "5\n").await;
        node.run(0, 1).await;
        upstream.send(0, "f,6\n").await;
        advance(2000).await;
        assert_eq!((node.sink.rows().join(" ").as_str(), node.sink.rejected().len()), (expected, 0));
        assert_eq!((upstream.connections(), node.feeds.warm_totals()), (1, WarmTotals::default()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_warm_reader_keeps_the_records_of_its_predecessor_unless_that_was_closed() {
    for (is_closed, expected) in [(false, "1 2"), (true, "2")] {
        let (node, upstream) = scripted(&document("overlap"));
        node.warm_up(1, false).await;
        upstream.send(0, &trade(1)).await;
        if is_closed {
            node.feeds.close_warm_reader(&node.spec.id);
        }
        node.warm_up(2, false).await;
        upstream.send(1, &trade(2)).await;
        assert_eq!(node.feeds.warm_totals().discarded_records, u64::from(is_closed));
        assert!(upstream.connection(0).was_closed());
        node.feeds.adopt(&held(0), Coverage::Overlapped);
        node.run(0, 1).await;
        advance(5000).await;
        assert_eq!(node.sink.rows().join(" "), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn records_buffered_before_a_takeover_do_not_count_against_the_backlog_limit() {
    let upstream = Arc::new(ScriptedUpstream::default());
    let node = ReaderNode::new(&document("overlap"), upstream.clone(), 1000);
    node.warm_up(1, false).await;
    upstream.send(0, &String::from_iter((1..=100).map(trade))).await;
    node.feeds.adopt(&held(0), Coverage::Unknown);
    advance(6000).await;
    assert_eq!(node.feeds.backlogs().status().free_bytes, 1000);
    upstream.send(0, &trade(101)).await;
    upstream.send(0, &trade(102)).await;
    node.run(0, 1).await;
    advance(2000).await;
    assert_eq!(node.sink.rows(), Vec::from_iter((1..=102).map(|seq: u64| seq.to_string())));
    assert_eq!(node.gauge.bytes.load(Ordering::Relaxed), (1..=102).map(|seq| trade(seq).len() as u64).sum::<u64>());
}

#[tokio::test(start_paused = true)]
async fn a_disconnected_standby_reconnects_at_once_when_it_takes_over() {
    let (node, upstream) = scripted(&document("standby"));
    upstream.refuse(Some(Code::SourceUnreachable));
    node.warm_up(1, true).await;
    assert!(node.events_after(100_000).await.starts_with("1 Ended, 1 Ended, 1 Ended"));
    upstream.refuse(None);
    node.feeds.adopt(&held(0), Coverage::Unknown);
    assert_eq!(node.events_after(0).await, "1 Opened");
    node.run(0, 1).await;
    upstream.send(0, &trade(1)).await;
    advance(2000).await;
    assert_eq!((node.sink.rows().join(" ").as_str(), upstream.connections()), ("1", 1));
}

#[tokio::test(start_paused = true)]
async fn a_standby_counts_the_possibly_unstored_records_that_it_discards() {
    let (node, upstream) = scripted(&document("standby"));
    for (index, may_discard) in [false, true].into_iter().enumerate() {
        node.feeds.close_warm_reader(&node.spec.id);
        node.warm_up(index as u64, may_discard).await;
        upstream.send(index, &[trade(1), trade(2)].concat()).await;
    }
    let totals = node.feeds.warm_totals();
    assert_eq!((totals.readers, totals.connected, totals.discarded_records), (1, 1, 2));
    node.feeds.close_warm_reader(&node.spec.id);
    advance(0).await;
    assert_eq!(node.feeds.warm_totals(), WarmTotals { discarded_records: 2, ..WarmTotals::default() });
    assert_eq!([0, 1].map(|index| upstream.connection(index).was_closed()), [true, true]);
}

#[tokio::test(start_paused = true)]
async fn a_connection_does_not_report_its_state_again_when_the_pipeline_restarts() {
    let (node, upstream) = scripted(&document("overlap"));
    for (attempt, id, expected) in [(0, 1, "1 Opened, 1 Established"), (1, 1, ""), (2, 2, "2 Opened, 2 Established")] {
        let (stop, task) = node.run(attempt, id).await;
        assert_eq!(node.events_after(4000).await, expected);
        stop.raise(Stop::Flush);
        assert_eq!(task.await.unwrap(), Exit::Stopped);
    }
    assert_eq!(upstream.connections(), 1);
}

#[tokio::test(start_paused = true)]
async fn complete_lines_that_have_already_arrived_are_stored_when_a_connection_is_closed() {
    let (node, upstream) = scripted(&document("overlap"));
    let (stop, task) = node.run(0, 1).await;
    (1..=3).for_each(|seq| upstream.connection(0).sends(&trade(seq)));
    upstream.connection(0).sends("{\"type\":");
    node.feeds.close_reader(&node.spec.id, true);
    stop.raise(Stop::Flush);
    assert_eq!(task.await.unwrap(), Exit::Stopped);
    assert_eq!((node.sink.rows().join(" ").as_str(), node.sink.rejected().len()), ("1 2 3", 0));
}

#[tokio::test(start_paused = true)]
async fn a_holder_reports_an_upstream_disconnect_at_once_even_if_its_sink_hangs() {
    let (node, upstream) = scripted(&document("standby"));
    node.run(0, 1).await;
    node.sink.hold(true);
    upstream.send(0, &trade(1)).await;
    assert_eq!(node.events_after(2000).await, "1 Opened, 1 Established");
    upstream.connection(0).then(FeedAction::Breaks);
    assert_eq!(node.events_after(0).await, "1 Ended");
    assert_eq!(node.events_after(950).await, "");
    assert_eq!(node.events_after(100).await, "1 Opened");
}
