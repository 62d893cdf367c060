//! The node's entry point to this crate. It can run a flow, raise the token in a flow's fence, or read fences.

use std::sync::Arc;

use futures_util::{
    FutureExt,
    future::{BoxFuture, OptionFuture, ready},
};
use tenure_connector::{
    gauge::{Gauge, OnPhase},
    loss::LossReport,
    sink::{ClaimError, FenceStates, SinkOpener, archive::Archive},
    source::{Opener, SourceSecrets},
    stop::StopSignal,
    world::World,
};
use tenure_document::{
    flow::{
        Reason, Spec,
        spec::{Document, Sink},
    },
    id::FlowId,
    token::Token,
};
use tenure_flow_rules::{gap::RecordLoss, grant::Grant, last_commit::LastCommit, supervisor::Exit};
use tenure_system::keyring;

use crate::pipeline::{self, LiveFeeds, Parts, WarmUp, drive, memory::MemoryBudget};

/// The dependencies that a node passes to [`Connectors::new`].
pub struct Setup {
    /// The clock and task spawner.
    pub world: Arc<dyn World>,
    /// Opens sources.
    pub opener: Arc<dyn Opener>,
    /// Opens sinks.
    pub sinks: Arc<dyn SinkOpener>,
}

/// Runs flows and accesses their fences. Each node has one instance, which is cheap to clone.
#[derive(Clone)]
pub struct Connectors {
    world: Arc<dyn World>,
    opener: Arc<dyn Opener>,
    sinks: Arc<dyn SinkOpener>,
    memory: MemoryBudget,
    live_feeds: Option<LiveFeeds>,
}

impl Connectors {
    /// Creates the connectors from their dependencies.
    pub fn new(setup: Setup) -> Connectors {
        Connectors {
            world: setup.world,
            opener: setup.opener,
            sinks: setup.sinks,
            memory: MemoryBudget::default(),
            live_feeds: None,
        }
    }

    /// Gives live feeds a backlog. Their readers then stay connected until [`LiveFeeds::close_reader`] is called.
    #[must_use]
    pub fn with_live_feeds(self, live_feeds: LiveFeeds) -> Connectors {
        Connectors { live_feeds: Some(live_feeds), ..self }
    }

    /// Returns the value that was passed to [`Connectors::with_live_feeds`].
    pub fn live_feeds(&self) -> Option<&LiveFeeds> {
        self.live_feeds.as_ref()
    }

