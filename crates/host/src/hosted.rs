//! A complete node on Tokio runtimes: its data directory, store engine, connectors and HTTP API.

use std::{fmt, io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use futures_util::future::maybe_done;
use tenure_api::{
    ApiSettings, Front,
    open_requests::OpenRequests,
    parcels::ParcelClient,
    relay::{OwnFlows, Readiness, Relay, Servers},
};
use tenure_config::{Config, Role, identify};
use tenure_connector::unsealing::Unsealing;
use tenure_control::{
    coordinator::Settings,
    fitness::SelfCheck,
    node::{Setup, ShutdownDeadline},
    store_entry::Node,
};
use tenure_dataspace::{ControlPlanes, DataPlanePorts};
use tenure_document::{
    features::Features,
    load::LoadedDocuments,
    moment::{Moment, Rng},
    token::Holder,
};
use tenure_identity::{Identity, http, http::NeighbourClients};
use tenure_lists::RowSources;
use tenure_net::reach::ApprovedNetworks;
use tenure_node::{
    builder::{ConnectorContext, NodeBuilder, RunningNode, ServerParts},
    calendar::Calendar,
    read_model::ReadModel,
    records::{keys, lineage, sealing::WrappingKeys},
    runtime::{
        backend::ServerBackend,
        clock,
        critical_task::{self, Process},
        failure_detector::Neighbours,
        first_documents, losses,
        metrics::{Metered, Metrics},
        processors, servers, standing,
        store_engine::StoreEngine as _,
        tokio_world::{FatalErrorHook, TaskGroup},
    },
};
use tenure_pipeline::{backlog::BacklogSettings, connectors::Setup as ConnectSetup};
use tenure_sinks::{
    built,
    registry::{BodyFileSettings, Sinks},
};
use tenure_sources::{exec::ExecList, opener::Sources};
use tenure_store::{Committed, Store};
use tenure_store_embedded::{AppInbox, WaitHook};
use tenure_system::{error::StartError, random::random_holder, secret::node_files};
use tokio::{
    net::TcpListener,
    runtime::Handle,
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::timeout,
};
use tracing::{error, info, warn};

use crate::{
    admitting_transport::AdmittingTransport,
    data_dir,
    data_dir::DataDir,
    engine::{self, Engine},
    notify, restore_times,
    spool_dir::SpoolDir,
    status_push,
    status_push::Neighbourhood,
    trials::{self, RunTrial},
};

/// Maximum time for each cleanup step after the node has handed everything over.
const FINAL_CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The shutdown timeout of a worker whose cluster is gone. It has time to stop its flows, and nothing else to wait for.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for connecting to AWS when reading a catalog.
const AWS_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The resources that a program provides to a node.
pub struct NodeHost {
    /// The runtime for pipelines and API requests. The store, the session and the state machines run on the runtime
    /// that calls [`HostedNode::start`]. Use two runtimes, so that a flood of data or requests cannot keep the node from
    /// renewing its lease.
    pub data: Handle,
    /// The runtime for the sinks' transactions. If it is not `data`, a node that is short of CPU keeps committing.
    pub databases: Handle,
    /// The runtime that reads slow feeds. If it is not `data`, its rounds do not delay the other feeds.
    pub shard: Handle,
    /// Called when the node cannot continue. If the hook returns, the node's tasks are cancelled. A pipeline that
    /// blocks its thread cannot be cancelled, so only a hook that exits the process is certain to stop a strict flow.
    pub on_fatal_error: FatalErrorHook,
    /// Tests the rows of catalogs for the API, if the program can do that.
    pub run_trial: Option<RunTrial>,
}

/// The reason why a running node must be stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeFailure {
    /// The node is a worker, and this address of one of its servers now belongs to another cluster.
    ClusterReplaced(String),
    /// The API server has stopped. The node can still hand over its flows.
    ApiStopped,
    /// The node had this fatal error, and its tasks have been cancelled.
    Fatal(String),
}

