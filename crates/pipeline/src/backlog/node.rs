//! The state that all backlogs of a node share.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenure_connector::world::World;
use tenure_document::{flow::Spec, id::FlowId, moment::Rng};
use tenure_flow_rules::{
    backlog::{BacklogStatus, PauseDetector, doubtful_until},
    continuity::WallTime,
    gap::SinkTime,
    grant::Grant,
};
use tokio::sync::{Notify, mpsc, oneshot};

use super::{
    block_index::DiskBlock,
    flow::{FlowBacklog, Holding, SharedBacklog},
    inherited::Awaited,
    status::NodeBacklogs,
    stored::{Offset, RecordHead, StretchKey},
    stretch::BlockMemory,
};
use crate::spool::{
    SpoolDisk, format,
    log::{in_time, read_with_retries},
};

/// Adopted entries use up the room for backlogs only beyond this size, which is also the limit for all windows.
const MAX_EXEMPT_ADOPTED_BYTES: u64 = 256 * 1024 * 1024;

/// The backlogs of one node. Clones share the same state.
#[derive(Clone)]
pub struct Backlogs(pub(super) Arc<NodeState>);

pub(super) struct NodeState {
    pub(super) world: Arc<dyn World>,
    pub(super) flows: Mutex<BTreeMap<FlowId, SharedBacklog>>,
    /// See [`Backlogs::set_direct`].
    pub(super) direct: Mutex<BTreeSet<FlowId>>,
    pub(super) memory: Arc<BlockMemory>,
    pub(super) memory_limit: u64,
    /// How many more bytes the spool takes.
    pub(super) spool_room: AtomicU64,
    pub(super) is_recovering: AtomicBool,
    pub(super) dropped: AtomicU64,
    pub(super) damaged_bytes: AtomicU64,
    pub(super) status: Mutex<Arc<NodeBacklogs>>,
    pub(super) rng: Mutex<Rng>,
    pub(super) pauses: Mutex<PauseDetector>,
    /// The flows whose writes wait for an announcement. See [`Backlogs::announcements_needed`].
    pub(super) unannounced: Mutex<BTreeSet<FlowId>>,
    pub(super) has_merging: Notify,
    disk: Option<Arc<dyn SpoolDisk>>,
    requests: mpsc::UnboundedSender<SaveRequest>,
}

/// Asks the spooler to save flows at once. Dropping the request completes it.
pub(super) struct SaveRequest {
    pub(super) flows: Vec<SharedBacklog>,
    pub(super) scope: SaveScope,
    _done: oneshot::Sender<()>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum SaveScope {
    States,
    StatesAndEntries,
    /// The process may be about to exit, so also remove finished segments, even if the disk has just failed. A full disk
    /// has no other way to record that their entries are stored.
    BeforeExit,
}

/// The backlog of a flow that this node holds.
#[derive(Clone)]
pub(crate) struct HeldBacklog {
    pub(super) node: Backlogs,
    pub(super) flow: SharedBacklog,
}

impl HeldBacklog {
    /// Applies the flow's document to the entries of its source, so that a correction survives a later edit of the source.
    pub(crate) fn follow_document(&self, spec: &Spec) {
        for stretch in &mut self.flow.lock().stretches {
            if stretch.state.document.follow(spec) {
                stretch.change();
            }
        }
    }

    /// Notes when the previous holder, which may have been running until this holder's claim, last wrote to the sink.
    pub(crate) fn note_rival(&self, last_write: SinkTime) {
        if let Some(holding) = &mut self.flow.lock().holding {
            let last_write = last_write.saturating_mul(1000);
            holding.doubtful_until = holding.reading_since.and_then(|since| doubtful_until(since, last_write));
        }
    }
}

impl Backlogs {
    pub(super) fn empty(
        world: Arc<dyn World>,
        memory_limit: u64,
        disk: Option<Arc<dyn SpoolDisk>>,
        rng: Rng,
    ) -> (Backlogs, mpsc::UnboundedReceiver<SaveRequest>) {
        let (requests, receiver) = mpsc::unbounded_channel();
        let state = NodeState {
            world,
            flows: Mutex::default(),
            direct: Mutex::default(),
            memory: Arc::default(),
            memory_limit,
            spool_room: AtomicU64::new(0),
            is_recovering: AtomicBool::new(disk.is_some()),
            dropped: AtomicU64::new(0),
            damaged_bytes: AtomicU64::new(0),
            status: Mutex::default(),
            rng: Mutex::new(rng),
            pauses: Mutex::default(),
            unannounced: Mutex::default(),
            has_merging: Notify::new(),
            disk,
            requests,
        };
        (Backlogs(Arc::new(state)), receiver)
    }

    /// Returns the state of the backlogs, which is measured several times per second.
    pub fn status(&self) -> Arc<NodeBacklogs> {
        Arc::clone(&self.0.status.lock())
    }

    /// Returns the current size of a flow's backlog, unless it is empty. A pipeline that ends leaves all its entries there.
    pub fn waiting(&self, flow: &FlowId) -> Option<BacklogStatus> {
        let (flow, world) = (self.known(flow)?, &self.0.world);
        let flow = flow.lock();
        (!flow.is_empty()).then(|| flow.status(world.now(), world.unix_micros()))
    }