    /// Runs a flow once: claims the fence, opens the source, then reads and writes until the flow stops or fails.
    ///
    /// Only the reader of a live feed outlives the future. A panic in a connector propagates to the caller, which must catch it.
    pub fn run(
        &self,
        grant: Grant,
        spec: Arc<Spec>,
        stop: StopSignal,
        gauge: Arc<Gauge>,
        on_phase: OnPhase,
    ) -> BoxFuture<'static, Exit> {
        let (opener, world, memory) = (self.opener.clone(), self.world.clone(), self.memory.clone());
        self.replace_document(&spec.id, spec.has_renewable_token().then(|| Arc::clone(&spec)));
        let feed = self.live_feeds.as_ref().and_then(|feeds| feeds.prepare(&grant, &spec));
        // Use `then` to save memory. An async block would keep a second copy of the captured values for as long as the
        // flow runs.
        let flow = self.sinks.open(Arc::clone(&spec)).then(move |sink| match opener.room().and(sink) {
            Ok(sink) => {
                let parts = Parts { grant, spec, sink, opener, world, memory, stop, gauge, on_phase };
                match (parts.sink.driver(), feed) {
                    (Some(driver), _) => drive(driver, parts).boxed(),
                    (None, Some(feed)) => pipeline::run_buffered(parts, feed),
                    (None, None) => pipeline::run(parts).boxed(),
                }
            }
            Err(reason) => ready(Exit::Failed(reason)).boxed(),
        });
        Box::pin(flow)
    }

    /// See [`Opener::replace_document`].
    pub fn replace_document(&self, flow: &FlowId, latest: Option<Arc<Spec>>) {
        self.opener.replace_document(flow, latest);
    }

    /// Returns a task that finds the quiet flows whose databases have lost commits, and ends their pipelines. It must run
    /// for as long as the flows do.
    pub fn watch_commits(&self) -> impl Future<Output = ()> + Send + use<> {
        Arc::clone(self.memory.commits()).watch(Arc::clone(&self.sinks), Arc::clone(&self.world))
    }

    /// Returns the last commit that is known to the flow's runs under the epoch of `token`.
    pub fn last_commit(&self, flow: &FlowId, token: Token) -> Option<LastCommit> {
        self.memory.commits().last(flow, token)
    }

    /// Opens a flow's warm reader in place of any other, and returns at once. If the flow already has a warm reader
    /// with this ID, only its document and `may_discard` change. This requires [`Connectors::with_live_feeds`].
    pub fn warm_up(&self, request: WarmUp) {
        if let Some(feeds) = &self.live_feeds {
            feeds.warm_up(&request, &self.opener, &self.world);
        }
    }

    /// Reports a loss of a flow that is not running. Without `spec`, which names the sink, the loss is only logged.
    ///
    /// # Errors
    /// The sink cannot be opened, so the loss is only logged.
    pub async fn report_loss(&self, grant: &Grant, spec: Option<Arc<Spec>>, loss: RecordLoss) -> Result<(), Reason> {
        let sink = OptionFuture::from(spec.map(|spec| self.sinks.open(spec))).await.transpose();
        let ledger = sink.iter().flatten().find_map(|sink| sink.ledger());
        LossReport { grant, seq: 0, at: self.world.now(), ledger, gauge: None, archive: None, preceding: None }
            .send(loss);
        sink.map(drop)
    }

    /// Returns the reason why a flow's source cannot be opened yet. Returns `None` if nothing blocks it and the flow is
    /// just waiting for the upstream to respond.
    pub fn blocker(&self, document: &Document) -> Option<Reason> {
        self.opener.blocker(document)
    }

    /// Raises the flow's fence to the fencing token in `grant`, without running the flow. Afterwards the sink rejects
    /// every write with a lower token. This works even if the user's table is missing or does not match the flow.
    ///
    /// # Errors
    /// See [`ClaimError`].
    pub fn close(&self, grant: Grant, spec: Arc<Spec>) -> BoxFuture<'static, Result<(), ClaimError>> {
        let sink = self.sinks.open(spec);
        Box::pin(async move {
            let sink = sink.await.map_err(ClaimError::Failed)?;
            sink.fence(&grant).await
        })
    }

    /// Checks that this node has what the flow needs, and can query its sink. Writes nothing, and does not connect to
    /// the upstream. See `tenure_control::fitness`.
    pub fn check(&self, spec: Arc<Spec>) -> BoxFuture<'static, Result<(), Reason>> {
        let (opener, sinks) = (Arc::clone(&self.opener), Arc::clone(&self.sinks));
        Box::pin(async move {
            opener.check(&spec).await?;
            let sink = sinks.open(Arc::clone(&spec)).await?;
            if let Some(check) = sink.check() {
                return check.await;
            }
            // A missing SQLite file is not an error: each host may have its own file, which the first flow creates.
            if matches!(spec.sink, Sink::Sqlite(_)) {
                return Ok(());
            }
            let fences = sinks.read_fences(vec![(spec.id.clone(), spec)]).await;
            fences.into_values().try_for_each(|fence| fence.map(drop))
        })
    }

    /// See [`Opener::probe`].
    pub fn probe(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<(), Reason>> {
        self.opener.probe(spec)
    }

    /// Opens the flow's database to read gaps and rejected records. Returns `None` if the sink is not a database.
    ///
    /// # Errors
    /// Fails if a secret is not set or an address cannot be parsed.
    pub fn archive(&self, spec: Arc<Spec>) -> BoxFuture<'static, Result<Option<Arc<dyn Archive>>, Reason>> {
        if spec.sink.database().is_none() {
            return Box::pin(ready(Ok(None)));
        }
        Box::pin(self.sinks.open(spec).map(|sink| Ok(sink?.archive())))
    }

    /// Returns the credentials in the flow's document.
    ///
    /// # Errors
    /// Fails if they cannot be unsealed.
    pub async fn credentials(&self, spec: &Spec) -> Result<SourceSecrets, Reason> {
        let spec = match self.opener.keys() {
            Some(keys) => keyring::opened(spec.clone(), keys).await?,
            None => spec.clone(),
        };
        Ok(SourceSecrets::written_in(&spec.protected_like(&spec).unwrap_or(spec)))
    }

    /// Reads the fences of the given flows from their sinks, without claiming or changing anything.
    pub fn read_fences(&self, flows: Vec<(FlowId, Arc<Spec>)>) -> BoxFuture<'static, FenceStates> {
        let sinks = Arc::clone(&self.sinks);
        Box::pin(async move { sinks.read_fences(flows).await })
    }
}