/// A node that has joined a cluster. Dropping it cancels the node's tasks without handing over its flows.
pub struct HostedNode {
    tasks: CancelOnDrop,
    api_server: JoinSet<io::Result<()>>,
    api_address: SocketAddr,
    running: RunningNode,
    requests: OpenRequests,
    engine: Engine,
    is_ephemeral: bool,
    shutdown_timeout: Duration,
    spool: Arc<SpoolDir>,
    _dir: DataDir,
}

struct CancelOnDrop(TaskGroup);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl HostedNode {
    /// Starts a node, and waits until its store has started. That can take a long time if the node must wait for other
    /// servers; drop the future to give up. `documents` are applied as soon as the cluster accepts them.
    ///
    /// # Errors
    /// Fails if the node cannot start. The message includes the remedy.
    pub async fn start(config: &Config, documents: LoadedDocuments, host: NodeHost) -> Result<HostedNode, StartError> {
        let tasks = CancelOnDrop(TaskGroup::new(host.on_fatal_error));
        let control: Arc<dyn Process> = Arc::new(tasks.0.world(Handle::current()));
        let data: Arc<dyn Process> = Arc::new(tasks.0.world(host.data.clone()));
        let dir = DataDir::take(&config.data)
            .map_err(|error| StartError(format!("data directory {}: {error}", config.data.display())))?;
        node_files::protect_data(&config.data);
        config.certificates.iter().for_each(|files| node_files::protect_file(&files.key));
        // Bind the port first, so that a second node on the same port fails before it opens a session.
        let listener = TcpListener::bind(config.api).await.map_err(|error| {
            StartError(format!("the API cannot listen on {}: {error}; choose another address with --api", config.api))
        })?;
        let api_address = listener.local_addr().map_err(|error| StartError(error.to_string()))?;
        let settings = ApiSettings::new(config, identify::load(config, &*control)?);
        let sources = Sources::new(ExecList::new(config.exec.clone()))
            .limited(config.connection_limits.clone())
            .restricted(config.flow_access.clone())
            .reaching(approved_networks(config));
        host.run_trial.into_iter().for_each(|run| settings.trials.connect(trials::restricted(config, &sources, run)));
        let data_plane = DataPlanePorts::bind(&config.dps).await?;
        let (front_out, front) = oneshot::channel();
        let mut api_server = JoinSet::new();
        api_server.spawn_on(tenure_api::serve(listener, when_in_a_cluster(front), settings.clone()), &host.data);
        let waiting = settings.health.waiting.clone();
        let waiting = WaitHook::new(move |why| drop(waiting.send_replace(why.to_owned())));
        let transport = AdmittingTransport::over(engine::transport(settings.identity.as_ref()));
        let (engine, inbox) = Engine::start(config, transport.clone(), waiting, &control).await?;

        let metrics = Metrics::new(config.metric_labels.clone(), clock::now);
        let spool = Arc::new(SpoolDir::new(config.spool.clone(), config.data.clone(), host.data.clone()));
        let startup = Startup {
            config,
            settings,
            sources,
            engine,
            transport,
            spool,
            metrics,
            control,
            data,
            data_runtime: host.data,
            shard: Arc::new(tasks.0.world(host.shard)),
            databases: (host.databases.clone(), Arc::new(tasks.0.world(host.databases))),
        };
        let record = record(config, &dir, random_holder(), api_address, startup.engine.peer());
        let (running, neighbourhood) = startup.start_node(record, inbox)?;
        tenure_director::node::start(
            config,
            api_address,
            &startup.settings,
            running.node().clone(),
            &*startup.control,
        )?;
        let front = match running.backend() {
            Some(backend) => {
                startup.transport.follow(backend);
                running.reconcile_catalogs(move |status| neighbourhood.broadcast_catalog(status));
                startup.start_server_tasks(backend, documents);
                for (name, settings) in &config.notify {
                    running.report_incidents(notify::receiver(name, settings)?);
                }
                startup.start_data_plane(&running, backend, data_plane);
                Front::Server(backend.clone())
            }
            None => startup.relay(&running)?,
        };
        front_out.send(front).map_err(|_| StartError(NodeFailure::ApiStopped.to_string()))?;
        info!(node = %config.name, api = %api_address, role = ?config.role, "node started");
        let (engine, spool, is_ephemeral) = (startup.engine, startup.spool, config.ephemeral);
        let (shutdown_timeout, requests) = (config.shutdown_timeout, startup.settings.health.requests);
        Ok(HostedNode {
            tasks,
            api_server,
            api_address,
            running,
            requests,
            engine,
            is_ephemeral,
            shutdown_timeout,
            spool,
            _dir: dir,
        })
    }

