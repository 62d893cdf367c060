//! Starts the tasks of a node and connects them. This code does not depend on an async runtime.
//!
//! The order in which the tasks are spawned is part of every simulated history. If you change it, the recorded seeds
//! may no longer find their bugs.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, select};
use tenure_connector::{row_reader::RowReader, world::World};
use tenure_control::{
    catalog::CatalogStatus,
    cluster_state::ClusterState,
    coordinator::Settings,
    fitness::SelfCheck,
    mirror::Mirror,
    node::Setup,
    store_entry::Node,
    transfer::{
        notifications::{Notification, SendResult},
        renewal::RefreshRequest,
    },
};
use tenure_document::{id::NodeName, token::Holder};
use tenure_flow_rules::reads::MAX_PROMPT_FLOWS;
use tenure_flow_rules::shutdown::ShutdownDeadline;
use tenure_pipeline::{
    backlog::{BacklogSettings, Backlogs},
    connectors::{Connectors, Setup as ConnectSetup},
    pipeline::{LiveFeeds, Shard},
};
use tenure_store::{Key, Store};
use tokio::sync::{mpsc, watch};

use crate::runtime::refresh_tokens::FlowRefreshTokens;
use crate::{
    backend::tokens::AccessBackend,
    parcels::{ParcelReceiver, ParcelTransport},
    read_model::ReadModel,
    records::{decode_watch, keys::NODES, sealing::WrappingKeys},
    runtime::{
        access_records::AccessRecords,
        announcer::Announcer,
        backend::ServerBackend,
        catalogs,
        checkpoints::CheckpointWriter,
        cluster_keys::ClusterKeys,
        coordinator::{self, CoordinatorHandle},
        courier::{Courier, CourierParts},
        critical_task::{self, Process},
        failure_detector::{Neighbours, PeerEvent, StatusListener},
        gateway, incidents,
        inspection::FitnessChecks,
        leaving::Leaving,
        lister::Lister,
        metrics::Metrics,
        node::{self, NodeHandle, NodeParts},
        notifications,
        pipelines::Pipelines,
        processors::ProcessorMeter,
        renewals::{self, RefreshOutcome},
        reporter::{Push, ReportReceivers, Reporter},
        sink_reads,
        store_engine::StoreEngine,
        watcher::Watcher,
    },
    tails::Tails,
};

type CompleteSelfCheck = Box<dyn Fn(SelfCheck) -> SelfCheck + Send + Sync>;

/// Collects the parts of a node. By default the node is a worker that runs all its tasks in one world.
#[must_use]
pub struct NodeBuilder {
    setup: Setup,
    record: Node,
    store: Arc<dyn Store>,
    control: Arc<dyn Process>,
    data: Arc<dyn Process>,
    shard: Arc<dyn Process>,
    max_prompt_flows: usize,
    push: Push,
    receivers: Option<Arc<dyn ReportReceivers>>,
    meter: Option<(ProcessorMeter, Duration)>,
    metrics: Metrics,
    reads_sinks: bool,
    tails: Tails,
    backlogs: BacklogSettings,
    transport: Option<Arc<dyn ParcelTransport>>,
    wrapping_keys: Box<dyn Fn() -> WrappingKeys + Send + Sync>,
    self_checks: Option<(watch::Sender<Option<SelfCheck>>, CompleteSelfCheck)>,
    server: Option<ServerParts>,
}

/// The parts that only a server has.
pub struct ServerParts {
    /// The server's view of the cluster. The node keeps it up to date.
    pub read_model: ReadModel,
    /// The store engine, which reports the store's status.
    pub engine: Arc<dyn StoreEngine>,
    /// The settings that apply while this server is the coordinator.
    pub coordinator: Settings,
    /// The messages from other nodes, and the connections to them. `None` if no other node can reach this one.
    pub peers: Option<(mpsc::Receiver<PeerEvent>, Arc<dyn Neighbours>)>,
    /// Reads the rows of catalogs.
    pub rows: Arc<dyn RowReader>,
    /// See [`ServerBackend::is_data_plane`].
    pub is_data_plane: bool,
}

