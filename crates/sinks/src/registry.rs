//! The registry of a node's sinks. A *hub* owns the connections to one sink address, and all flows with that address
//! share it. A hub stays open as long as any flow holds a handle to it.

use std::{
    collections::{BTreeMap, HashMap},
    path::PathBuf,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::{Mutex, MutexGuard};
use tenure_connector::{
    outlets::Outlets,
    push::{Checkpoints, PushSink},
    sink::{FenceStates, FlowSink, Hub, SinkOpener, driver::Driven, label::SinkLabel},
    world::World,
};
use tenure_document::{
    flow::{
        Reason, Spec,
        reason::Code,
        spec::{Codec, Database, HostField, Sink},
    },
    id::FlowId,
};
use tenure_net::{
    http::HttpClient,
    reach::{ApprovedNetworks, Reach},
};
use tenure_system::access::FlowAccess;
use tokio::runtime::Handle;

pub use crate::http::BodyFileSettings;
use crate::{
    blocking::BlockingPool,
    budget::Budgets,
    built,
    database::{DatabaseHub, DatabaseKind, HubSettings},
    http::{BodyFiles, HttpReceiver, Upload},
    rejected_file::WithRejectedFile,
    rejections::RejectionStreaks,
    serve::ServeSink,
    stdout::StdoutHub,
};

/// Timeout for reading a sink's address from its files before a fence query. The timeout is short because fence queries
/// can be frequent: a node that cannot confirm its session repeats them every second.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(2500);

/// The sinks of one node.
pub struct Sinks(Arc<Registry>);

struct Registry {
    application_name: Box<str>,
    world: Arc<dyn World>,
    runtime: Handle,
    /// Where the databases' tasks run, if not on `runtime`.
    database_threads: OnceLock<(Handle, Arc<dyn World>)>,
    blocking: BlockingPool,
    budgets: Budgets,
    rejections: RejectionStreaks,
    http: HttpClient,
    checkpoints: OnceLock<Arc<dyn Checkpoints>>,
    rejected_dir: OnceLock<PathBuf>,
    body_files: OnceLock<Arc<BodyFiles>>,
    outlets: OnceLock<Outlets>,
    access: OnceLock<FlowAccess>,
    networks: OnceLock<ApprovedNetworks>,
    /// A lock that is held while a sink's shared connections are set up, so that they are never set up twice for one
    /// address. The setup may read files.
    starting: Mutex<()>,
    /// The open sink connections that flows share. Hold this lock only briefly, because async tasks take it too.
    open: Mutex<Open>,
}

/// The open sink connections that flows share, keyed by database address.
#[derive(Default)]
struct Open {
    /// The hubs by their kind of database, their address and what that may resolve to.
    databases: HashMap<(&'static str, String, Reach), Weak<dyn DatabaseHub>>,
    stdout: Weak<StdoutHub>,
    /// Caches the shared sink connections by the address as written in a flow document, before secrets and symbolic
    /// links are resolved. Each entry points to the connections that the address last resolved to.
    by_spec_address: HashMap<Database, Weak<dyn Hub>>,
}

impl Sinks {
    /// Creates the registry. No sink is accessed before a flow claims its fence.
    ///
    /// `application_name` labels this process's PostgreSQL connections, and is visible to database operators. When
    /// another connection blocks a claim, Tenure uses that connection's label to recognise a frozen Tenure process. The
    /// name must start with `tenure/` and be different in every process, such as `tenure/node-1/5f3a9c01`.
    ///
    /// Must be called inside a Tokio runtime. The sinks' background tasks will run on that runtime.
    pub fn new(application_name: &str, world: Arc<dyn World>) -> Sinks {
        Sinks(Arc::new(Registry {
            application_name: application_name.into(),
            world,
            runtime: Handle::current(),
            database_threads: OnceLock::new(),
            blocking: BlockingPool::default(),
            budgets: Budgets::default(),
            rejections: RejectionStreaks::default(),
            http: HttpClient::default(),
            checkpoints: OnceLock::new(),
            rejected_dir: OnceLock::new(),
            body_files: OnceLock::new(),
            outlets: OnceLock::new(),
            access: OnceLock::new(),
            networks: OnceLock::new(),
            starting: Mutex::default(),
            open: Mutex::default(),
        }))
    }

    /// Runs the transactions on a runtime that no flow uses. `world` must spawn its tasks there.
    ///
    /// A transaction passes through several tasks for each statement. If each of them had to wait behind thousands of
    /// busy flows, the database would end the transaction as idle, and nothing would be stored.
    #[must_use]
    pub fn with_database_threads(self, runtime: Handle, world: Arc<dyn World>) -> Sinks {
        self.0.database_threads.get_or_init(|| (runtime, world));
        self
    }

    /// Sets the storage for the positions of sinks that cannot store their own.
    #[must_use]
    pub fn with_checkpoints(self, checkpoints: Arc<dyn Checkpoints>) -> Sinks {
        self.0.checkpoints.get_or_init(|| checkpoints);
        self
    }

    /// Sets the directory for the rejected records of sinks that have no table for them.
    #[must_use]
    pub fn with_rejected_dir(self, dir: PathBuf) -> Sinks {
        self.0.rejected_dir.get_or_init(|| dir);
        self
    }

    /// Sets the disk space for the bodies that `http` sinks with `chunked: false` must measure before they send them.
    #[must_use]
    pub fn with_body_files(self, settings: BodyFileSettings) -> Sinks {
        self.0.body_files.get_or_init(|| Arc::new(BodyFiles::new(settings, self.0.runtime.clone())));
        self
    }

    /// Sets the registry through which readers reach the flows with a `serve` sink.
    #[must_use]
    pub fn with_outlets(self, outlets: Outlets) -> Sinks {
        self.0.outlets.get_or_init(|| outlets);
        self
    }

    /// Restricts the environment variables and files that flows may use.
    #[must_use]
    pub fn restricted(self, access: FlowAccess) -> Sinks {
        self.0.access.get_or_init(|| access);
        self
    }

    /// Sets the private networks in which a row may choose a database.
    #[must_use]
    pub fn reaching(self, networks: ApprovedNetworks) -> Sinks {
        self.0.networks.get_or_init(|| networks);
        self
    }

    /// Returns the flow's handle to its sink, like [`SinkOpener::open`] but on the calling thread. May block, so do not
    /// call it on an async worker thread.
    ///
    /// # Errors
    /// Fails if a secret is not set or the address is invalid.
    pub fn handle(&self, spec: &Spec) -> Result<Arc<dyn FlowSink>, Reason> {
        self.0.handle(spec)
    }
}

impl Registry {
    fn opened(&self) -> MutexGuard<'_, Open> {
        // A panic while the lock was held cannot have left these maps of weak pointers inconsistent.
        self.open.lock()
    }

    /// Returns the hub for the flow's database, and starts it if none is open.
    fn database(&self, spec: &Spec) -> Result<Arc<dyn DatabaseHub>, Reason> {
        let (sink, networks) = (&spec.sink, self.networks.get_or_init(ApprovedNetworks::default));
        let reach = Reach::of_flow(spec, &[HostField::Sink], networks);
        let found = built::find(sink.kind()).zip(sink.database());
        let (kind, database) = found.ok_or_else(|| built::not_built(sink.kind()))?;
        let hub = self.shared(kind, &database, reach).map_err(|reason| SinkLabel(sink).annotate(&reason))?;
        self.remember(database, hub.clone());
        Ok(hub)
    }

    fn shared(
        &self,
        kind: &dyn DatabaseKind,
        database: &Database,
        reach: Reach,
    ) -> Result<Arc<dyn DatabaseHub>, Reason> {
        let key = (kind.kind(), kind.address(database)?, reach.clone());
        let held = || self.opened().databases.get(&key).and_then(Weak::upgrade);
        if let Some(hub) = held() {
            return Ok(hub);
        }
        let _starting = self.starting.lock();
        if let Some(hub) = held() {
            return Ok(hub);
        }
        let (runtime, world) = self.database_threads.get_or_init(|| (self.runtime.clone(), Arc::clone(&self.world)));
        let (Registry { application_name, budgets, .. }, world, _guard) = (self, Arc::clone(world), runtime.enter());
        let hub = kind.start(HubSettings { database, address: &key.1, reach, application_name, budgets, world })?;
        let hubs = &mut self.opened().databases;
        hubs.retain(|_, hub| hub.strong_count() > 0);
        hubs.insert(key, Arc::downgrade(&hub));
        Ok(hub)
    }

    fn remember(&self, database: Database, hub: Arc<dyn Hub>) {
        let mut open = self.opened();
        if open.by_spec_address.insert(database, Arc::downgrade(&hub)).is_none() {
            open.by_spec_address.retain(|_, hub| hub.strong_count() > 0);
        }
    }

    fn stdout(&self) -> Arc<StdoutHub> {
        let mut open = self.opened();
        open.stdout.upgrade().unwrap_or_else(|| {
            let hub = Arc::new(StdoutHub::start(Arc::clone(&self.world)));
            open.stdout = Arc::downgrade(&hub);
            hub
        })
    }

    /// Opens the flow's sink. This reads files and may block, so do not call it on an async worker thread.
    fn handle(&self, spec: &Spec) -> Result<Arc<dyn FlowSink>, Reason> {
        self.check_access(&spec.sink)?;
        let sink = self.bare_handle(spec)?;
        Ok(match self.rejected_dir.get().filter(|_| !spec.sink.has_tables() && sink.driver().is_none()) {
            Some(dir) => Arc::new(WithRejectedFile::new(sink, dir, &spec.id)),
            None => sink,
        })
    }

    fn bare_handle(&self, spec: &Spec) -> Result<Arc<dyn FlowSink>, Reason> {
        let _guard = self.runtime.enter();
        Ok(match &spec.sink {
            Sink::Serve(sink) => {
                let (outlets, dir) = (self.outlets.get_or_init(Outlets::default), self.rejected_dir.get().cloned());
                Arc::new(Driven(Arc::new(ServeSink::new(sink, outlets.clone(), dir, Arc::clone(&self.world))?)))
            }
            Sink::Http(sink) if matches!(spec.codec, Codec::Bytes(_)) => {
                let receiver = HttpReceiver::new(sink, &spec.codec, self.http.clone(), Arc::clone(&self.world))?;
                let no_spool = || Reason::new(Code::SinkRefuses, "`chunked: false` needs a node's spool directory");
                let files = (!sink.chunked).then(|| self.body_files.get().cloned().ok_or_else(no_spool)).transpose()?;
                Arc::new(Driven(Arc::new(Upload(Arc::new(receiver), files))))
            }
            Sink::Http(sink) => {
                let checkpoints = self.checkpoints.get().cloned();
                let checkpoints = checkpoints.ok_or_else(|| {
                    Reason::new(
                        Code::SinkRefuses,
                        "an http sink stores its position in the cluster, so this flow cannot run outside a \
                         cluster",
                    )
                })?;
                let receiver = HttpReceiver::new(sink, &spec.codec, self.http.clone(), Arc::clone(&self.world))?;
                Arc::new(PushSink::new(spec, Box::new(receiver), checkpoints, Arc::clone(&self.world)))
            }
            Sink::Stdout(_) => Arc::new(self.stdout().handle()),
            _ => self.database(spec)?.handle(spec, self.rejections.clone()),
        })
    }

    fn check_access(&self, sink: &Sink) -> Result<(), Reason> {
        self.access.get().map_or(Ok(()), |access| access.check_sink(sink))
    }

    fn hub(&self, spec: &Spec) -> Result<Arc<dyn Hub>, Reason> {
        self.check_access(&spec.sink)?;
        let _guard = self.runtime.enter();
        // The other sinks have no fences. The hub of stdout reports that for every flow, so they all use it.
        Ok(if spec.sink.capabilities().is_fenced() { self.database(spec)? } else { self.stdout() })
    }

    /// Finds the shared sink connections that these flows use. Open connections are looked up by the address as written
    /// in the flow document, so that no secret file has to be read.
    async fn find(
        self: &Arc<Self>,
        database: Option<Database>,
        spec: Arc<Spec>,
        flows: Vec<FlowId>,
    ) -> (Vec<FlowId>, Result<Arc<dyn Hub>, Reason>) {
        let known = database.and_then(|database| self.opened().by_spec_address.get(&database).and_then(Weak::upgrade));
        if let Some(hub) = known {
            return (flows, Ok(hub));
        }
        let registry = Arc::clone(self);
        let hub = tokio::select! {
            hub = self.blocking.clone().run(move || registry.hub(&spec)) => hub,
            () = self.world.sleep(RESOLVE_TIMEOUT) => Err(Reason::new(
                Code::SinkUnreachable,
                "timed out reading the files that hold the sink's address; check the disk that they are on",
            )),
        };
        (flows, hub)
    }
}

impl SinkOpener for Sinks {
    fn open(&self, spec: Arc<Spec>) -> BoxFuture<'static, Result<Arc<dyn FlowSink>, Reason>> {
        let registry = Arc::clone(&self.0);
        Box::pin(self.0.blocking.clone().run(move || registry.handle(&spec)))
    }

    /// Reads the fences of these flows from their sinks. If a sink does not respond, only the flows that use
    /// that sink get an error. If a sink is already open, the files that hold its address are not read again.
    fn read_fences(&self, flows: Vec<(FlowId, Arc<Spec>)>) -> BoxFuture<'static, FenceStates> {
        let registry = Arc::clone(&self.0);
        Box::pin(async move {
            let mut places: HashMap<Option<Database>, (Arc<Spec>, Vec<FlowId>)> = HashMap::new();
            for (flow, spec) in flows {
                places.entry(spec.sink.database()).or_insert_with(|| (spec, Vec::new())).1.push(flow);
            }
            let found = places.into_iter().map(|(database, (spec, flows))| registry.find(database, spec, flows));
            let mut tokens = FenceStates::new();
            let mut hubs: Vec<(Arc<dyn Hub>, Vec<FlowId>)> = Vec::new();
            for (flows, hub) in join_all(found).await {
                match hub {
                    Err(reason) => tokens.extend(flows.into_iter().map(|flow| (flow, Err(reason.clone())))),
                    Ok(hub) => match hubs.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &hub)) {
                        Some((_, more)) => more.extend(flows),
                        None => hubs.push((hub, flows)),
                    },
                }
            }
            let results = join_all(hubs.into_iter().map(|(hub, flows)| read_hub_fences(hub, flows))).await;
            tokens.extend(results.into_iter().flatten());
            tokens
        })
    }
}

