//! A test harness for one pipeline, with a scripted feed, a manual clock and a model of a fenced sink. It needs no
//! async runtime.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_codec::record::Position;
use tenure_connector::{
    gauge::Gauge,
    source::{Chunk, End, Opener, Source},
    stop::StopSignal,
    world::World,
};
use tenure_document::{
    flow::{Reason, Spec, reason::Code},
    moment::Moment,
};
use tenure_flow_rules::{grant::Grant, supervisor::Exit};
use tenure_pipeline::{
    pipeline,
    pipeline::{Parts, memory::MemoryBudget},
};
use tokio::sync::oneshot;

use super::model::{Log, ModelSink};
use crate::support::spec;

/// A clock that only advances when the test steps it.
#[derive(Default)]
pub(crate) struct Clock(AtomicU64, Mutex<Vec<(u64, oneshot::Sender<()>)>>);

impl Clock {
    pub(crate) fn step(&self, ms: u64) {
        let now = self.0.fetch_add(ms, Ordering::SeqCst) + ms;
        // Dropping the sender ends the sleep.
        self.1.lock().unwrap().retain(|(end, _)| *end > now);
    }
}

impl World for Clock {
    fn now(&self) -> Moment {
        Moment(self.0.load(Ordering::SeqCst))
    }

    fn unix_micros(&self) -> i64 {
        self.now().0 as i64 * 1000
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        let (sleeper, over) = oneshot::channel();
        self.1.lock().unwrap().push((self.now().after(span).0, sleeper));
        Box::pin(async move { drop(over.await) })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(tokio::spawn(task));
    }
}

/// One action of a scripted feed.
pub(crate) enum FeedAction {
    Sends(Vec<u8>),
    SendsMessage(Vec<u8>),
    Breaks,
    Panics,
}

/// A fake feed that performs each action as soon as the test queues it.
#[derive(Clone, Default)]
pub(crate) struct Script(Arc<Mutex<ScriptState>>);

#[derive(Default)]
struct ScriptState {
    coming: VecDeque<FeedAction>,
    reader: Option<Waker>,
    open: bool,
    /// Whether the upstream sends pings among its data and waits for replies.
    expects_replies: bool,
    /// Whether the pipeline closed the source gracefully, through `poll_close`.
    closed: bool,
}

impl Script {
    pub(crate) fn then(&self, action: FeedAction) {
        let mut acts = self.0.lock().unwrap();
        acts.coming.push_back(action);
        if let Some(reader) = acts.reader.take() {
            reader.wake();
        }
    }

    pub(crate) fn sends(&self, text: &str) {
        self.then(FeedAction::Sends(text.into()));
    }

    pub(crate) fn expects_replies(&self) {
        self.0.lock().unwrap().expects_replies = true;
    }

    pub(crate) fn was_closed(&self) -> bool {
        self.0.lock().unwrap().closed
    }

    /// Returns the number of queued chunks that have not been read yet.
    pub(crate) fn unread(&self) -> usize {
        self.0.lock().unwrap().coming.len()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.0.lock().unwrap().open
    }
}

struct ScriptedSource(Script);

impl Source for ScriptedSource {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        let action = {
            let mut acts = self.0.0.lock().unwrap();
            let Some(action) = acts.coming.pop_front() else {
                acts.reader = Some(cx.waker().clone());
                return Poll::Pending;
            };
            action
        };
        match action {
            FeedAction::Sends(bytes) => take(Chunk { bytes: &bytes, end: End::Open }),
            FeedAction::SendsMessage(bytes) => take(Chunk { bytes: &bytes, end: End::Record }),
            FeedAction::Breaks => return Poll::Ready(Err(Reason::new(Code::SourceClosed, "it broke"))),
            FeedAction::Panics => panic!("scripted panic in a connector"),
        }
        Poll::Ready(Ok(()))
    }

    fn poll_close(&mut self, _: &mut Context<'_>) -> Poll<()> {
        self.0.0.lock().unwrap().closed = true;
        Poll::Ready(())
    }

    fn needs_polling(&self) -> bool {
        self.0.0.lock().unwrap().expects_replies
    }
}

impl Drop for ScriptedSource {
    fn drop(&mut self) {
        self.0.0.lock().unwrap().open = false;
    }
}

