//! A test harness for a live flow on a series of nodes, with a scripted feed and a model of a fenced sink. It needs a
//! Tokio runtime whose clock is paused.

use std::{
    cell::Cell,
    sync::{Arc, LazyLock, atomic::Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_connector::{
    gauge::Gauge,
    stop::{Stop, StopSignal},
    unsealing::Unsealing,
    world::World,
};
use tenure_document::{
    flow::{OnLeaseLoss::RideThrough, Spec},
    moment::{Moment, Rng},
    token::{Holder, Token},
};
use tenure_flow_rules::{
    grant::{ClaimContext, Grant, Validity},
    supervisor::Exit,
};
use tenure_pipeline::{
    backlog::{BacklogSettings, Backlogs},
    pipeline::{self, LiveFeeds, Parts, memory::MemoryBudget},
    spool::memory::InMemorySpool,
};
use tenure_system::keyring::{KeySource, Keyring, KeysUnavailable};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::{
    model::{Log, ModelSink},
    stage::{Script, ScriptedOpener},
};
use crate::support::grant;

thread_local! {
    /// How far the wall clock has jumped forward, in microseconds. Each test runs on a thread of its own.
    pub(crate) static WALL_CLOCK_JUMP: Cell<i64> = const { Cell::new(0) };
}

pub(crate) struct PausedClock(pub(crate) Instant);

impl World for PausedClock {
    fn now(&self) -> Moment {
        Moment(1 + self.0.elapsed().as_millis() as u64)
    }

    fn unix_micros(&self) -> i64 {
        1_800_000_000_000_000 + self.0.elapsed().as_micros() as i64 + WALL_CLOCK_JUMP.get()
    }

    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(span))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(tokio::spawn(task));
    }
}

/// The keys with which every node decrypts sealed secrets.
pub(crate) static KEYRING: LazyLock<Keyring> = LazyLock::new(Keyring::random);

struct TestKeys;

impl KeySource for TestKeys {
    fn keyring_with<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Arc<Keyring>, KeysUnavailable>> {
        self.load_record_keys()
    }

    fn load_record_keys(&self) -> BoxFuture<'_, Result<Arc<Keyring>, KeysUnavailable>> {
        Box::pin(std::future::ready(Ok(Arc::new(Keyring::clone(&KEYRING)))))
    }

    fn record_keys(&self) -> Option<Arc<Keyring>> {
        Some(Arc::new(Keyring::clone(&KEYRING)))
    }
}

/// Advances the clock. All tasks are idle afterwards.
pub(crate) async fn advance(ms: u64) {
    sleep(Duration::from_millis(ms)).await;
    sleep(Duration::from_millis(1)).await;
}

/// One process, with its disk.
pub(crate) struct LiveNode {
    pub(crate) feeds: LiveFeeds,
    memory: MemoryBudget,
    pub(crate) disk: Arc<InMemorySpool>,
    pub(crate) holder: Holder,
    spooler: JoinHandle<()>,
}

/// The limits for a node's memory and for its spool, in bytes.
pub(crate) type Limits = (u64, u64);
pub(crate) const AMPLE: Limits = (1 << 26, 1 << 30);

impl LiveNode {
    fn start(world: &Arc<dyn World>, (memory_limit, spool_limit): Limits, disk: Arc<InMemorySpool>) -> Arc<LiveNode> {
        let (settings, seed) = (BacklogSettings { memory_limit, disk: Some(disk.clone()), spool_limit }, world.now().0);
        let (backlogs, spooler) = Backlogs::new(settings, world.clone(), &Rng::from_seed(seed));
        let (feeds, memory, spooler) = (LiveFeeds::new(backlogs), MemoryBudget::default(), tokio::spawn(spooler));
        Arc::new(LiveNode { feeds, memory, disk, holder: Holder(seed.into()), spooler })
    }

    pub(crate) fn backlogs(&self) -> &Backlogs {
        self.feeds.backlogs()
    }

    pub(crate) fn spool_bytes(&self) -> usize {
        self.disk.0.lock().values().map(Vec::len).sum()
    }
}

impl Drop for LiveNode {
    fn drop(&mut self) {
        self.spooler.abort();
    }
}

pub(crate) struct LiveStage {
    pub(crate) spec: Arc<Spec>,
    pub(crate) sink: ModelSink,
    pub(crate) script: Script,
    pub(crate) node: Arc<LiveNode>,
    /// Has one line for each connection.
    pub(crate) connections: Log,
    /// The origin and the position of a seek that a user has requested.
    pub(crate) seek: Option<(u64, &'static str)>,
    world: Arc<dyn World>,
    limits: Limits,
    token: Token,
    gauges: Vec<Arc<Gauge>>,
    pipeline: Option<(StopSignal, JoinHandle<Exit>)>,
}

impl LiveStage {
    pub(crate) fn new(spec: Arc<Spec>, limits: Limits) -> LiveStage {
        let world: Arc<dyn World> = Arc::new(PausedClock(Instant::now()));
        LiveStage::on(spec, LiveNode::start(&world, limits, Arc::default()), world, limits)
    }