    /// Returns the address on which the HTTP API listens.
    pub fn api_address(&self) -> SocketAddr {
        self.api_address
    }

    /// Returns the interface for reading and changing the cluster, or `None` if the node is a worker.
    pub fn backend(&self) -> Option<&Arc<ServerBackend>> {
        self.running.backend()
    }

    /// Waits until the node fails. The future may be dropped at any time.
    pub async fn failure(&mut self) -> NodeFailure {
        tokio::select! {
            why = self.tasks.0.fatal_error() => NodeFailure::Fatal(why),
            address = self.engine.replaced() => NodeFailure::ClusterReplaced(address),
            Some(ended) = self.api_server.join_next() => {
                error!(?ended, "the API server stopped unexpectedly; handing over flows and shutting down");
                NodeFailure::ApiStopped
            }
        }
    }

    /// Hands over the node's flows and stops all its tasks. Afterwards another node can use its ports and its data
    /// directory.
    pub async fn stop(mut self) {
        let deadline = self.deadline_from_now();
        self.hand_over(deadline).await;
        self.stop_store(deadline).await;
        let stopped = async {
            self.api_server.shutdown().await;
            futures_util::future::join_all(self.tasks.0.cancel()).await;
            self.spool.close().await;
        };
        if timeout(FINAL_CLEANUP_TIMEOUT, stopped).await.is_err() {
            warn!("a task of the stopped node is blocking its thread; it will be cancelled when it yields");
        }
    }

    /// Returns the deadline of a shutdown that begins now.
    pub fn deadline_from_now(&self) -> ShutdownDeadline {
        ShutdownDeadline::new(clock::now(), self.shutdown_timeout)
    }

    /// The first step of [`HostedNode::stop`]: hands over as many flows and backlogs as the deadline allows, and lets
    /// open requests finish.
    pub async fn hand_over(&self, deadline: ShutdownDeadline) {
        let limit = time_until(deadline.reading_ends_at());
        let finished = timeout(limit, self.requests.shut_down(limit));
        let requests = async {
            if finished.await.is_err() {
                warn!("some requests are still open, and are cut off; to allow more time, raise --shutdown-timeout");
            }
        };
        if self.running.hand_over(deadline, self.engine.transfer_leadership(), requests).await {
            info!("finished handing over this node's flows");
        } else {
            warn!(
                "handover timed out; the remaining flows will fail over to other nodes; to allow more time, raise \
                 --shutdown-timeout, which is {:?}",
                self.shutdown_timeout
            );
        }
        let mut passing = pin!(maybe_done(self.running.pass_backlogs(deadline)));
        let _either = timeout(time_until(deadline.reading_ends_at()), &mut passing).await;
        // Leave the Raft group last, because this node's copy of the store receives no more updates afterwards.
        if self.is_ephemeral {
            tokio::join!(self.engine.leave(time_until(deadline.cleanup_ends_at())), &mut passing);
        }
        passing.await;
    }