async fn read_hub_fences(hub: Arc<dyn Hub>, flows: Vec<FlowId>) -> FenceStates {
    let fences = hub.read_fences(flows.clone()).await;
    let result = |flow: FlowId| match &fences {
        Ok(fences) => (flow.clone(), Ok(fences.get(&flow).copied())),
        Err(reason) => (flow, Err(reason.clone())),
    };
    flows.into_iter().map(result).collect::<BTreeMap<_, _>>()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tenure_document::{flow::Document, moment::Moment};

    use super::*;

    struct NoTimeouts;

    impl World for NoTimeouts {
        fn now(&self) -> Moment {
            Moment(0)
        }
        fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
            Box::pin(std::future::pending())
        }
        fn spawn(&self, task: BoxFuture<'static, ()>) {
            drop(tokio::spawn(task));
        }
    }

    #[test]
    fn opening_a_sink_does_not_block_the_calling_thread() {
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(secret.path(), "postgres://nobody@127.0.0.1:1/none").unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_all().build();
        runtime.unwrap().block_on(async {
            // While the only blocking thread is occupied, the sink could only be opened on this thread.
            let (release, released) = std::sync::mpsc::channel::<()>();
            let occupied = tokio::task::spawn_blocking(move || released.recv());
            let sinks = Sinks::new("tenure/test/1", Arc::new(NoTimeouts));
            let mut opening = sinks.open(spec_with_secret(secret.path()));
            assert!((&mut opening).now_or_never().is_none());
            release.send(()).unwrap();
            occupied.await.unwrap().unwrap();
            assert!(opening.await.is_ok());
        });
    }

    #[test]
    fn no_task_of_a_database_waits_behind_the_flows() {
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(secret.path(), "postgres://nobody@127.0.0.1:1/none").unwrap();
        let [flows, databases] = [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().build().unwrap());
        let _sink = flows.block_on(async {
            let sinks = Sinks::new("tenure/test/1", Arc::new(NoTimeouts))
                .with_database_threads(databases.handle().clone(), Arc::new(NoTimeouts));
            sinks.open(spec_with_secret(secret.path())).await.unwrap()
        });
        assert_eq!([&flows, &databases].map(|it| it.metrics().num_alive_tasks() > 0), [false, true]);
    }

    fn spec_with_secret(secret: &std::path::Path) -> Arc<Spec> {
        let text = format!(
            r#"{{"id": "f", "source": {{"tcp": {{"address": "x:1"}}}}, "codec": {{"ndjson": {{}}}},
                 "sink": {{"postgres": {{"url": {{"file": "{}"}}, "table": "t", "columns": {{"seq": "/seq"}}}}}}}}"#,
            secret.display()
        );
        Arc::new(serde_json::from_str::<Document>(&text).unwrap().check().unwrap())
    }

    #[tokio::test]
    async fn reading_fences_from_an_open_sink_does_not_read_its_secret_file_again() {
        let secret = tempfile::NamedTempFile::new().unwrap();
        // Nothing listens on port 1, so every connection attempt fails.
        std::fs::write(secret.path(), "postgres://nobody@127.0.0.1:1/none").unwrap();
        let spec = spec_with_secret(secret.path());
        let sinks = Sinks::new("tenure/test/1", Arc::new(NoTimeouts));
        let flow = FlowId::new("f").unwrap();
        let result = async || sinks.read_fences(vec![(flow.clone(), Arc::clone(&spec))]).await.remove(&flow).unwrap();
        let handle = sinks.open(Arc::clone(&spec)).await.unwrap();
        drop(secret);
        assert_eq!(result().await.unwrap_err().code, Code::SinkUnreachable);
        drop(handle);
        assert_eq!(result().await.unwrap_err().code, Code::SecretMissing);
    }
}