/// Opens the scripted feed, or hangs forever if `never` is set.
pub(crate) struct ScriptedOpener {
    pub(crate) log: Log,
    pub(crate) script: Script,
    pub(crate) never: AtomicBool,
    /// A source to open instead of the scripted feed.
    pub(crate) other: Mutex<Option<Box<dyn Source>>>,
}

impl Opener for ScriptedOpener {
    fn open(&self, _: &Arc<Spec>, position: Option<&Position>) -> BoxFuture<'static, Result<Box<dyn Source>, Reason>> {
        self.log.push(format!("open from {}", position.map_or("the start", |p| &p.0)));
        if self.never.load(Ordering::SeqCst) {
            return Box::pin(std::future::pending());
        }
        if let Some(source) = self.other.lock().unwrap().take() {
            return Box::pin(std::future::ready(Ok(source)));
        }
        self.script.0.lock().unwrap().open = true;
        let source: Box<dyn Source> = Box::new(ScriptedSource(self.script.clone()));
        Box::pin(std::future::ready(Ok(source)))
    }
}

/// Returns a flow with positions, whose `codec.position.order` is `order`.
pub(crate) fn positioned(order: &str) -> Arc<Spec> {
    spec(&format!(
        r#"{{"id": "f", "source": {{"tcp": {{"address": "feed:1"}}}},
             "codec": {{"ndjson": {{"position": {{"at": "/seq", "order": "{order}"}}}}}},
             "sink": {{"sqlite": {{"path": "x", "table": "t", "columns": {{"seq": "/seq"}}}}}}}}"#
    ))
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// One pipeline, together with its test doubles.
pub(crate) struct Stage {
    pub(crate) log: Log,
    pub(crate) clock: Arc<Clock>,
    pub(crate) sink: ModelSink,
    pub(crate) script: Script,
    pub(crate) opens: Arc<ScriptedOpener>,
    pub(crate) stop: StopSignal,
    pub(crate) gauge: Arc<Gauge>,
    pub(crate) grant: Grant,
    wake_flag: Arc<WakeFlag>,
    body: Option<BoxFuture<'static, Exit>>,
}

impl Stage {
    pub(crate) fn new(spec: Arc<Spec>, grant: Grant) -> Stage {
        let log = Log::default();
        let sink = ModelSink::new(log.clone());
        Stage::with_sink(spec, grant, log, sink)
    }

    pub(crate) fn with_sink(spec: Arc<Spec>, grant: Grant, log: Log, sink: ModelSink) -> Stage {
        Stage::on_node(spec, grant, log, sink, MemoryBudget::default())
    }

    /// Creates a test harness with the given memory budget. Pipelines that share a budget behave as if they ran on the
    /// same node.
    pub(crate) fn on_node(spec: Arc<Spec>, grant: Grant, log: Log, sink: ModelSink, memory: MemoryBudget) -> Stage {
        let script = Script::default();
        let opens = Arc::new(ScriptedOpener {
            log: log.clone(),
            script: script.clone(),
            never: AtomicBool::new(false),
            other: Mutex::default(),
        });
        let (clock, stop, gauge) = (Arc::new(Clock::default()), StopSignal::new(), Arc::new(Gauge::default()));
        let phase_log = log.clone();
        let parts = Parts {
            grant: grant.clone(),
            spec,
            sink: Arc::new(sink.clone()),
            opener: opens.clone(),
            world: clock.clone(),
            memory,
            stop: stop.clone(),
            gauge: gauge.clone(),
            on_phase: Arc::new(move |phase| phase_log.push(format!("{phase:?}"))),
        };
        let body: BoxFuture<'static, Exit> = Box::pin(pipeline::run(parts));
        let wake_flag = Arc::new(WakeFlag(AtomicBool::new(true)));
        Stage { log, clock, sink, script, opens, stop, gauge, grant, wake_flag, body: Some(body) }
    }

    /// Polls the pipeline until it is idle. Returns its exit if it has finished.
    pub(crate) fn run(&mut self) -> Option<Exit> {
        let waker = Waker::from(self.wake_flag.clone());
        while self.wake_flag.0.swap(false, Ordering::SeqCst) {
            let body = self.body.as_mut().expect("the pipeline has not exited yet");
            if let Poll::Ready(exit) = body.as_mut().poll(&mut Context::from_waker(&waker)) {
                self.body = None;
                return Some(exit);
            }
        }
        None
    }
}