/// The services that a node provides to its connectors.
pub struct ConnectorContext<'a> {
    /// The world in which connectors must spawn their tasks.
    pub world: Arc<dyn World>,
    /// The keys that decrypt sealed secrets.
    pub keys: Arc<ClusterKeys>,
    /// Keeps the refresh tokens of flows.
    pub refresh_tokens: FlowRefreshTokens,
    control: &'a Arc<dyn Process>,
    store: &'a Arc<dyn Store>,
}

impl ConnectorContext<'_> {
    /// Starts the task that stores the positions of flows with an `http` sink. Call this at most once.
    pub fn start_checkpoint_writer(&self) -> CheckpointWriter {
        let checkpoints = CheckpointWriter::new(self.control.clone(), Arc::clone(self.store));
        critical_task::spawn(self.control, "the checkpoint writer", checkpoints.clone().run());
        checkpoints
    }
}

impl NodeBuilder {
    /// Begins a node that opens its sessions with `record`, and sends its status reports through `push`. Its tasks run
    /// in `world`, and report fatal errors to [`Process::end`].
    pub fn new(setup: Setup, record: Node, store: Arc<dyn Store>, world: Arc<dyn Process>, push: Push) -> NodeBuilder {
        NodeBuilder {
            setup,
            record,
            store,
            control: Arc::clone(&world),
            shard: Arc::clone(&world),
            max_prompt_flows: MAX_PROMPT_FLOWS,
            data: world,
            push,
            receivers: None,
            meter: None,
            metrics: Metrics::default(),
            reads_sinks: false,
            tails: Tails::default(),
            backlogs: BacklogSettings::default(),
            transport: None,
            wrapping_keys: Box::new(|| WrappingKeys::NONE),
            self_checks: None,
            server: None,
        }
    }

    /// Runs the pipelines and other heavy work in `data`, so that they cannot delay the renewal of the session.
    pub fn data_world(self, data: Arc<dyn Process>) -> NodeBuilder {
        NodeBuilder { data, ..self }
    }

    /// Runs the [`Shard`] in a world of its own, so that its rounds cannot delay other feeds.
    pub fn shard_world(self, shard: Arc<dyn Process>) -> NodeBuilder {
        NodeBuilder { shard, ..self }
    }

    /// Replaces [`MAX_PROMPT_FLOWS`].
    pub fn max_prompt_flows(self, max_prompt_flows: usize) -> NodeBuilder {
        NodeBuilder { max_prompt_flows, ..self }
    }

    /// See [`Reporter::with_receivers`].
    pub fn report_receivers(self, receivers: Arc<dyn ReportReceivers>) -> NodeBuilder {
        NodeBuilder { receivers: Some(receivers), ..self }
    }

    /// See [`Reporter::with_meter`].
    pub fn meter(self, meter: ProcessorMeter, swap_interval: Duration) -> NodeBuilder {
        NodeBuilder { meter: Some((meter, swap_interval)), ..self }
    }

    /// Counts the node's activity in `metrics`.
    pub fn metrics(self, metrics: Metrics) -> NodeBuilder {
        NodeBuilder { metrics, ..self }
    }

    /// Makes the node read its flows' gaps and rejected records from their sinks, and report them as data problems.
    pub fn read_sinks(self) -> NodeBuilder {
        NodeBuilder { reads_sinks: true, ..self }
    }

    /// Lets the viewers in `tails` watch the node's records.
    pub fn tails(self, tails: Tails) -> NodeBuilder {
        NodeBuilder { tails, ..self }
    }

    /// Sets where backlogs are kept. By default they are only in memory.
    pub fn backlogs(self, backlogs: BacklogSettings) -> NodeBuilder {
        NodeBuilder { backlogs, ..self }
    }

    /// Lets the node pass its leftover backlogs to other nodes. Without a transport, they stay on this node, and
    /// second connections are not compared.
    pub fn parcel_transport(self, transport: Arc<dyn ParcelTransport>) -> NodeBuilder {
        NodeBuilder { transport: Some(transport), ..self }
    }