    /// The second step of [`HostedNode::stop`]: stops the store. Drop the node afterwards.
    pub async fn stop_store(&self, deadline: ShutdownDeadline) {
        self.tasks.0.begin_shutdown();
        drop(timeout(time_until(deadline.exit_begins_at()).min(FINAL_CLEANUP_TIMEOUT), self.engine.shutdown()).await);
    }

    /// Stops the flows of a worker whose cluster is gone. No node is left to hand them over to.
    pub async fn abandon(self) {
        let deadline = ShutdownDeadline::new(clock::now(), ABANDON_TIMEOUT);
        self.running.node().leave(true, false, deadline);
        let mut status = self.running.node().status();
        drop(timeout(FINAL_CLEANUP_TIMEOUT, status.wait_for(|status| status.left)).await);
        self.running.pass_backlogs(deadline).await;
    }
}

fn time_until(moment: Moment) -> Duration {
    moment.since(clock::now())
}

impl fmt::Display for NodeFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeFailure::ClusterReplaced(address) => write!(
                f,
                "the servers of this worker's cluster are gone, and {address} belongs to another cluster; \
                 restart the worker to join that cluster"
            ),
            NodeFailure::ApiStopped => f.write_str("the API server stopped unexpectedly; see the log for the cause"),
            NodeFailure::Fatal(why) => f.write_str(why),
        }
    }
}

/// The values that the steps of a node's startup share, once its store has started.
struct Startup<'a> {
    config: &'a Config,
    settings: ApiSettings,
    sources: Sources,
    engine: Engine,
    transport: Arc<AdmittingTransport>,
    spool: Arc<SpoolDir>,
    metrics: Metrics,
    control: Arc<dyn Process>,
    data: Arc<dyn Process>,
    data_runtime: Handle,
    databases: (Handle, Arc<dyn Process>),
    shard: Arc<dyn Process>,
}

