//! The task that moves delayed entries to the spool, frees the spool's segments, and measures the backlogs.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tenure_document::{id::FlowId, moment::Moment};
use tenure_flow_rules::backlog::{BacklogStatus, Growth, time_until_full};
use tokio::sync::mpsc;
use tracing::{info, warn};

use super::{
    flow::SharedBacklog,
    node::{Backlogs, SaveRequest, SaveScope},
    recovery::recover,
    round::Round,
    status::NodeBacklogs,
};
use crate::spool::{
    SegmentId, format,
    log::{SpoolLog, in_time},
};

/// How often delayed entries are written to the spool.
const SPOOL_INTERVAL: Duration = Duration::from_millis(400);
/// How often the disk's free space is measured while the spool is empty.
const IDLE_MEASURE_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before a failed disk is used again.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(5);
/// One part in this many of the spool is reserved for states, and for copying blocks out of old segments.
const RESERVE_DIVISOR: u64 = 8;
/// A write takes no further flows once it has this many bytes, because it holds a copy of their entries.
const MAX_ROUND_BYTES: usize = 8 * 1024 * 1024;
const DISK_FULL: &str = "its disk is nearly full; free some space, or choose another disk with --spool";

struct Spooler {
    backlogs: Backlogs,
    log: Option<SpoolLog>,
    is_recovered: bool,
    /// Whether a block did not fit into the spool at the last interval.
    is_full: bool,
    /// The latest error of the disk, and when it occurred.
    failure: Option<(Moment, String)>,
    next_measurement: Moment,
    growth: Growth,
}

/// The flows to save, each with whether its entries are included.
type Selection = BTreeMap<FlowId, (SharedBacklog, bool)>;

pub(super) async fn run(backlogs: Backlogs, log: Option<SpoolLog>, mut incoming: mpsc::UnboundedReceiver<SaveRequest>) {
    let world = Arc::clone(&backlogs.0.world);
    let (mut due, mut requests, growth) = (world.now(), Vec::<SaveRequest>::new(), Growth::default());
    let mut spooler =
        Spooler { backlogs, log, is_recovered: false, is_full: false, failure: None, next_measurement: due, growth };
    loop {
        let is_exiting = requests.iter().any(|request| request.scope == SaveScope::BeforeExit);
        let is_due = is_exiting || world.now() >= due;
        let mut selection = Selection::new();
        if is_due {
            due = world.now().after(SPOOL_INTERVAL);
            selection = spooler.survey();
        }
        for request in &requests {
            for flow in &request.flows {
                selection.entry(flow.lock().id.clone()).or_insert((Arc::clone(flow), false)).1 |=
                    request.scope != SaveScope::States;
            }
        }
        if is_exiting || spooler.failure.as_ref().is_none_or(|(at, _)| world.now().since(*at) >= DISK_RETRY_DELAY) {
            spooler.save(selection, is_due, is_exiting).await;
        }
        requests.clear();
        world.timeout(due.since(world.now()), incoming.recv_many(&mut requests, usize::MAX)).await;
    }
}

fn room(log: &SpoolLog) -> u64 {
    (log.capacity - log.capacity / RESERVE_DIVISOR).saturating_sub(log.bytes())
}

/// An exiting process also uses three quarters of the reserve. With the default limits, the backlogs in memory fit.
fn room_at_exit(log: &SpoolLog) -> u64 {
    (log.capacity - log.capacity / RESERVE_DIVISOR / 4).saturating_sub(log.bytes())
}

impl Spooler {
    /// Publishes the status of the backlogs, and returns those that use the spool or should.
    fn survey(&mut self) -> Selection {
        let (node, mut selection) = (&self.backlogs.0, Selection::new());
        let mut status = NodeBacklogs {
            flows: BTreeMap::new(),
            dropped: node.dropped.load(Ordering::Relaxed),
            memory_bytes: node.memory.appended.load(Ordering::Relaxed) + node.memory.adopted.load(Ordering::Relaxed),
            spool_bytes: self.log.as_ref().map_or(0, SpoolLog::bytes),
            free_bytes: self.backlogs.free_bytes(),
            damaged_bytes: node.damaged_bytes.load(Ordering::Relaxed),
            spool_error: self.failure.as_ref().map(|(_, error)| error.clone()),
        };
        let (now, unix_micros) = (node.world.now(), node.world.unix_micros());
        node.pauses.lock().observe(now, unix_micros);
        let node_rate = self.growth.observe(now, self.backlogs.memory_used() + status.spool_bytes);
        // Flows that write files hold their entries for minutes, although their sink keeps up.
        let is_memory_short = self.backlogs.memory_used() > node.memory_limit / 2;
        node.flows.lock().retain(|id, shared| {
            let is_shared = Arc::strong_count(shared) > 1;
            let mut flow = shared.lock();
            if flow.is_bypassed {
                return true;
            }
            if flow.stretches.iter().any(|it| it.is_requested()) && node.direct.lock().contains(id) {
                flow.discard_late_stretches();
            }
            flow.remove_finished();
            if flow.holding.iter().flat_map(|holding| &holding.awaited).any(|awaited| awaited.is_due(now)) {
                flow.wake_writer();
            }
            let is_delayed = !flow.is_empty() && flow.is_delayed(now);
            let with_entries = is_memory_short || flow.is_overdue(now) && !flow.is_empty();
            if with_entries || flow.stretches.iter().any(|stretch| stretch.spooled.is_some()) {
                selection.insert(id.clone(), (Arc::clone(shared), with_entries));
            }
            if is_delayed {
                let own = flow.status(now, unix_micros);
                let bytes = flow.weighted_bytes();
                let full_in = time_until_full(bytes, status.free_bytes, flow.growth.observe(now, bytes), node_rate);
                let full_in = full_in.filter(|_| flow.stretches.iter().any(|it| it.is_open && !it.is_requested()));
                if own.records > 0 || flow.has_recent_drop(now) {
                    status.flows.insert(id.clone(), BacklogStatus { full_in, ..own });
                }
            } else {
                flow.growth = Growth::default();
                if flow.has_recent_drop(now) {
                    let BacklogStatus { dropped, since_drop, .. } = flow.status(now, unix_micros);
                    status.flows.insert(id.clone(), BacklogStatus { dropped, since_drop, ..BacklogStatus::default() });
                }
            }
            is_shared || !flow.is_unused(now)
        });
        let is_disk_full = |log: &SpoolLog| log.is_disk_short() && (self.is_full || room(log) == 0);
        if self.is_recovered && self.log.as_ref().is_some_and(is_disk_full) && !node.flows.lock().is_empty() {
            if node.status.lock().spool_error.is_none() {
                warn!("cannot use the spool: {DISK_FULL}");
            }
            status.spool_error.get_or_insert_with(|| DISK_FULL.to_owned());
        }
        *node.status.lock() = Arc::new(status);
        selection
    }

