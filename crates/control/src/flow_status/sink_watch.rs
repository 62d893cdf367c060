//! Tracks the missing and the rejected records of a node's flows, and decides when to read them from the sinks.
//!
//! The sink is the source of truth, so the warnings survive restarts and moves. A flow is read when it arrives on the
//! node and after it has changed its gaps or rejected records. Only a flow that has a problem is read periodically.
//! A healthy flow has no entry here.

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use tenure_document::{
    flow::{
        Document, Reason,
        reason::{Cause, Code},
        spec::Database,
    },
    id::FlowId,
    moment::Moment,
    sharing::Shared,
};
use tenure_flow_rules::gap::Gap;

use super::data_health::DataHealth;

/// How long a loss causes the warning `records_missing`. It equals the default period of `tenure flow history`.
pub const KNOWN_LOSS_WINDOW: Duration = Duration::from_secs(24 * 3600);
/// Delay before a flow that has just arrived is read, so that flows that start together share a read.
const START_READ_DELAY: Duration = Duration::from_secs(2);
/// Maximum further delay of that read while the node is still starting flows.
const MAX_START_READ_DELAY: Duration = Duration::from_secs(30);
/// Delay before a change is read. The gap ledger is written shortly after the flow's commit.
const CHANGE_READ_DELAY: Duration = Duration::from_secs(1);
/// Interval between the reads of a flow that has a problem. They detect expired losses and deleted rows.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum pause between two reads of one database. It doubles after each failure, up to [`REFRESH_INTERVAL`].
const MIN_READ_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a read is this many times as long as the read, so that a large read cannot keep a database busy.
const PAUSE_FACTOR: u32 = 10;
/// Maximum number of reads that a node starts per second. Each may open a connection for a few seconds.
const MAX_READS_PER_SECOND: usize = 4;

/// The records that a flow is known to have lost within [`KNOWN_LOSS_WINDOW`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KnownLoss {
    records: u64,
    /// Whether there is also a loss of unknown size.
    has_uncounted: bool,
}

impl KnownLoss {
    /// Adds the records that are missing in a gap.
    pub fn add(&mut self, gap: &Gap) {
        if gap.is_loss() {
            self.records = self.records.saturating_add(gap.missing.unwrap_or(0));
            // Without positions, the count of a move is that of a lost backlog. The feed may have sent more since.
            let is_move = Cause::ALL.iter().any(|cause| cause.as_str() == gap.reason);
            self.has_uncounted |= gap.missing.is_none() || is_move && gap.position_after.is_none();
        }
    }

    fn problem(self) -> Option<Reason> {
        let count = match (self.records, self.has_uncounted) {
            (0, false) => return None,
            (0, true) => "an unknown number of records".to_owned(),
            (count, false) => records(count),
            (count, true) => format!("at least {}", records(count)),
        };
        Some(Reason::new(Code::RecordsMissing, format!("{count} went missing in the last 24 hours")))
    }
}

fn records(count: u64) -> String {
    if count == 1 { "1 record".to_owned() } else { format!("{count} records") }
}

/// A request to read the gaps and the numbers of rejected records of flows that share a database.
#[derive(Clone, Debug)]
pub struct SinkRead {
    /// The documents of the flows. There is at least one.
    pub flows: Vec<Shared<Document>>,
    database: Database,
    started: Moment,
}

/// The result of a [`SinkRead`]. Each map omits the flows with nothing to report, and is `None` if its query failed.
#[derive(Clone, Debug, Default)]
pub struct SinkFindings {
    /// The losses in the gap ledger.
    pub losses: Option<BTreeMap<FlowId, KnownLoss>>,
    /// The numbers of rejected records that wait for a replay.
    pub waiting: Option<BTreeMap<FlowId, u64>>,
}

/// The missing and the rejected records of one node's flows.
#[derive(Debug, Default)]
pub struct SinkWatch {
    in_databases: BTreeMap<FlowId, DatabaseFlow>,
    without_database: BTreeMap<FlowId, HolderCounts>,
    /// The databases that are being read, or that must not be read again yet.
    pauses: BTreeMap<Database, ReadPause>,
}