    /// Sets the source of the keys that encrypt the cluster's sealing keys.
    pub fn wrapping_keys(self, keys: impl Fn() -> WrappingKeys + Send + Sync + 'static) -> NodeBuilder {
        NodeBuilder { wrapping_keys: Box::new(keys), ..self }
    }

    /// Makes the node check whether it can run the cluster's flows. The results pass through `complete`, which may add
    /// to them, and are published in `results`.
    pub fn self_checks(
        self,
        results: watch::Sender<Option<SelfCheck>>,
        complete: impl Fn(SelfCheck) -> SelfCheck + Send + Sync + 'static,
    ) -> NodeBuilder {
        NodeBuilder { self_checks: Some((results, Box::new(complete))), ..self }
    }

    /// Makes the node a server, which keeps a view of the cluster and competes to become the coordinator.
    pub fn server(self, parts: ServerParts) -> NodeBuilder {
        NodeBuilder { server: Some(parts), ..self }
    }

    /// Starts the node, with the sources and sinks that `connectors` returns.
    pub fn start(self, connectors: impl FnOnce(ConnectorContext<'_>) -> ConnectSetup) -> RunningNode {
        let NodeBuilder { setup, record, store, control, data, metrics, .. } = self;
        let name = setup.name.clone();
        let keys = ClusterKeys::new(control.clone(), Arc::clone(&store), self.wrapping_keys);
        let me = (name.clone(), record.holder);
        let refresh_tokens = FlowRefreshTokens::new(me, control.clone(), Arc::clone(&store), Arc::clone(&keys));
        let context = ConnectorContext {
            world: data.clone(),
            keys: Arc::clone(&keys),
            refresh_tokens: refresh_tokens.clone(),
            control: &control,
            store: &store,
        };
        let (backlogs, spooler) = Backlogs::new(self.backlogs, data.clone(), &setup.rng);
        critical_task::spawn(&data, "the spooler", spooler);
        let (shard, rounds) = Shard::new(self.shard.clone(), self.max_prompt_flows);
        critical_task::spawn(&self.shard, "the shard of slow feeds", rounds);
        let feeds = LiveFeeds::new(backlogs.clone()).with_shard(shard);
        let connectors = Connectors::new(connectors(context)).with_live_feeds(feeds.clone());
        critical_task::spawn(&data, "the check for lost commits", connectors.watch_commits());

        let (to_node, inputs) = mpsc::unbounded_channel();
        let pipelines =
            Pipelines::new(connectors.clone(), control.clone(), data.clone(), to_node.clone(), metrics.clone());
        let mut reporter = Reporter::new(name.clone(), self.push, metrics.clone());
        if let Some(receivers) = self.receivers {
            reporter = reporter.with_receivers(receivers);
        }
        if let Some((meter, swap_interval)) = self.meter {
            reporter = reporter.with_meter(meter, swap_interval);
        }
        if self.reads_sinks {
            reporter = reporter.with_sink_reader(sink_reads::reader(connectors.clone(), data.clone()));
        }
        let node = node::start(NodeParts {
            world: Arc::clone(&control),
            name: name.clone(),
            record: record.clone(),
            timing: setup.timing,
            setup,
            store: Arc::clone(&store),
            pipelines: pipelines.with_tails(self.tails),
            inputs,
            to_node,
            reporter,
            self_check: self.self_checks.as_ref().map(|(results, _)| results.subscribe()),
        });

        let (members_out, members) = watch::channel(Mirror::new());
        let receiver = ParcelReceiver::new(record.holder, feeds.clone());
        if let Some(transport) = self.transport.clone() {
            let (world, node, members, state) = (data.clone(), node.clone(), members.clone(), Default::default());
            let announcer = Arc::new(Announcer { world, node, feeds, members, transport, state });
            critical_task::spawn(&data, "the announcer", announcer.run());
        }
        let courier = Courier::new(CourierParts {
            me: name.clone(),
            world: data.clone(),
            store: Arc::clone(&store),
            node: node.clone(),
            backlogs,
            members,
        });
        let mut running = RunningNode {
            name,
            control,
            data,
            store,
            connectors,
            node,
            courier,
            receiver,
            refresh_tokens,
            coordinator: None,
            backend: None,
        };
        let holder = record.holder;
        if let Some((results, complete)) = self.self_checks {
            let RunningNode { name: me, data: world, store, connectors, node, .. } = running.clone();
            FitnessChecks { me, record, world, store, connectors, node, complete, results }.start();
        }
        if let Some(server) = self.server {
            running.start_server(server, holder, keys, &metrics);
        }
        if let Some(transport) = self.transport {
            running.start_courier(transport, members_out);
        }
        running
    }
}

/// A handle to a node that [`NodeBuilder`] has started. Its tasks belong to the worlds that were passed to the builder,
/// so the owner of those worlds drops the tasks after [`RunningNode::hand_over`].
#[derive(Clone)]
pub struct RunningNode {
    name: NodeName,
    control: Arc<dyn Process>,
    data: Arc<dyn Process>,
    store: Arc<dyn Store>,
    connectors: Connectors,
    node: NodeHandle,
    courier: Arc<Courier>,
    receiver: ParcelReceiver,
    refresh_tokens: FlowRefreshTokens,
    coordinator: Option<CoordinatorHandle>,
    backend: Option<Arc<ServerBackend>>,
}

impl RunningNode {
    fn start_server(&mut self, parts: ServerParts, holder: Holder, keys: Arc<ClusterKeys>, metrics: &Metrics) {
        let ServerParts { read_model, engine, coordinator, peers, rows, is_data_plane } = parts;
        let RunningNode { name: me, control: world, store, node, .. } = self.clone();
        if let Some((received, neighbours)) = peers {
            let (me, store, read_model) = (me.clone(), Arc::clone(&store), read_model.clone());
            let listener = StatusListener { me, holder, world: Arc::clone(&world), store, read_model, neighbours };
            critical_task::spawn(&world, "the status listener", listener.listen(received));
        }
        let (events, events_in) = mpsc::unbounded_channel();
        let watcher = self.watcher("the cluster's records", decode_watch::cluster_state_prefixes());
        critical_task::spawn(&world, "the read model's watch", watcher.keep_current(read_model.clone(), events));
        self.coordinator = Some(coordinator::start(
            Arc::clone(&world),
            me.clone(),
            coordinator,
            Arc::clone(&store),
            node.clone(),
            read_model.clone(),
            events_in,
        ));
        let (lister, registry) = (Lister { world: world.clone(), rows }, metrics.registry());
        let backend =
            ServerBackend { world, me, store, read_model, engine, node, registry, keys, lister, is_data_plane };
        self.backend = Some(Arc::new(backend));
    }

