//! The contract between a pipeline and a source of messages: what is acknowledged, and when.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard},
    task::{Context, Poll, Waker},
};

use futures_util::{FutureExt as _, future::BoxFuture};
use serde_json::{Value, json};
use tenure_codec::record::Position;
use tenure_connector::{
    source::{MessageSource, Opener as _, SourceMessage},
    stop::Stop,
};
use tenure_document::{
    flow::{
        OnLeaseLoss::{self, RideThrough, Stop as Strict},
        Reason, Spec,
        reason::Code,
    },
    token::Token,
};
use tenure_flow_rules::supervisor::Exit;
use tenure_pipeline::pipeline::BATCH_RECORDS;
use tenure_sources::{
    exec::ExecList,
    ingest::{IngestRequest, Ingested, Inlets},
    opener::Sources,
};

use super::{model::ModelSink, stage::Stage};
use crate::support::{grant, spec};

/// A broker that a test fills with messages. Clones share the same state.
#[derive(Clone, Default)]
struct Broker(Arc<Mutex<BrokerState>>);

#[derive(Default)]
struct BrokerState {
    queue: VecDeque<Result<String, Reason>>,
    reader: Option<Waker>,
    keeps_position: bool,
    delivered: u64,
    /// The number of messages that the pipeline has acknowledged.
    acknowledged: u64,
    /// The number of acknowledgements that the source has had an opportunity to send.
    sent: u64,
    /// The value of `acknowledged` when the source was closed gracefully.
    closed_after: Option<u64>,
    has_lost_connection: bool,
}

struct Subscription {
    broker: Broker,
    current: String,
}

impl Broker {
    fn state(&self) -> MutexGuard<'_, BrokerState> {
        self.0.lock().unwrap()
    }

    fn queue(&self, item: Result<String, Reason>) {
        let mut state = self.state();
        state.queue.push_back(item);
        state.reader.take().into_iter().for_each(Waker::wake);
    }
}

impl MessageSource for Subscription {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<SourceMessage<'_>, Reason>> {
        let mut state = self.broker.state();
        (state.sent, state.reader) = (state.acknowledged, Some(cx.waker().clone()));
        let Some(message) = state.queue.pop_front() else { return Poll::Pending };
        self.current = message?;
        state.delivered += 1;
        Poll::Ready(Ok(SourceMessage::new(self.current.as_bytes(), None)))
    }

    fn position(&self) -> Option<Position> {
        let state = self.broker.state();
        let text = if state.delivered == 0 { String::new() } else { format!("m{}", state.delivered) };
        state.keeps_position.then(|| Position(text.into()))
    }

    fn acknowledge(&mut self, count: u64) {
        let mut state = self.broker.state();
        state.acknowledged += count;
        assert!(state.closed_after.is_none() && state.acknowledged <= state.delivered);
    }

    fn keep_alive(&mut self, cx: &mut Context<'_>) -> Result<(), Reason> {
        let mut state = self.broker.state();
        (state.sent, state.reader) = (state.acknowledged, Some(cx.waker().clone()));
        if state.has_lost_connection { Err(Reason::new(Code::SourceClosed, "no response to a ping")) } else { Ok(()) }
    }

    fn poll_disconnect(&mut self, _: &mut Context<'_>) -> Poll<()> {
        let mut state = self.broker.state();
        state.closed_after = Some(state.acknowledged);
        Poll::Ready(())
    }
}

fn flow(ndjson: Value, columns: Value) -> Arc<Spec> {
    let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": columns } });
    let source = json!({ "ingest": { "token": { "value": "made-up" } } });
    spec(&json!({ "id": "f", "source": source, "codec": { "ndjson": ndjson }, "sink": sink }).to_string())
}

fn plain() -> Arc<Spec> {
    flow(json!({ "where": { "/keep": true } }), json!({ "seq": "/seq" }))
}

fn records(numbers: impl IntoIterator<Item = usize>) -> String {
    numbers.into_iter().map(|seq| format!("{{\"seq\":{seq},\"keep\":true}}\n")).collect()
}

const FILTERED: &str = r#"{"keep":false}"#;

/// A pipeline that reads from a [`Broker`], and whose writes stay in flight until the test commits them.
struct Rig {
    stage: Stage,
    broker: Broker,
}

impl Rig {
    fn new(spec: Arc<Spec>, on_lease_loss: OnLeaseLoss) -> Rig {
        Rig::on(Stage::new(spec, grant(on_lease_loss, 1)), false)
    }

