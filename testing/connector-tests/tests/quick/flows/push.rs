//! Tests the `http` sink against a receiver that never responds, with a manually advanced clock.

use std::{
    future::{pending, ready},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use tenure_codec::{
    decoder::Decoder,
    record::{Batch, Position},
};
use tenure_connector::{
    push::{Checkpoints, NotAccepted, PushSink, Receiver},
    sink::{FlowSink, Written},
};
use tenure_document::{
    flow::{OnLeaseLoss, Reason},
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::{
    checkpoint::Checkpoint,
    grant::{Grant, Validity},
};

use super::stage::Clock;
use crate::support::{grant, spec};

struct Silent;

impl Receiver for Silent {
    fn post<'a>(&'a self, _: &'a str, _: Bytes, _: &'a Validity) -> BoxFuture<'a, Result<(), NotAccepted>> {
        pending().boxed()
    }
}

impl Checkpoints for Silent {
    fn latest(&self, _: FlowId) -> BoxFuture<'static, Result<Option<Checkpoint>, Reason>> {
        pending().boxed()
    }

    fn committed(&self, _: &Grant, _: Checkpoint) {
        panic!("nothing was accepted");
    }

    fn flush(&self, _: FlowId) -> BoxFuture<'static, bool> {
        pending().boxed()
    }
}

#[test]
fn a_large_batch_times_out_if_the_http_sink_does_not_respond_within_30_seconds() {
    // A feed that cannot resume reads the batch again from its backlog.
    let cases = [("{position}", 5000, true), ("{position}", 50, false), ("now", 5000, true), ("now", 50, false)];
    for (hello, bytes, is_given_up) in cases {
        let flow = spec(&format!(
            r#"{{"id": "f", "source": {{"tcp": {{"address": "feed:1", "hello": "{hello}"}}}},
                 "codec": {{"ndjson": {{"position": "/seq"}}}}, "sink": {{"http": {{"url": "http://receiver"}}}}}}"#
        ));
        let (clock, grant, mut batch) = (Arc::new(Clock::default()), grant(OnLeaseLoss::Stop, 1), Batch::default());
        grant.validity.set(Moment(3_600_000));
        let record = format!("{{\"seq\":1,\"pad\":\"{}\"}}\n", "x".repeat(bytes));
        Decoder::new(&flow, None).next(&mut record.as_bytes(), &mut batch);
        let sink = PushSink::new(&flow, Box::new(Silent), Arc::new(Silent), clock.clone());
        let mut write = sink.write(grant.permit(Moment(0)).unwrap(), 1, batch);
        assert!((&mut write).now_or_never().is_none());
        clock.step(30_000);
        let has_failed = write.now_or_never().map(|written| matches!(written, Written::Failed(_)));
        assert_eq!(has_failed, is_given_up.then_some(true), "{hello}, {bytes} bytes");
    }
}

/// Counts the flushes of checkpoints. Every other one times out.
#[derive(Default)]
struct SlowStore(AtomicUsize);

impl Checkpoints for SlowStore {
    fn latest(&self, _: FlowId) -> BoxFuture<'static, Result<Option<Checkpoint>, Reason>> {
        ready(Ok(None)).boxed()
    }

    fn committed(&self, _: &Grant, checkpoint: Checkpoint) {
        assert!(checkpoint.seq > 1 || self.0.load(Ordering::Relaxed) == 0, "the start was queued after its flush");
    }

    fn flush(&self, _: FlowId) -> BoxFuture<'static, bool> {
        ready(self.0.fetch_add(1, Ordering::Relaxed) % 2 == 1).boxed()
    }
}

#[test]
fn a_nats_flow_waits_for_a_checkpoint_write_only_when_it_starts() {
    let flow = spec(
        r#"{"id": "f", "source": {"nats": {"url": "nats://broker", "stream": "S", "start": "latest"}},
            "codec": {"ndjson": {}}, "sink": {"http": {"url": "http://receiver"}}}"#,
    );
    let (store, grant) = (Arc::new(SlowStore::default()), grant(OnLeaseLoss::Stop, 1));
    let sink = PushSink::new(&flow, Box::new(Silent), store.clone(), Arc::new(Clock::default()));
    sink.claim(&grant).now_or_never().unwrap().unwrap();
    assert_eq!(store.0.swap(0, Ordering::Relaxed), 2, "the start of an earlier run may be queued");
    for seq in [1, 2] {
        let batch = Batch { position: Some(Position(seq.to_string().into())), ..Batch::default() };
        let written = sink.write(grant.permit(Moment(0)).unwrap(), seq, batch).now_or_never();
        assert_eq!((written, store.0.load(Ordering::Relaxed)), (Some(Written::Committed { rows: 0, rejected: 0 }), 2));
    }
}