impl Startup<'_> {
    fn start_node(&self, record: Node, inbox: Option<AppInbox>) -> Result<(RunningNode, Neighbourhood), StartError> {
        let Startup { config, settings, engine, metrics, control, data, .. } = self;
        let store = Metered::over(engine.store(), metrics.clone(), config.timing.rpc_timeout);
        let read_model = (config.role != Role::Worker).then(ReadModel::default);
        let (push, recipients, neighbourhood) =
            status_push::start_sending(engine.clone(), control.clone(), read_model.clone());
        let (holder, identity) = (record.holder, settings.identity.clone());
        let setup = Setup {
            name: config.name.clone(),
            timing: config.timing,
            starts_per_second: config.starts_per_second,
            rng: Rng::from_seed(holder.0 as u64),
        };
        let neighbours = NeighbourClients::new(config.name.as_str(), identity.clone())
            .map_err(|error| StartError(format!("cannot set up requests to other nodes: {error}")))?;
        let mut builder = NodeBuilder::new(setup, record, store, Arc::clone(control), push)
            .data_world(Arc::clone(data))
            .shard_world(Arc::clone(&self.shard))
            .report_receivers(recipients)
            .meter(processors::of_this_process(), config.swap_interval)
            .metrics(metrics.clone())
            .read_sinks()
            .tails(settings.tails.clone())
            .backlogs(BacklogSettings {
                disk: Some(self.spool.clone()),
                spool_limit: config.spool_limit,
                ..BacklogSettings::default()
            })
            .parcel_transport(Arc::new(ParcelClient::new(neighbours)))
            .self_checks(
                settings.health.self_check.clone(),
                other_health(engine.clone(), Arc::clone(&self.transport), identity.clone()),
            )
            .wrapping_keys(move || match &identity {
                Some(identity) => WrappingKeys { keys: identity.sealing_keys(), in_clear: identity.is_open() },
                None => WrappingKeys::NONE,
            });
        if let Some(read_model) = read_model {
            builder = builder.server(self.server_parts(read_model, inbox, &neighbourhood));
        }
        let running = builder.start(|context| self.connectors(context, holder));
        settings.archives.connect(running.connectors().clone());
        settings.parcels.connect(running.parcel_receiver());
        if let (Some(view), Some(_)) = (&settings.store_view, &settings.identity) {
            view.connect(running.follow_access_records(settings.loopback_only));
        }
        Ok((running, neighbourhood))
    }

    fn connectors(&self, context: ConnectorContext<'_>, holder: Holder) -> ConnectSetup {
        let Startup { config, settings, .. } = self;
        let application = format!("tenure/{}/{:08x}", config.name, holder.0 as u32);
        let checkpoints = context.start_checkpoint_writer();
        let sinks = {
            // The sinks must spawn their tasks on the data path's threads.
            let _on = self.data_runtime.enter();
            let sinks = Sinks::new(&application, Arc::clone(&context.world))
                .with_database_threads(self.databases.0.clone(), self.databases.1.clone())
                .with_checkpoints(Arc::new(checkpoints))
                .with_outlets(settings.outlets.clone())
                .with_rejected_dir(config.data.join("rejected"))
                .with_body_files(BodyFileSettings::new(config.spool.clone(), config.spool_limit, config.data.clone()))
                .restricted(config.flow_access.clone())
                .reaching(approved_networks(config));
            Unsealing::wrap(sinks, context.keys.clone())
        };
        let sources =
            self.sources.clone().with_refresh_tokens(Arc::new(context.refresh_tokens)).fed_by(settings.inlets.clone());
        ConnectSetup { world: context.world, opener: Unsealing::wrap(sources, context.keys), sinks }
    }

    fn server_parts(
        &self,
        read_model: ReadModel,
        inbox: Option<AppInbox>,
        neighbourhood: &Neighbourhood,
    ) -> ServerParts {
        let (config, now) = (self.config, self.control.now());
        read_model.events().start(now, Calendar::new(now).unix_ms(now));
        let peers = inbox.map(|inbox| {
            // A capacity of one applies backpressure, so senders wait for the listener instead of filling a queue.
            let (events, received) = mpsc::channel(1);
            self.control.spawn(Box::pin(status_push::listen(inbox, events)));
            (received, Arc::new(neighbourhood.clone()) as Arc<dyn Neighbours>)
        });
        let commands = ExecList::new(config.exec.clone());
        ServerParts {
            read_model,
            engine: Arc::new(self.engine.clone()),
            coordinator: Settings { swap_interval: config.swap_interval, ..Settings::default() },
            peers,
            rows: Arc::new(
                RowSources::new(commands, config.flow_access.clone(), http::aws(AWS_CONNECT_TIMEOUT))
                    .reaching(approved_networks(config)),
            ),
            is_data_plane: config.dps.listen.is_some(),
        }
    }

    fn start_server_tasks(&self, backend: &Arc<ServerBackend>, documents: LoadedDocuments) {
        self.control.spawn(Box::pin(bootstrap_cluster(Arc::clone(&backend.store))));
        self.control.spawn(Box::pin(Arc::clone(&backend.keys).follow()));
        if let Engine::Journal(_) = self.engine {
            self.data.spawn(Box::pin(losses::watch(Arc::clone(backend))));
        }
        self.control.spawn(Box::pin(first_documents::apply(Arc::clone(backend), documents)));
    }

    fn start_data_plane(&self, running: &RunningNode, backend: &Arc<ServerBackend>, ports: DataPlanePorts) {
        let control_planes = ControlPlanes::new(backend.clone(), self.config.dps.clone());
        running.notify_control_planes(
            self.config.dps.fail_after,
            tenure_dataspace::callback::sender(Arc::clone(&control_planes)),
        );
        running.renew_tokens(tenure_dataspace::renewer::sender(&self.config.dps));
        self.data.spawn(Box::pin(tenure_dataspace::register::keep_registered(Arc::clone(&control_planes))));
        if self.config.dps.data.is_some() {
            running.register_gateway();
        }
        let access = self.config.flow_access.clone();
        let signaling = ports.serve(backend.clone(), control_planes, self.settings.clone(), access);
        critical_task::spawn(&self.data, "the data plane server", signaling);
    }

    /// Builds a worker's API front end, which relays requests to a server.
    fn relay(&self, running: &RunningNode) -> Result<Front, StartError> {
        let name = &self.config.name;
        let addresses = servers::follow(running.watcher("the node records", vec![keys::NODES.into()]), &*self.control);
        let servers: Servers = Arc::new(move || Box::pin(std::future::ready(addresses())));
        let neighbours = NeighbourClients::new(name.as_str(), self.settings.identity.clone())
            .map_err(|error| StartError(format!("cannot set up relaying of API requests to the servers: {error}")))?;
        let (registry, node, engine) = (self.metrics.registry(), running.node().clone(), self.engine.clone());
        let ready: Readiness = Arc::new(move || standing::check(&node, &engine));
        let node = running.node().clone();
        let own: OwnFlows = Arc::new(move |flow| Box::pin(node.own_flow(flow)));
        Ok(Front::Relay(Box::new(Relay::new(name.clone(), servers, registry, ready, own, neighbours))))
    }
}