    fn with_position(sink: &ModelSink, epoch: u64) -> Rig {
        Rig::on(Stage::with_sink(plain(), grant(RideThrough, epoch), Default::default(), sink.clone()), true)
    }

    fn on(stage: Stage, keeps_position: bool) -> Rig {
        let broker = Broker::default();
        broker.state().keeps_position = keeps_position;
        let source = Subscription { broker: broker.clone(), current: String::new() };
        *stage.opens.other.lock().unwrap() = Some(Box::new(source));
        stage.sink.hold(true);
        Rig { stage, broker }
    }

    /// Returns a pipeline with one message in flight, a second in the next batch, and a third that was filtered.
    fn with_three_pending(on_lease_loss: OnLeaseLoss) -> Rig {
        let mut rig = Rig::new(plain(), on_lease_loss);
        for message in [&records([1]), &records([2]), FILTERED] {
            rig.publish(message);
        }
        assert_eq!(rig.broker.state().delivered, 3);
        assert_eq!(rig.acknowledged(), 0);
        rig
    }

    fn publish(&mut self, message: &str) {
        self.broker.queue(Ok(message.to_owned()));
        assert_eq!(self.stage.run(), None);
    }

    fn commit(&mut self) -> Option<Exit> {
        // A 200 ms write does not change the batch size limit.
        self.stage.clock.step(200);
        assert!(self.stage.sink.reply());
        self.stage.run()
    }

    fn stop(&mut self, stop: Stop) -> Option<Exit> {
        self.stage.stop.raise(stop);
        self.stage.run()
    }

    fn acknowledged(&self) -> u64 {
        self.broker.state().acknowledged
    }

    fn closed_after(&self) -> Option<u64> {
        self.broker.state().closed_after
    }
}

#[test]
fn a_commit_acknowledges_only_the_messages_in_its_batch() {
    let mut rig = Rig::with_three_pending(RideThrough);
    assert_eq!((rig.commit(), rig.acknowledged()), (None, 1));
    rig.publish(&records([3]));
    assert_eq!((rig.commit(), rig.acknowledged()), (None, 3));
    assert_eq!((rig.commit(), rig.acknowledged()), (None, 4));
    assert_eq!(rig.broker.state().sent, 4, "the source is polled after an acknowledgement");
}

#[test]
fn messages_that_produce_no_row_are_acknowledged_in_order() {
    let ndjson = json!({ "where": { "/keep": true }, "position": { "at": "/seq", "order": "increasing" } });
    let mut rig = Rig::new(flow(ndjson, json!({ "seq": "/seq" })), RideThrough);
    rig.publish(FILTERED);
    rig.publish("");
    assert_eq!((rig.acknowledged(), rig.stage.sink.waiting()), (2, 0), "these need no commit");
    rig.publish(&records([1]));
    rig.publish(&records([1]));
    assert_eq!(rig.acknowledged(), 2, "a repeat waits for the commit of the original");
    rig.publish("not JSON");
    assert_eq!((rig.commit(), rig.acknowledged()), (None, 4));
    assert_eq!((rig.commit(), rig.acknowledged()), (None, 5));
    assert_eq!((rig.stage.sink.rows().len(), rig.stage.sink.rejected().len()), (1, 1));
}

#[test]
fn a_graceful_stop_acknowledges_everything_before_it_closes_the_source() {
    let mut rig = Rig::with_three_pending(RideThrough);
    rig.broker.queue(Ok(records([3])));
    assert_eq!(rig.stop(Stop::Flush), None);
    assert_eq!((rig.commit(), rig.closed_after()), (None, None));
    assert_eq!(rig.broker.state().sent, 1, "the source is kept alive");
    assert_eq!((rig.commit(), rig.closed_after()), (Some(Exit::Stopped), Some(3)));
    assert_eq!(rig.stage.sink.rows(), ["1", "2"]);
}

#[test]
fn messages_that_are_discarded_during_a_stop_are_not_acknowledged() {
    let mut rig = Rig::with_three_pending(RideThrough);
    rig.stage.sink.allow_discard();
    assert_eq!(rig.stop(Stop::Flush), None);
    assert_eq!((rig.commit(), rig.closed_after()), (Some(Exit::Stopped), Some(1)));
    assert_eq!((rig.acknowledged(), rig.stage.sink.rows().len()), (1, 1));
}