/// A flow that has a problem or waits for a read.
#[derive(Debug)]
struct DatabaseFlow {
    document: Shared<Document>,
    database: Database,
    /// Why and when the flow must be read. `None` while a read is running, unless the flow has changed since it began.
    next: Option<(ReadCause, Moment)>,
    /// `None` until the first successful read.
    loss: Option<KnownLoss>,
    waiting: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReadCause {
    Start,
    Change,
    Refresh,
}

#[derive(Debug, Default)]
struct ReadPause {
    /// `None` while a read is running.
    until: Option<Moment>,
    failures: u32,
}

/// What the holder has seen of a flow whose sink keeps neither gaps nor rejected records. Each count has the time of
/// its last change, and expires [`KNOWN_LOSS_WINDOW`] later.
#[derive(Debug, Default)]
struct HolderCounts {
    lost: Option<(u64, Moment)>,
    rejected: Option<(u64, Moment)>,
}

impl SinkWatch {
    /// Notes that a flow runs with a new document. `former` is `None` if the flow has just arrived on the node.
    pub fn started(&mut self, now: Moment, document: &Shared<Document>, former: Option<&Document>) {
        let database = document.sink.database();
        if former.is_some_and(|former| former.sink.database() == database) {
            if let Some(flow) = self.in_databases.get_mut(&document.id) {
                flow.document = document.clone();
            }
            return;
        }
        self.forget(&document.id);
        if let Some(database) = database {
            let next = Some((ReadCause::Start, now.after(START_READ_DELAY)));
            let flow = DatabaseFlow { document: document.clone(), database, next, loss: None, waiting: None };
            self.in_databases.insert(document.id.clone(), flow);
        }
    }

    /// Notes that a flow may have changed its gaps or its rejected records, and has `rejected` this many new records.
    pub fn changed(&mut self, now: Moment, document: &Shared<Document>, rejected: u64) {
        let Some(database) = document.sink.database() else {
            if rejected > 0 {
                let counts = self.without_database.entry(document.id.clone()).or_default();
                counts.rejected = Some((counts.rejected.map_or(0, |(count, _)| count).saturating_add(rejected), now));
            }
            return;
        };
        let healthy = || DatabaseFlow {
            document: document.clone(),
            database,
            next: None,
            loss: Some(KnownLoss::default()),
            waiting: Some(0),
        };
        let flow = self.in_databases.entry(document.id.clone()).or_insert_with(healthy);
        if !matches!(flow.next, Some((ReadCause::Change, _))) {
            flow.next = Some((ReadCause::Change, now.after(CHANGE_READ_DELAY)));
        }
    }

    /// Notes that the holder knows of a recent loss of at least `records` records. This is ignored if the flow has a
    /// gap ledger. Returns true if the flow's [health](SinkWatch::health) has changed.
    pub fn lost(&mut self, now: Moment, document: &Document, records: u64) -> bool {
        if document.sink.database().is_some() {
            return false;
        }
        let lost = &mut self.without_database.entry(document.id.clone()).or_default().lost;
        let before = lost.map(|(count, _)| count);
        *lost = Some((records.max(before.unwrap_or(0)), now));
        before < Some(records)
    }

    /// Stops watching a flow that has left the node.
    pub fn forget(&mut self, flow: &FlowId) {
        self.in_databases.remove(flow);
        self.without_database.remove(flow);
    }

    /// Drops expired counts, and returns the flows whose [health](SinkWatch::health) has changed.
    pub fn expire(&mut self, now: Moment) -> Vec<FlowId> {
        let mut changed = Vec::new();
        self.without_database.retain(|flow, counts| {
            for count in [&mut counts.lost, &mut counts.rejected] {
                if count.take_if(|(_, at)| now.since(*at) >= KNOWN_LOSS_WINDOW).is_some() {
                    changed.push(flow.clone());
                }
            }
            counts.lost.is_some() || counts.rejected.is_some()
        });
        changed
    }

    /// Returns the reads to start now. Call this once a second, and pass each read to [`SinkWatch::finished`] when it
    /// ends. `is_starting` is true while flows are queued to start on the node.
    pub fn due_reads(&mut self, now: Moment, is_starting: bool) -> Vec<SinkRead> {
        // The count of failures must outlive the pause, so that the next failure doubles the pause.
        self.pauses.retain(|_, pause| pause.until.is_none_or(|until| now < until.after(REFRESH_INTERVAL)));
        let start_delay = if is_starting { MAX_START_READ_DELAY } else { Duration::ZERO };
        let mut ranks = BTreeMap::<&Database, Moment>::new();
        for flow in self.in_databases.values() {
            // If reads queue up, a change overtakes the other reads, unless those have already waited for a long time.
            let (due, rank) = match flow.next {
                Some((ReadCause::Change, at)) => (at, at),
                Some((ReadCause::Start, at)) => (at.after(start_delay), at.after(REFRESH_INTERVAL)),
                Some((ReadCause::Refresh, at)) => (at, at.after(REFRESH_INTERVAL)),
                None => continue,
            };
            let is_paused = |pause: &ReadPause| pause.until.is_none_or(|until| now < until);
            if due <= now && !self.pauses.get(&flow.database).is_some_and(is_paused) {
                let best = ranks.entry(&flow.database).or_insert(rank);
                *best = rank.min(*best);
            }
        }
        let mut due = Vec::from_iter(ranks.into_iter().map(|(database, rank)| (rank, database)));
        due.sort_unstable();
        let chosen = Vec::from_iter(due.into_iter().take(MAX_READS_PER_SECOND).map(|(_, database)| database.clone()));
        chosen.into_iter().map(|database| self.begin_read(now, database)).collect()
    }