    fn start_courier(&self, transport: Arc<dyn ParcelTransport>, members: watch::Sender<Mirror<ClusterState>>) {
        let mut watcher = self.watcher("the cluster's nodes", vec![NODES.into()]);
        critical_task::spawn(&self.control, "the watch on the cluster's nodes", async move {
            loop {
                let events = watcher.next().await.into_iter().filter_map(decode_watch::watch_event);
                members.send_modify(|members| events.for_each(|event| members.apply(event)));
            }
        });
        critical_task::spawn(&self.data, "the courier", Arc::clone(&self.courier).run(transport));
    }

    /// Returns the receiver to which the other nodes' [`ParcelTransport`]s must deliver.
    pub fn parcel_receiver(&self) -> ParcelReceiver {
        self.receiver.clone()
    }

    /// Returns the handle to the node's state machine.
    pub fn node(&self) -> &NodeHandle {
        &self.node
    }

    /// Returns the node's sources and sinks.
    pub fn connectors(&self) -> &Connectors {
        &self.connectors
    }

    /// Returns the interface for reading and changing the cluster, or `None` if the node is a worker.
    pub fn backend(&self) -> Option<&Arc<ServerBackend>> {
        self.backend.as_ref()
    }

    /// Creates a watch on the store entries with these prefixes. `what` describes the entries in the log.
    pub fn watcher(&self, what: &'static str, prefixes: Vec<Key>) -> Watcher {
        Watcher::new(what, self.control.clone(), Arc::clone(&self.store), prefixes, self.node.committed())
    }