    /// Creates the harness of another flow on the same node.
    pub(crate) fn neighbour(&self, spec: Arc<Spec>) -> LiveStage {
        LiveStage::on(spec, self.node.clone(), self.world.clone(), self.limits)
    }

    fn on(spec: Arc<Spec>, node: Arc<LiveNode>, world: Arc<dyn World>, limits: Limits) -> LiveStage {
        let (sink, script, connections, gauges) = Default::default();
        let token = Token::first(1, 1);
        LiveStage { spec, sink, script, node, connections, world, limits, token, gauges, seek: None, pipeline: None }
    }

    /// Starts the next pipeline, unless one is running.
    pub(crate) async fn run(&mut self) {
        advance(0).await;
        if self.pipeline.as_ref().is_some_and(|(_, task)| !task.is_finished()) {
            return;
        }
        self.abort().await;
        let (flow, validity) = (self.spec.id.clone(), Validity::until(Moment(u64::MAX)));
        let mut grant = Grant { flow, token: self.token, holder: self.node.holder, validity, ..grant(RideThrough, 0) };
        if let Some((origin, position)) = self.seek {
            let context = ClaimContext { seek: Some(position.into()), ..ClaimContext::default() };
            (grant.origin, grant.context) = (origin, Some(Arc::new(context)));
        }
        let (log, script, (never, other)) = (self.connections.clone(), self.script.clone(), Default::default());
        let feed = self.node.feeds.prepare(&grant, &self.spec).expect("the flow has a backlog");
        let parts = Parts {
            grant,
            spec: self.spec.clone(),
            sink: Arc::new(self.sink.clone()),
            opener: Unsealing::wrap(ScriptedOpener { log, script, never, other }, Arc::new(TestKeys)),
            world: self.world.clone(),
            memory: self.node.memory.clone(),
            stop: StopSignal::new(),
            gauge: Arc::default(),
            on_phase: Arc::new(drop),
        };
        self.token = self.token.next_attempt();
        self.gauges.push(parts.gauge.clone());
        self.pipeline = Some((parts.stop.clone(), tokio::spawn(pipeline::run_buffered(parts, feed))));
        advance(0).await;
    }

    pub(crate) async fn send(&self, text: &str) {
        self.script.sends(text);
        advance(0).await;
    }

    /// Sends `text`, and fails its write. The flow then has no pipeline.
    pub(crate) async fn fail_write(&self, text: &str, is_stored: bool) {
        self.sink.hold(true);
        self.send(text).await;
        self.sink.fail(is_stored);
        self.sink.hold(false);
        advance(0).await;
    }

    /// Asks the pipeline to stop, and aborts it if it is waiting for the sink.
    pub(crate) async fn stop(&mut self) {
        self.pipeline.iter().for_each(|(stop, _)| stop.raise(Stop::Flush));
        advance(0).await;
        self.abort().await;
    }

    async fn abort(&mut self) {
        if let Some((_, task)) = self.pipeline.take() {
            task.abort();
            assert!(!task.await.is_err_and(|error| error.is_panic()));
        }
    }

    pub(crate) fn close_reader(&self, is_only_reader: bool) {
        self.node.feeds.close_reader(&self.spec.id, is_only_reader);
    }

    /// Gives the flow to a new node, without telling the old one. Returns the old node.
    pub(crate) async fn take_over(&mut self, disk: Arc<InMemorySpool>) -> Arc<LiveNode> {
        advance(0).await;
        (self.token, self.script) = (Token::first(1, self.token.epoch + 1), Script::default());
        std::mem::replace(&mut self.node, LiveNode::start(&self.world, self.limits, disk))
    }

    /// Hands the flow over to a new node, and returns the old node.
    pub(crate) async fn hand_over(&mut self) -> Arc<LiveNode> {
        self.close_reader(true);
        self.stop().await;
        self.take_over(Arc::default()).await
    }

    /// Kills the process, and starts another one on its disk. That one reads the disk when the test next waits.
    pub(crate) async fn kill(&mut self) {
        self.node.spooler.abort();
        self.abort().await;
        self.close_reader(false);
        self.take_over(self.node.disk.clone()).await;
    }

    /// Sends the backlog of `old` to the current node. If `is_confirmed` is false, the first response is lost.
    pub(crate) async fn receive_from(&self, old: &LiveNode, is_confirmed: bool) {
        old.feeds.close_reader(&self.spec.id, false);
        old.backlogs().release(&self.spec.id);
        advance(0).await;
        while let Some(parcel) = old.backlogs().pack(&self.spec.id, self.node.holder).await {
            self.node.backlogs().accept(&parcel.bytes).await.unwrap();
            if !is_confirmed {
                break;
            }
            old.backlogs().delivered(&parcel);
        }
        advance(0).await;
    }

    /// Returns how many records all pipelines have counted as stored, rejected, filtered and repeated.
    pub(crate) fn counts(&self) -> [u64; 4] {
        let all =
            |it: &Gauge| [&it.committed, &it.rejected, &it.filtered, &it.repeated].map(|it| it.load(Ordering::Relaxed));
        std::array::from_fn(|index| self.gauges.iter().map(|gauge| all(gauge)[index]).sum())
    }
}