    /// Drops a flow's backlog for good, and returns the number of records that it had or had already dropped. Call this
    /// only if the flow has no pipeline and no reader on this node.
    pub fn discard(&self, flow: &FlowId) -> u64 {
        let Some(flow) = self.known(flow) else { return 0 };
        let (mut flow, mut records, mut total) = (flow.lock(), 0_u64, 0_u64);
        for stretch in &mut flow.stretches {
            // A feed that resumes keeps its position, so it can request these records again.
            if !stretch.is_requested() {
                records = records.saturating_add(stretch.size().records);
                total = total.saturating_add(stretch.unaccounted());
            }
            stretch.state.dropped = 0;
            stretch.skip_to(stretch.state.end);
        }
        self.count_drops(&mut flow, records);
        total
    }

    /// Writes all backlogs to the spool, as far as it has room. Returns the number of records that remain only in memory.
    pub async fn save_all(&self) -> u64 {
        self.save(self.all(), SaveScope::BeforeExit).await;
        let in_memory = |flow: SharedBacklog| {
            let flow = flow.lock();
            let blocks = flow.stretches.iter().flat_map(|stretch| &stretch.in_memory);
            blocks.map(|block| block.end.since(block.start).records).sum::<u64>()
        };
        self.all().into_iter().map(in_memory).sum()
    }

    /// Notes that a pipeline is about to run the flow on this node.
    pub(crate) fn hold(&self, grant: &Grant) -> HeldBacklog {
        let (flow, token) = (self.flow(&grant.flow), grant.token);
        let mut state = flow.lock();
        if state.holding.as_ref().is_none_or(|holding| !holding.token.same_owner(token)) {
            state.holding = Some(Holding {
                token,
                reading_since: None,
                doubtful_until: None,
                first_claim: None,
                first_position: None,
                inherited: None,
                last_batch: None,
                awaited: Awaited::of(grant),
                late: Vec::new(),
                merging: None,
            });
        }
        drop(state);
        HeldBacklog { node: self.clone(), flow }
    }

    /// Notes that this node no longer holds the flow. What remains of its backlog is a leftover.
    pub fn release(&self, flow: &FlowId) {
        let Some(flow) = self.known(flow) else { return };
        let mut flow = flow.lock();
        if let (left, Some(holding)) = (flow.left(), flow.holding.take()) {
            flow.released = Some(Box::new((holding.token, left)));
        }
    }

    pub(crate) fn wall_clock(&self) -> WallTime {
        self.0.world.unix_micros() / 1000
    }

    pub(super) fn known(&self, id: &FlowId) -> Option<SharedBacklog> {
        self.0.flows.lock().get(id).cloned()
    }

    pub(super) fn flow(&self, id: &FlowId) -> SharedBacklog {
        Arc::clone(self.0.flows.lock().entry(id.clone()).or_insert_with(|| FlowBacklog::new(id.clone())))
    }

    pub(super) fn all(&self) -> Vec<SharedBacklog> {
        self.0.flows.lock().values().cloned().collect()
    }

    /// Returns the memory that counts towards the limit.
    pub(super) fn memory_used(&self) -> u64 {
        let BlockMemory { appended, adopted } = &*self.0.memory;
        appended.load(Ordering::Relaxed) + adopted.load(Ordering::Relaxed).saturating_sub(MAX_EXEMPT_ADOPTED_BYTES)
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.0.memory_limit.saturating_add(self.0.spool_room.load(Ordering::Relaxed)).saturating_sub(self.memory_used())
    }

    pub(super) fn count_drops(&self, flow: &mut FlowBacklog, records: u64) {
        if records > 0 {
            (flow.dropped, flow.last_drop) = (flow.dropped.saturating_add(records), Some(self.0.world.now()));
            self.0.dropped.fetch_add(records, Ordering::Relaxed);
        }
    }

    /// Completes when the spool has the current state of the flows, or has failed to write it.
    pub(super) fn save(&self, flows: Vec<SharedBacklog>, scope: SaveScope) -> BoxFuture<'static, ()> {
        let (_done, done) = oneshot::channel();
        drop(self.0.requests.send(SaveRequest { flows, scope, _done }));
        Box::pin(async { drop(done.await) })
    }

    /// Reads consecutive blocks, and returns their entries from `from` up to the first damaged block.
    pub(super) async fn load(
        self,
        flow: SharedBacklog,
        key: StretchKey,
        from: Offset,
        mut blocks: Vec<DiskBlock>,
    ) -> Vec<u8> {
        let (Some(disk), world) = (&self.0.disk, &*self.0.world) else { return Vec::new() };
        let records = match in_time(world, disk.read(blocks.iter().map(|block| block.range).collect())).await {
            Ok(records) => records,
            // The error may concern only one of the blocks.
            Err(_) => {
                blocks.truncate(1);
                Vec::from_iter(read_with_retries(world, &**disk, blocks[0].range).await)
            }
        };
        let mut entries = Vec::with_capacity(records.iter().map(|record| record.len()).sum());
        for (index, block) in blocks.iter().enumerate() {
            let payload = records.get(index).and_then(|record| format::read(block.range.segment, record));
            let skipped = from.since(block.start).bytes as usize;
            match payload.and_then(|(_, payload)| RecordHead::parse(payload)?.1.get(skipped..)) {
                Some(more) => entries.extend_from_slice(more),
                None => {
                    self.forget_damaged(&flow, key, block);
                    break;
                }
            }
        }
        entries
    }

    /// Turns an unreadable block into a hole, unless the block has been moved or released meanwhile.
    pub(super) fn forget_damaged(&self, flow: &SharedBacklog, key: StretchKey, block: &DiskBlock) {
        if flow.lock().stretch(key).is_some_and(|stretch| stretch.on_disk.remove(*block)) {
            self.0.damaged_bytes.fetch_add(block.range.length.into(), Ordering::Relaxed);
        }
    }
}