    /// Starts to track the records that decide which API requests this node accepts. `is_loopback` states whether the
    /// API listens on a loopback address.
    pub fn follow_access_records(&self, is_loopback: bool) -> Arc<dyn AccessBackend> {
        let watcher = self.watcher("the revoked API tokens", AccessRecords::prefixes(is_loopback));
        AccessRecords::follow(watcher, self.control.clone(), Arc::clone(&self.store))
    }

    /// On a server, starts the task that keeps flows in sync with their catalogs. `broadcast` sends a catalog's status
    /// to the other servers.
    pub fn reconcile_catalogs(&self, broadcast: impl Fn(&CatalogStatus) + Send + 'static) {
        if let Some(backend) = self.backend.clone() {
            critical_task::spawn(&self.data, "the catalog reconciler", catalogs::reconcile(backend, broadcast));
        }
    }

    /// On a server, starts the task that notifies dataspace control planes through `send`. A transfer fails once its
    /// flow has been failing for `fail_after`.
    pub fn notify_control_planes(
        &self,
        fail_after: Duration,
        send: impl Fn(Notification) -> BoxFuture<'static, SendResult> + Send + Sync + 'static,
    ) {
        if let Some(backend) = self.backend.clone() {
            critical_task::spawn(&self.data, "the transfer notifier", notifications::notify(backend, fail_after, send));
        }
    }

    /// On a server, starts the task that reports incidents to `receiver`.
    pub fn report_incidents(&self, receiver: incidents::IncidentReceiver) {
        if let Some(backend) = self.backend.clone() {
            critical_task::spawn(&self.data, "the incident reporter", incidents::report(backend, receiver));
        }
    }

    /// On a server, starts the task that renews the tokens of pull transfers through `send`.
    pub fn renew_tokens(
        &self,
        send: impl Fn(RefreshRequest) -> BoxFuture<'static, RefreshOutcome> + Send + Sync + 'static,
    ) {
        if let Some(backend) = self.backend.clone() {
            critical_task::spawn(&self.data, "the token renewer", renewals::renew(backend, send));
        }
    }

    /// On a server, starts the task without which the server may not serve pull transfers.
    pub fn register_gateway(&self) {
        if let Some(backend) = self.backend.clone() {
            critical_task::spawn(&self.control, "the gateway's registration", gateway::keep_registered(backend));
        }
    }

    /// Hands over the node's roles and flows. Returns true once its session has ended, or false if the time runs out.
    /// `transfer_leadership` is awaited first if another server can take over the store's leadership. The node keeps
    /// its session until `requests` completes, which means that the process has no open requests.
    pub async fn hand_over(
        &self,
        deadline: ShutdownDeadline,
        transfer_leadership: impl Future<Output = ()>,
        requests: impl Future<Output = ()>,
    ) -> bool {
        let RunningNode { name: me, control: world, store, node, coordinator, .. } = self.clone();
        self.receiver.close();
        let (clock, members): (&dyn World, _) = (&*self.control, self.courier.members());
        let leaving = Leaving { me, world, store, node, coordinator, members };
        let leaving = pin!(leaving.hand_over(deadline, transfer_leadership, requests));
        let hurrying = pin!(self.courier.hurry_handover(clock, deadline));
        clock.timeout(deadline.handover_ends_at().since(clock.now()), select(leaving, hurrying)).await.is_some()
    }

    /// Saves the node's backlogs, passes them to other nodes, and logs what remains. Also waits for the
    /// refresh tokens that are being replaced. Call this after
    /// [`RunningNode::hand_over`].
    pub async fn pass_backlogs(&self, deadline: ShutdownDeadline) {
        self.receiver.close();
        let clock: &dyn World = &*self.control;
        let saved = clock.timeout(deadline.exit_begins_at().since(clock.now()), self.refresh_tokens.saved());
        futures_util::future::join(self.courier.finish(clock, deadline), saved).await;
    }
}