    fn begin_read(&mut self, now: Moment, database: Database) -> SinkRead {
        // Reads that are nearly due join this one, so that the flows of a database end up sharing their reads.
        let joins = |(cause, at): &mut (ReadCause, Moment)| match cause {
            ReadCause::Start => true,
            ReadCause::Change => *at <= now,
            ReadCause::Refresh => *at <= now.after(REFRESH_INTERVAL / 2),
        };
        let mut flows = Vec::new();
        for flow in self.in_databases.values_mut().filter(|flow| flow.database == database) {
            if flow.next.take_if(joins).is_some() {
                flows.push(flow.document.clone());
            }
        }
        self.pauses.entry(database.clone()).or_default().until = None;
        SinkRead { flows, database, started: now }
    }

    /// Applies the result of a read, and returns the flows whose [health](SinkWatch::health) has changed.
    pub fn finished(&mut self, now: Moment, read: SinkRead, findings: &SinkFindings) -> Vec<FlowId> {
        let (has_failed, mut changed) = (findings.losses.is_none() || findings.waiting.is_none(), Vec::new());
        for id in read.flows.iter().map(|document| &document.id) {
            let Some(flow) = self.in_databases.get_mut(id).filter(|flow| flow.database == read.database) else {
                continue;
            };
            let before = (flow.loss, flow.waiting);
            flow.loss = findings.losses.as_ref().map(|all| all.get(id).copied().unwrap_or_default()).or(flow.loss);
            flow.waiting = findings.waiting.as_ref().map(|all| all.get(id).copied().unwrap_or(0)).or(flow.waiting);
            if before != (flow.loss, flow.waiting) {
                changed.push(id.clone());
            }
            let has_problem = flow.loss.is_none_or(|loss| loss.problem().is_some()) || flow.waiting != Some(0);
            if has_failed || has_problem {
                flow.next
                    .get_or_insert((ReadCause::Refresh, if has_failed { now } else { now.after(REFRESH_INTERVAL) }));
            } else if flow.next.is_none() {
                self.in_databases.remove(id);
            }
        }
        let pause = self.pauses.entry(read.database).or_default();
        pause.failures = if has_failed { pause.failures.saturating_add(1) } else { 0 };
        let backoff = tenure_backoff::delay(MIN_READ_INTERVAL, REFRESH_INTERVAL, pause.failures);
        let rest = now.since(read.started).saturating_mul(PAUSE_FACTOR);
        pause.until = Some(now.after(backoff.max(rest)));
        changed
    }

    /// Returns what is known about the missing and the rejected records of a flow that has started.
    pub fn health(&self, id: &FlowId) -> DataHealth {
        let (loss, waiting, file) = match (self.in_databases.get(id), self.without_database.get(id)) {
            (Some(flow), _) => (flow.loss, flow.waiting, None),
            (None, Some(HolderCounts { lost, rejected })) => (
                Some(KnownLoss { records: lost.map_or(0, |(count, _)| count), has_uncounted: lost.is_some() }),
                Some(rejected.map_or(0, |(count, _)| count)),
                Some(id),
            ),
            (None, None) => return DataHealth::GOOD,
        };
        let rejected = waiting.filter(|count| *count > 0).map(|count| {
            let subject = if count == 1 { "record has" } else { "records have" };
            let in_file = |id| format!("not been delivered; see rejected/{id}.ndjson in the node's data directory");
            let place = file.map_or_else(|| "not been replayed yet".to_owned(), in_file);
            Reason::new(Code::RejectedWaiting, format!("{count} rejected {subject} {place}"))
        });
        let problems = loss.and_then(KnownLoss::problem).into_iter().chain(rejected).collect();
        DataHealth { problems, missing: loss.map(|loss| loss.records), waiting, ..DataHealth::GOOD }
    }
}
