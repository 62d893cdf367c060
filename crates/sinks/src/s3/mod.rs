//! The sink that writes Parquet files to S3. [`tenure_flow_rules::files`] describes the protocol.

mod archive;
mod claim;
mod column;
mod damage;
mod file;
mod gaps;
mod handle;
mod log;
mod multipart;
mod probe;
mod reader;
mod rejected;
mod store;
mod upkeep;
mod upload;

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use futures_util::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use tenure_codec::record::Cell;
use tenure_connector::{
    sink::{FenceState, FlowSink, Hub, ledger::Ledger, nonce_rng},
    world::World,
};
use tenure_document::{
    flow::{
        Reason, Spec,
        spec::{Column, Database, ParquetType, Secret, Sink},
    },
    id::FlowId,
};
use tenure_system::secret;
use tokio::sync::OnceCell;

pub use self::reader::S3Reader;
use self::{
    archive::S3Archive,
    column::{ColumnValues, precision},
    handle::FlowFiles,
    log::FileLog,
    store::{NODE_LIMITS, ObjectStore},
};
use crate::{
    convert::round::with_rounded,
    database::{DatabaseHub, DatabaseKind, HubSettings},
    handle::DatabaseSink,
    rejections::RejectionStreaks,
};

pub(crate) struct S3Sinks;

impl DatabaseKind for S3Sinks {
    fn kind(&self) -> &'static str {
        "s3"
    }

    fn address(&self, database: &Database) -> Result<String, Reason> {
        let Database::S3(mut location) = database.clone() else { unreachable!("the sink was chosen by its kind") };
        for key in location.keys.iter_mut().flat_map(|(id, secret)| [id, secret]) {
            *key = Secret::Value(secret::resolve(key)?);
        }
        Ok(serde_json::to_string(&location).expect("a location consists of strings"))
    }

    fn start(&self, settings: HubSettings<'_>) -> Result<Arc<dyn DatabaseHub>, Reason> {
        let HubSettings { address, world, .. } = settings;
        let location = serde_json::from_str(address).expect("the address is a location");
        let store = Arc::new(ObjectStore::new(&location, NODE_LIMITS)?);
        let archive = S3Archive { store: Arc::clone(&store), world: Arc::clone(&world) };
        let ledger = Ledger::new(Box::new(archive), Arc::clone(&world));
        let hub = Arc::new(S3Hub { store, world, ledger, probed: OnceCell::new(), flows: Mutex::default() });
        hub.world.spawn(Box::pin(upkeep::run(Arc::downgrade(&hub), Arc::clone(&hub.world))));
        Ok(hub)
    }

    fn check_value(&self, name: &str, column: &Column, cell: Cell<'_>, empty_as_null: bool) -> Result<(), String> {
        let kind = ParquetType::named(column.sql_type()).unwrap_or(ParquetType::Text);
        let mut values = ColumnValues::with_capacity(kind, 1);
        let pushed = with_rounded(cell, precision(kind, column), |cell| values.push(cell, empty_as_null));
        pushed.map_err(|why| format!("column {name}: {why}"))
    }
}

/// What the flows with one prefix and one set of keys share.
struct S3Hub {
    store: Arc<ObjectStore>,
    world: Arc<dyn World>,
    ledger: Ledger,
    /// Set once the store has shown that it enforces conditional writes.
    probed: OnceCell<()>,
    /// The handles that have claimed a flow in order to run it.
    flows: Mutex<Vec<Weak<FlowFiles>>>,
}

impl S3Hub {
    fn add_flow(&self, flow: Weak<FlowFiles>) {
        self.flows.lock().push(flow);
    }

    fn open_flows(&self) -> Vec<Weak<FlowFiles>> {
        let mut flows = self.flows.lock();
        flows.retain(|flow| flow.strong_count() > 0);
        flows.clone()
    }
}

impl DatabaseHub for S3Hub {
    fn handle(self: Arc<Self>, spec: &Spec, rejections: RejectionStreaks) -> Arc<dyn FlowSink> {
        let Sink::S3(sink) = &spec.sink else { unreachable!("the hub was chosen by the sink's kind") };
        DatabaseSink::open(FlowFiles::new(self, spec, sink), spec, rejections)
    }
}

impl Hub for S3Hub {
    /// Each fence costs a request, and the node waits less than a second for the fences of all sinks. So only a random
    /// sample of many flows is read. A flow that was taken over and is left out here is fenced at its next file.
    fn read_fences(&self, mut flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, FenceState>, Reason>> {
        let store = Arc::clone(&self.store);
        Box::pin(async move {
            let (first, store) = (nonce_rng().below(flows.len().max(1) as u64), &*store);
            flows.rotate_left(first as usize);
            let permits = Vec::from_iter(flows.iter().map_while(|_| store.limits.fence_reads.try_acquire().ok()));
            let reads = Vec::from_iter(flows[..permits.len()].iter().map(|flow| FileLog::new(store, flow).state()));
            let states = try_join_all(reads).await?;
            let fences =
                states.into_iter().map(|state| state.map(|(it, _)| FenceState { token: it.token, seq: it.seq }));
            Ok(flows.into_iter().zip(fences).filter_map(|(flow, fence)| Some((flow, fence?))).collect())
        })
    }
}