    async fn save(&mut self, selection: Selection, is_due: bool, is_exiting: bool) {
        let node = Arc::clone(&self.backlogs.0);
        let failure = self.write(selection, is_due, is_exiting).await.err();
        match (&self.failure, &failure) {
            (None, Some(error)) => warn!(%error, "cannot use the spool; keeping backlogs in memory and retrying"),
            (Some(_), None) => info!("the spool can be used again"),
            _ => (),
        }
        self.failure = failure.map(|error| (node.world.now(), error.to_string()));
        let usable = self.log.as_ref().filter(|_| self.failure.is_none() && !self.is_full);
        node.spool_room.store(usable.map_or(0, room), Ordering::Relaxed);
        if node.is_recovering.swap(false, Ordering::Relaxed) {
            self.backlogs.all().iter().for_each(|flow| flow.lock().wake_writer());
        }
    }

    async fn write(&mut self, selection: Selection, is_due: bool, is_exiting: bool) -> io::Result<()> {
        let (Some(log), now) = (&mut self.log, self.backlogs.0.world.now()) else { return Ok(()) };
        // Only a survey after the recovery knows which segments are needed.
        let may_clean = is_due && self.is_recovered;
        if !self.is_recovered {
            recover(&self.backlogs, log).await?;
            self.is_recovered = true;
        }
        if log.is_disabled() {
            return Ok(());
        }
        if may_clean {
            clean(&self.backlogs, log, &selection).await?;
        }
        if self.failure.is_some() || now >= self.next_measurement || is_due && !selection.is_empty() {
            log.measure().await?;
            self.next_measurement = now.after(IDLE_MEASURE_INTERVAL);
        }
        self.is_full &= !is_due;
        let mut flows = selection.values().peekable();
        while flows.peek().is_some() {
            let mut round = Round::new(if is_exiting { room_at_exit(log) } else { room(log) }, is_exiting);
            while let Some((flow, with_entries)) = flows.next_if(|_| round.bytes < MAX_ROUND_BYTES) {
                round.add(flow, *with_entries);
            }
            self.is_full |= round.is_full;
            round.write(log).await?;
        }
        Ok(())
    }
}

/// Removes the segments that no backlog needs. If room is short and much of the spool is no longer needed, also empties
/// the oldest segment, which a single waiting backlog could otherwise keep forever.
async fn clean(backlogs: &Backlogs, log: &mut SpoolLog, selection: &Selection) -> io::Result<()> {
    let (mut oldest, mut needed_bytes) = (None::<SegmentId>, 0);
    for (flow, _) in selection.values() {
        for stretch in flow.lock().stretches.iter().filter(|stretch| stretch.needs_spool()) {
            let segments = stretch.on_disk.usage().map(|(segment, _)| segment);
            oldest = segments.chain(stretch.spooled.and_then(|spooled| spooled.segment)).chain(oldest).min();
            needed_bytes += stretch.on_disk.usage().map(|(_, bytes)| bytes).sum::<u64>();
        }
    }
    log.remove_before(oldest).await?;
    let reserve = log.capacity / RESERVE_DIVISOR;
    match oldest {
        Some(oldest)
            if reserve > 0 && room(log) < reserve && log.bytes().saturating_sub(needed_bytes) > reserve / 2 =>
        {
            evacuate(backlogs, log, selection, oldest).await
        }
        _ => Ok(()),
    }
}

/// Copies what is still needed from a segment to the end of the spool.
async fn evacuate(
    backlogs: &Backlogs,
    log: &mut SpoolLog,
    selection: &Selection,
    segment: SegmentId,
) -> io::Result<()> {
    log.seal(segment);
    let mut blocks = Vec::new();
    for (flow, _) in selection.values() {
        for stretch in &mut flow.lock().stretches {
            let inside = stretch.on_disk.in_segment(segment);
            blocks.extend(inside.map(|block| (Arc::clone(flow), stretch.key, block)));
            if stretch.spooled.is_some_and(|spooled| spooled.segment == Some(segment)) {
                stretch.change();
            }
        }
    }
    let reading = log.disk.read(blocks.iter().map(|(.., block)| block.range).collect());
    let (records, mut round) = (in_time(&*backlogs.0.world, reading).await?, Round::default());
    for ((flow, key, block), record) in blocks.into_iter().zip(records) {
        match format::read(segment, &record) {
            Some((_, payload)) => round.add_copy(flow, key, block, payload.to_vec()),
            None => backlogs.forget_damaged(&flow, key, &block),
        }
    }
    round.write(log).await
}