/// Waits for the backend that handles API requests. Never completes if the node shuts down before it has joined a
/// cluster.
async fn when_in_a_cluster(front: oneshot::Receiver<Front>) -> Front {
    match front.await {
        Ok(front) => front,
        Err(_) => std::future::pending().await,
    }
}

/// Creates the cluster record, unless it already exists.
async fn bootstrap_cluster(store: Arc<dyn Store>) {
    let txn = lineage::bootstrap(random_holder().to_string(), restore_times::clock());
    loop {
        match store.commit(txn.clone()).await {
            Committed::Done(_) | Committed::Refused(_) => return,
            Committed::Unavailable(_) | Committed::Unknown(_) => tokio::time::sleep(Duration::from_millis(300)).await,
        }
    }
}

fn record(config: &Config, dir: &DataDir, holder: Holder, api: SocketAddr, peer: Option<String>) -> Node {
    Node {
        holder,
        boot: data_dir::boot(),
        data_dir_id: dir.identity().to_owned(),
        api: config.advertised_address(api),
        peer,
        runs_flows: config.role != Role::Server,
        labels: config.labels.clone(),
        capacity: config.capacity,
        leaving: false,
        suspected: false,
        self_check: None,
        features: built_features(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        lease: 0,
    }
}

fn built_features() -> Features {
    let all = [
        ("decode", cfg!(feature = "decode")),
        ("kafka", cfg!(feature = "kafka")),
        ("mqtt", cfg!(feature = "mqtt")),
        ("nats", cfg!(feature = "nats")),
    ];
    let sources = all.into_iter().filter_map(|(name, is_built)| is_built.then_some(name));
    Features::named(sources.chain(built::built_kinds()))
}

/// Returns a function that adds three facts to the node's self-check results: whether the node has found another
/// cluster, which nodes it has refused, and when its certificate expires.
fn other_health(
    engine: Engine,
    transport: Arc<AdmittingTransport>,
    identity: Option<Arc<Identity>>,
) -> impl Fn(SelfCheck) -> SelfCheck + Send + Sync {
    move |checks| SelfCheck {
        other_cluster: engine.other_cluster(),
        refused: transport.refused_nodes(),
        certificate_expires: identity.as_ref().and_then(|identity| identity.now().certificate_expires),
        ..checks
    }
}

fn approved_networks(config: &Config) -> ApprovedNetworks {
    let own = [config.api, config.peer].into_iter().chain(config.dps.listen).chain(config.dps.data);
    ApprovedNetworks::new(config.reach.iter().map(|network| network.0).collect(), own.map(|it| it.port()).collect())
}