#[test]
fn a_partly_discarded_message_is_not_acknowledged() {
    let mut rig = Rig::new(plain(), RideThrough);
    rig.stage.sink.allow_discard();
    rig.publish(&records(0..BATCH_RECORDS + 1));
    assert_eq!(rig.stop(Stop::Flush), None);
    assert_eq!((rig.commit(), rig.acknowledged()), (Some(Exit::Stopped), 0));
}

#[test]
fn no_message_is_acknowledged_if_the_flow_stops_without_waiting_for_its_write() {
    let mut rig = Rig::with_three_pending(Strict);
    assert_eq!((rig.stop(Stop::Drop), rig.acknowledged(), rig.closed_after()), (Some(Exit::Stopped), 0, None));
}

#[test]
fn no_more_messages_are_acknowledged_after_the_fence_rejects_a_write() {
    let mut rig = Rig::with_three_pending(RideThrough);
    assert_eq!(rig.commit(), None);
    rig.publish(FILTERED);
    let by = Token::first(1, 9);
    rig.stage.sink.claimed_by_another(&rig.stage.grant.flow, by);
    assert_eq!((rig.commit(), rig.acknowledged()), (Some(Exit::Fenced { by }), 1));
}

#[test]
fn messages_are_not_acknowledged_if_their_write_reports_an_error() {
    for was_stored in [false, true] {
        let mut rig = Rig::with_three_pending(RideThrough);
        rig.stage.sink.fail(was_stored);
        assert!(matches!(rig.stage.run(), Some(Exit::Failed(_))));
        assert_eq!(rig.acknowledged(), 0);
    }
}

#[test]
fn received_messages_are_acknowledged_even_if_the_source_then_fails() {
    let mut rig = Rig::with_three_pending(RideThrough);
    rig.broker.queue(Err(Reason::new(Code::SourceClosed, "the broker is shutting down")));
    assert_eq!((rig.stage.run(), rig.commit()), (None, None));
    assert!(matches!(rig.commit(), Some(Exit::Failed(_))));
    assert_eq!(rig.closed_after(), Some(3));
}

#[test]
fn a_message_that_spans_several_batches_is_acknowledged_with_its_last_batch() {
    for (count, batches) in [(BATCH_RECORDS, 1), (2 * BATCH_RECORDS, 2), (2 * BATCH_RECORDS + 1, 3)] {
        let mut rig = Rig::new(plain(), RideThrough);
        rig.publish(&records(0..count));
        for _ in 0..batches {
            assert_eq!((rig.acknowledged(), rig.commit()), (0, None), "{count} records");
        }
        assert_eq!((rig.acknowledged(), rig.stage.sink.rows().len()), (1, count));
    }
}

#[test]
fn a_broker_connection_stays_alive_while_backpressure_pauses_reading() {
    let mut rig = Rig::new(plain(), RideThrough);
    for message in [records([0]), records(0..3 * BATCH_RECORDS), records([0])] {
        rig.publish(&message);
    }
    assert_eq!(rig.commit(), None);
    let counts = |state: &BrokerState| (state.delivered, state.sent);
    assert_eq!(counts(&rig.broker.state()), (2, 1));
    rig.broker.state().has_lost_connection = true;
    assert_eq!((rig.commit(), rig.commit()), (None, None));
    assert!(matches!(rig.commit(), Some(Exit::Failed(reason)) if reason.detail.contains("ping")));
    assert_eq!(rig.closed_after(), Some(2));
}

#[test]
fn a_large_message_is_stored_exactly_once_despite_a_crash() {
    let (wide, count) = (records(0..3 * BATCH_RECORDS), 3 * BATCH_RECORDS);
    for commits_before_the_crash in [0, 1] {
        let sink = ModelSink::default();
        let mut first = Rig::with_position(&sink, 1);
        first.publish(&wide);
        (0..commits_before_the_crash).for_each(|_| assert!(sink.reply()));
        let flow = first.stage.grant.flow.clone();
        assert_eq!(first.acknowledged(), 0);
        drop(first);
        sink.drop_waiting();

        let mut second = Rig::with_position(&sink, 2);
        if sink.position(&flow).is_none() {
            second.publish(&wide);
            assert_eq!((second.commit(), second.acknowledged()), (None, 1));
        }
        assert_eq!((sink.rows().len(), sink.position(&flow)), (count, Some(Position("m1".into()))));
    }
}

