//! The source and the sink of a transfer. The source is a feed of consecutive numbers. The sink is Tenure's real `http`
//! sink, which sends to an unreliable receiver.

use std::{
    future::ready,
    sync::Arc,
    task::{self, Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use tenure_codec::record::Position;
use tenure_connector::{
    push::{NotAccepted, PushSink, Receiver},
    sink::{FenceStates, FlowSink, SinkOpener},
    source::{Chunk, End, Opener, Source, SourceSecrets},
};
use tenure_control::transfer::ID_PREFIX;
use tenure_document::{
    flow::{Reason, Spec, reason::Code},
    id::FlowId,
};
use tenure_flow_rules::grant::Validity;
use tenure_node::runtime::checkpoints::CheckpointWriter;
use tenure_pipeline::connectors::Setup;

use super::partners::{LENGTH, Partners};
use crate::{
    executor::{Executor, Sleep},
    net::Place,
    sinks::Line,
};

const RECORD_EVERY: Duration = Duration::from_millis(200);

pub(crate) struct TransferConnectors {
    others: Setup,
    line: Line,
    partners: Partners,
    checkpoints: Arc<CheckpointWriter>,
}

impl TransferConnectors {
    pub(crate) fn beside(others: Setup, line: Line, partners: Partners, checkpoints: CheckpointWriter) -> Setup {
        let world = Arc::clone(&others.world);
        let both = Arc::new(TransferConnectors { others, line, partners, checkpoints: Arc::new(checkpoints) });
        Setup { world, opener: both.clone(), sinks: both }
    }
}

impl Opener for TransferConnectors {
    fn secrets(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<SourceSecrets, Reason>> {
        self.others.opener.secrets(spec)
    }

    fn open(
        &self,
        spec: &Arc<Spec>,
        position: Option<&Position>,
    ) -> BoxFuture<'static, Result<Box<dyn Source>, Reason>> {
        if !spec.id.as_str().starts_with(ID_PREFIX) {
            return self.others.opener.open(spec, position);
        }
        let (executor, sent) =
            (Arc::clone(&self.line.executor), position.map_or(0, |it| it.0.parse().expect("a number")));
        let feed: Box<dyn Source> =
            Box::new(Counter { pause: executor.sleep(RECORD_EVERY), executor, sent, is_finite: spec.source.finite });
        Box::pin(ready(Ok(feed)))
    }
}

impl SinkOpener for TransferConnectors {
    fn open(&self, spec: Arc<Spec>) -> BoxFuture<'static, Result<Arc<dyn FlowSink>, Reason>> {
        if !spec.id.as_str().starts_with(ID_PREFIX) {
            return self.others.sinks.open(spec);
        }
        let receiver =
            Box::new(Moody { flow: spec.id.clone(), line: self.line.clone(), partners: self.partners.clone() });
        let sink: Arc<dyn FlowSink> =
            Arc::new(PushSink::new(&spec, receiver, self.checkpoints.clone(), Arc::clone(&self.others.world)));
        Box::pin(ready(Ok(sink)))
    }

    fn read_fences(&self, flows: Vec<(FlowId, Arc<Spec>)>) -> BoxFuture<'static, FenceStates> {
        self.others.sinks.read_fences(flows)
    }
}

struct Counter {
    executor: Arc<Executor>,
    pause: Sleep,
    sent: u64,
    is_finite: bool,
}

impl Source for Counter {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        if self.is_finite && self.sent == LENGTH {
            return Poll::Ready(Err(Reason::new(Code::SourceEnded, "the feed is over")));
        }
        task::ready!(self.pause.poll_unpin(cx));
        (self.sent, self.pause) = (self.sent + 1, self.executor.sleep(RECORD_EVERY));
        take(Chunk { bytes: format!(r#"{{"n":{}}}"#, self.sent).as_bytes(), end: End::Record });
        Poll::Ready(Ok(()))
    }
}

struct Moody {
    flow: FlowId,
    line: Line,
    partners: Partners,
}

impl Receiver for Moody {
    /// Deliberately ignores the session's validity, so that the sink itself has to enforce it.
    fn post<'a>(&'a self, _: &'a str, body: Bytes, _: &'a Validity) -> BoxFuture<'a, Result<(), NotAccepted>> {
        let (Line { executor, net, machine, .. }, luck) = (&self.line, self.partners.luck(60));
        let lost = || Reason::new(Code::SinkUnreachable, "the connection is lost");
        Box::pin(async move {
            executor.sleep(net.leg(*machine, Place::Upstream).filter(|_| luck != 1).ok_or_else(lost)?).await;
            match luck {
                2 => return Err(Reason::new(Code::SinkRefuses, "403").with_status(403).into()),
                3 => executor.sleep(Duration::from_secs(7)).await,
                _ => (),
            }
            for record in serde_json::Deserializer::from_slice(&body).into_iter::<serde_json::Value>() {
                self.partners.receive(&self.flow, record.ok().and_then(|it| it["n"].as_u64()).expect("a whole record"));
            }
            executor.sleep(net.leg(Place::Upstream, *machine).filter(|_| luck != 4).ok_or_else(lost)?).await;
            Ok(())
        })
    }
}
