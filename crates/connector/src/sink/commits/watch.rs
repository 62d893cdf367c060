//! Reads the fences of the flows that do not write, and so would not notice that their database has lost commits.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tenure_document::{
    flow::{Spec, spec::Database},
    id::FlowId,
    moment::Moment,
};

use super::{Commits, FlowCommits, FlowState, log::COPY_PERIOD};
use crate::{sink::SinkOpener, world::World};

/// The interval at which the node looks for flows that are due. These flows share one query for each database.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The time from a flow's last write to its first check. The delay doubles after each check.
const FIRST_CHECK_DELAY: Duration = COPY_PERIOD;
/// The longest delay between two checks. It lets idle connections close.
const MAX_CHECK_DELAY: Duration = Duration::from_secs(600);
/// How long the commits of a flow without a pipeline are remembered.
const RETENTION: Duration = Duration::from_secs(300);
const QUERY_TIMEOUT: Duration = SCAN_INTERVAL;

/// When a flow's fence must be read.
#[derive(Clone, Copy)]
pub(super) struct CheckSchedule {
    /// When the flow last claimed, wrote or was checked.
    active_at: Moment,
    checks: u32,
}

impl CheckSchedule {
    pub(super) fn since(now: Moment) -> CheckSchedule {
        CheckSchedule { active_at: now, checks: 0 }
    }

    fn is_due(self, now: Moment) -> bool {
        now.since(self.active_at) >= tenure_backoff::delay(FIRST_CHECK_DELAY, MAX_CHECK_DELAY, self.checks)
    }
}

/// A flow whose fence is being read.
struct Check {
    commits: Arc<FlowCommits>,
    spec: Arc<Spec>,
    /// The last batch that the sink had confirmed before the query.
    seq: u64,
}

impl Commits {
    /// Has all flows of the database checked at once.
    pub(super) fn suspect(&self, database: Database) {
        let mut suspects = self.suspects.lock();
        if !suspects.contains(&database) {
            suspects.push(database);
            self.has_suspect.notify_one();
        }
    }

    /// Checks the flows for as long as the node runs.
    pub async fn watch(self: Arc<Self>, sinks: Arc<dyn SinkOpener>, world: Arc<dyn World>) {
        loop {
            world.timeout(SCAN_INTERVAL, self.has_suspect.notified()).await;
            for checks in self.due(world.now()).into_values() {
                world.spawn(Box::pin(check(checks, Arc::clone(&sinks), Arc::clone(&world))));
            }
            // After a failover, thousands of flows report the same database.
            world.sleep(Duration::from_secs(1)).await;
        }
    }

    /// Returns the flows to check in each database, and forgets the flows that have left the node.
    fn due(&self, now: Moment) -> BTreeMap<Option<Database>, BTreeMap<FlowId, Check>> {
        let (suspects, mut due) = (std::mem::take(&mut *self.suspects.lock()), BTreeMap::<_, BTreeMap<_, _>>::new());
        self.flows.lock().retain(|flow, commits| {
            let FlowState { spec, log, running, schedule, used_at, .. } = &mut *commits.state.lock();
            let is_suspect = || !suspects.is_empty() && spec.sink.database().is_some_and(|it| suspects.contains(&it));
            if running.is_some() && log.seq() > 0 && (schedule.is_due(now) || is_suspect()) {
                let check = Check { commits: Arc::clone(commits), spec: Arc::clone(spec), seq: log.seq() };
                due.entry(spec.sink.database()).or_default().insert(flow.clone(), check);
            }
            if Arc::strong_count(commits) > 1 {
                *used_at = now;
            }
            now.since(*used_at) < RETENTION
        });
        due
    }
}

/// Reads the fences of flows that share a database. A flow whose fence cannot be read stays due.
async fn check(checks: BTreeMap<FlowId, Check>, sinks: Arc<dyn SinkOpener>, world: Arc<dyn World>) {
    let flows = checks.iter().map(|(flow, check)| (flow.clone(), Arc::clone(&check.spec))).collect();
    let fences = world.timeout(QUERY_TIMEOUT, sinks.read_fences(flows)).await.unwrap_or_default();
    let now = world.now();
    for (flow, fence) in fences {
        let (Some(Check { commits, seq, .. }), Ok(fence)) = (checks.get(&flow), fence) else { continue };
        let state = &mut *commits.state.lock();
        let is_rewound = fence.is_none_or(|fence| fence.seq < *seq && state.is_ahead_of(fence));
        let FlowState { log, running: Some(stop), schedule, .. } = state else { continue };
        if is_rewound {
            commits.is_rewound.store(true, Ordering::Release);
            stop.wake();
        } else if schedule.is_due(now) {
            *schedule = CheckSchedule { active_at: now, checks: schedule.checks.saturating_add(1) };
            commits.change(log, |log, room| log.trim(now, room));
        }
    }
}