#[test]
fn a_filtered_message_is_acknowledged_only_after_its_position_is_stored() {
    let sink = ModelSink::default();
    let mut rig = Rig::with_position(&sink, 1);
    rig.publish(FILTERED);
    rig.publish(&records([1]));
    assert_eq!(rig.acknowledged(), 0);
    for expected in [1, 2] {
        assert_eq!((rig.commit(), rig.acknowledged()), (None, expected));
        assert_eq!(sink.position(&rig.stage.grant.flow), Some(Position(format!("m{expected}").into())));
    }
}

#[test]
fn a_record_keeps_its_arrival_time_while_it_waits_for_the_sink() {
    let columns = json!({ "at": { "meta": "received_at", "type": "timestamptz" } });
    let mut stage = Stage::new(flow(json!({}), columns), grant(RideThrough, 1));
    stage.sink.hold(true);
    stage.script.expects_replies();
    for count in [2 * BATCH_RECORDS + 1, 1] {
        stage.clock.step(100);
        stage.script.sends(&records(0..count));
        assert_eq!((stage.run(), stage.script.unread()), (None, 0));
    }
    while stage.sink.waiting() > 0 {
        stage.clock.step(200);
        assert!(stage.sink.reply());
        assert_eq!(stage.run(), None);
    }
    let mut times = stage.sink.rows();
    let last = times.pop().unwrap();
    assert!(times.iter().all(|time| time.contains("00:00:00.1")) && last.contains("00:00:00.2"), "{last}");
}

/// A pipeline with the real `ingest` source, whose writes stay in flight until the test commits them.
struct Webhook {
    stage: Stage,
    inlets: Inlets,
}

impl Webhook {
    async fn start() -> Webhook {
        let (inlets, stage) = (Inlets::default(), Stage::new(plain(), grant(RideThrough, 1)));
        let source = Sources::new(ExecList::default()).fed_by(inlets.clone()).open(&plain(), None).await.unwrap();
        *stage.opens.other.lock().unwrap() = Some(source);
        stage.sink.hold(true);
        Webhook { stage, inlets }
    }

    /// Returns the outcome of a request if it is known at once, or else the request.
    async fn post(&mut self, body: String) -> Result<Ingested, BoxFuture<'static, Ingested>> {
        // Renew the task's budget, without which Tokio's channels pretend to be empty.
        tokio::task::yield_now().await;
        let (inlets, flow) = (self.inlets.clone(), self.stage.grant.flow.clone());
        let request = IngestRequest { token: "made-up".to_owned(), body: body.into(), ..IngestRequest::default() };
        let mut post = async move { inlets.post(&flow, request).await }.boxed();
        let outcome = (&mut post).now_or_never();
        assert_eq!(self.stage.run(), None);
        outcome.ok_or(post)
    }
}

#[tokio::test]
async fn a_webhook_request_is_not_confirmed_if_the_fence_rejects_its_write() {
    let mut webhook = Webhook::start().await;
    let mut posts = Vec::new();
    for seq in 0..40 {
        posts.push(webhook.post(records([seq])).await.expect_err("the request waits for its commit"));
    }
    let Webhook { stage, .. } = &mut webhook;
    assert!(stage.sink.reply());
    assert_eq!((stage.run(), posts.remove(0).await), (None, Ingested::Stored));
    stage.sink.claimed_by_another(&stage.grant.flow, Token::first(1, 9));
    assert!(stage.sink.reply());
    assert!(matches!(stage.run(), Some(Exit::Fenced { .. })));
    for post in posts {
        assert_eq!(post.await, Ingested::Unknown);
    }
    assert_eq!(stage.sink.rows(), ["0"]);
}

#[tokio::test]
async fn webhook_requests_are_rejected_as_busy_when_too_many_wait_for_the_sink() {
    let mut webhook = Webhook::start().await;
    let mut posts = vec![webhook.post(records([1])).await.expect_err("the request waits for its commit")];
    loop {
        match webhook.post(FILTERED.to_owned()).await {
            Ok(outcome) => break assert_eq!(outcome, Ingested::Busy),
            Err(post) => posts.push(post),
        }
        assert!(posts.len() < 1000, "requests without rows are not limited");
    }
    assert!(webhook.stage.sink.reply());
    assert_eq!(webhook.stage.run(), None);
    for post in posts {
        assert_eq!(post.await, Ingested::Stored);
    }
}
