//! Runs that test three features for operators: replays, seeks and the gap ledger.
//!
//! - A *replay* (`tenure flow rejected --replay`) tries again to store a flow's rejected records.
//! - A *seek* (`tenure flow seek`) changes a flow's position.
//! - The *gap ledger* (`tenure flow history`) records each interruption of a flow in the flow's database.
//!
//! Each run has five nodes and 12 flows. Requests go through a server's backend, and the nodes run Tenure's own
//! pipeline and ledger.
//!
//! The tables of up to eight flows reject every third record. A run begins with 100 simulated seconds of the standard
//! faults. Meanwhile, an operator repairs the tables step by step and requests replays, both at random times and just
//! before each fault. Some records are never repaired, so every replay rejects them again.
//!
//! The following scenes are played once all flows are running again, when the exact result of each request is known:
//!
//! 1. The upstream is down for 8 seconds. After the flows have recovered, the feeds stop sending records.
//! 2. The operator repairs all tables and replays all flows. The holder of the longest replay is killed after the first
//!    transaction of that replay.
//! 3. The operator moves the position of each flow without rejected records back. One holder is killed just after the
//!    requests.
//!
//! # Invariants
//!
//! All invariants of the standard runs apply. The modules of `replays_are_exact` and `gaps_are_true` state their rules.
//! This module checks these invariants:
//!
//! - `exactly_once`: At the end, each record of a resumable feed is either stored or rejected, exactly once.
//! - `replays_finish`: After the faults have ended, every request for a replay is cleared from its flow. A confirmed
//!   replay has then processed all of its records, with two exceptions. A restart or removal of the flow cancels the
//!   replay, and a later database failover or restore of the store can undo it.
//! - `seeks_are_exact`: After a seek, each record after the requested position is stored exactly once more, and the
//!   request is cleared.
//!
//! # What is not simulated
//!
//! - Only tables reject records. Records that the codec rejects, and replays with a changed document, are not
//!   simulated.
//! - A seek only moves a position back, and only after the faults have ended.
//! - Reading the ledger with `flow history`, its size limit, and a database in which the ledger cannot be created are
//!   not simulated. The columns `records` and `missing` are not checked.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use tenure_control::store_entry::Flow;
use tenure_document::{flow::Spec, id::FlowId, moment::Rng, token::Token};
use tenure_node::backend::{Backend, Caller, FlowChange, IfMatch};

use super::{scenes::sink_of, stage::Stage, trouble::over};
use crate::{
    database::Database,
    event::Event,
    executor::lock,
    fault::{Fault, What},
    time::Time,
    upstream::{Class, Feed},
};

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 4_000_000..5_000_000;

/// A table that rejects records rejects every record whose number is a multiple of this.
const REJECTED_ONE_IN: u64 = 3;
/// The records whose number is a multiple of this are never repaired, so every replay rejects them again.
const INVALID_ONE_IN: u64 = 30;
/// The highest record number that a table rejects.
const LAST_REJECTED_RECORD: u64 = 900;
/// The number of replays that are requested at random times during the faults.
const RANDOM_REPLAYS: u64 = 12;
/// A replay that should coincide with a fault is requested at most this long before the fault.
const MAX_REPLAY_LEAD: Duration = Duration::from_millis(40);
/// How long the upstream is down after the faults have ended.
const UPSTREAM_OUTAGE: Duration = Duration::from_secs(8);
/// Time for all flows to reconnect after a scene, and to close their gaps.
const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// Time for the last records to reach their sinks.
const FLUSH_TIME: Duration = Duration::from_secs(8);
/// How long, and how often, the simulator checks for the moment at which to kill a holder.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// For each flow, the time of the latest confirmed request for a replay, and the token that it covers.
pub(super) type ConfirmedReplays = Arc<Mutex<BTreeMap<FlowId, (Time, Token)>>>;

/// Returns whether a fault can delay a node's requests to a sink, or distort the node's clock. The times in the gap
/// ledger are then only estimates.
pub(super) fn distorts_times(fault: &Fault) -> bool {
    matches!(
        fault.what,
        What::Freeze(_)
            | What::Pause(_)
            | What::Jump(..)
            | What::CutSink(..)
            | What::RoughSink(..)
            | What::SinkDown(_)
            | What::SinkFailover(_)
            | What::SinkSlow(..)
            | What::SinkHangs(_)
            | What::Restore
    )
}

/// Makes the tables of two in three flows reject records. Half of these flows get a fast feed, so that their replays
/// take several transactions.
pub(super) fn prepare_feeds(flows: &mut [(Spec, Feed)], databases: &[Database], mut dice: Rng) {
    for (n, (spec, feed)) in flows.iter_mut().enumerate() {
        feed.poison = None;
        if n % 3 == 2 || feed.class == Class::Forgets {
            continue;
        }
        if n % 3 == 0 {
            feed.every = Duration::from_millis(150 + dice.below(250));
        }
        let names_the_row = dice.below(2) == 0;
        for record in (1..=LAST_REJECTED_RECORD).filter(|record| record.is_multiple_of(REJECTED_ONE_IN)) {
            databases.iter().for_each(|database| database.poison(spec.id.clone(), record, names_the_row));
        }
    }
}

impl Stage {
    /// Schedules replays at random times before `peace`, and one just before each fault. A replay takes only
    /// milliseconds, so it would otherwise rarely run into a fault.
    pub(super) fn schedule_replays(&self, faults: &[Fault], peace: Time, mut dice: Rng) -> ConfirmedReplays {
        let confirmed = ConfirmedReplays::default();
        let mut times: Vec<u64> = (0..RANDOM_REPLAYS).map(|_| dice.below(peace.0)).collect();
        times.extend(faults.iter().map(|it| it.at.0.saturating_sub(dice.jitter(MAX_REPLAY_LEAD).as_micros() as u64)));
        for at in times {
            let (server, share) = (dice.below(3) as usize, dice.below(100));
            let flows: Vec<FlowId> = self.flow_ids().filter(|_| dice.below(3) == 0).cloned().collect();
            let (this, confirmed) = (self.clone(), Arc::clone(&confirmed));
            self.around.executor.after(Duration::from_micros(at), move || {
                for flow in flows {
                    this.repair(&flow, this.around.upstream.newest(&flow) * share / 100);
                    this.request_replay(server, flow, &confirmed);
                }
            });
        }
        confirmed
    }

    /// Plays every scene once, and checks the sinks. Returns `None` after a violation.
    pub(super) fn play_on_call(&self, faults: &[Fault], confirmed: &ConfirmedReplays, mut dice: Rng) -> Option<()> {
        let around = &self.around;
        let exact_since = if faults.iter().any(distorts_times) { around.executor.now() } else { Time::default() };
        // A restart or a removal cancels the flow's replay.
        for fault in faults {
            if let What::Restart(n) | What::Remove(n, _) = fault.what
                && let Some(spec) = self.flow(n)
            {
                lock(confirmed).remove(&spec.id);
            }
        }
        // These faults can undo a confirmed request, or the commits that carried it out.
        let undoes = |it: &&Fault| matches!(it.what, What::Restore | What::SinkFailover(_));
        self.await_replays(confirmed, faults.iter().filter(undoes).map(over).max().unwrap_or_default())?;

        around.history.note("the upstream is down");
        around.upstream.set_down(true);
        self.wait(UPSTREAM_OUTAGE)?;
        around.upstream.set_down(false);
        self.wait(RECOVERY_TIME)?;
        around.upstream.run_dry();
        around.history.note("the feeds run dry");
        self.wait(FLUSH_TIME)?;

        self.replay_everything()?;
        self.flow_ids().try_for_each(|flow| self.check_records(flow))?;
        self.seek_backwards(&mut dice)?;
        around.history.record(Event::GapAudit { exact_since });
        Some(())
    }

    /// Waits until no replay is pending. Each replay that was confirmed after `since` must then be complete.
    fn await_replays(&self, confirmed: &ConfirmedReplays, since: Time) -> Option<()> {
        let is_cleared = |flow: &FlowId| self.flow_record(flow).is_some_and(|record| record.replay.is_none());
        self.eventually("replays_finish", "no replay is pending", || self.flow_ids().all(is_cleared))?;
        let confirmed = lock(confirmed).clone();
        for (flow, (_, through)) in confirmed.iter().filter(|(_, (at, _))| *at > since) {
            if let Some(row) = self.database_of(flow)?.rejected(flow).iter().find(|row| row.token <= *through) {
                let detail = format!("{flow}: the replay through {through} has ended without record {}", row.record);
                return self.fail("replays_finish", detail);
            }
        }
        Some(())
    }

    /// Repairs all tables and replays all flows. Kills the holder of the longest replay after its first transaction.
    fn replay_everything(&self) -> Option<()> {
        let rejected = |flow: &FlowId| self.database_of(flow).map(|it| it.rejected(flow)).unwrap_or_default();
        let Some(longest) = self.flow_ids().max_by_key(|flow| rejected(flow).len()) else { return Some(()) };
        let (confirmed, before) = (ConfirmedReplays::default(), rejected(longest));
        self.around.history.note("all tables are repaired, and all rejected records are replayed");
        self.flow_ids().for_each(|flow| self.repair(flow, LAST_REJECTED_RECORD));
        self.request_replay(0, longest.clone(), &confirmed);
        self.kill_holder_when(longest, || rejected(longest) != before)?;
        for flow in self.flow_ids().filter(|flow| *flow != longest) {
            self.request_replay(0, flow.clone(), &confirmed);
        }
        self.wait(RECOVERY_TIME)?;
        self.await_replays(&confirmed, Time::default())?;
        for flow in self.flow_ids() {
            if let Some(row) = rejected(flow).iter().find(|row| !row.record.is_multiple_of(INVALID_ONE_IN)) {
                return self
                    .fail("replays_finish", format!("{flow}: record {} is valid but still rejected", row.record));
            }
        }
        Some(())
    }

    /// Checks that each record of the feed was stored, replayed or rejected, exactly once.
    fn check_records(&self, flow: &FlowId) -> Option<()> {
        if !self.can_resume(flow) {
            self.judge_records(flow);
            return Some(());
        }
        let (database, newest) = (self.database_of(flow)?, self.around.upstream.newest(flow));
        let mut records = [database.table(flow), database.replayed(flow), database.aside(flow)].concat();
        records.sort_unstable();
        if records.iter().copied().eq(1..=newest) {
            return Some(());
        }
        let wrong = (1u64..).zip(&records).find(|(expected, found)| expected != *found);
        let detail = format!("{flow}: {} records of {newest}; the first difference is {wrong:?}", records.len());
        self.fail("exactly_once", detail)
    }

    /// Seeks backwards in each flow that has no rejected records, and kills one holder during the seek.
    fn seek_backwards(&self, dice: &mut Rng) -> Option<()> {
        let mut expected = BTreeMap::new();
        for flow in self.flow_ids().filter(|flow| self.can_resume(flow)) {
            let (database, newest) = (self.database_of(flow)?, self.around.upstream.newest(flow));
            if newest < 2 || database.table(flow).len() as u64 != newest {
                continue;
            }
            let position = 1 + dice.below(newest - 1);
            expected.insert(flow, (1..=newest).chain(position + 1..=newest).collect::<Vec<u64>>());
            self.cluster.ask(0, flow.clone(), FlowChange::Seek { position: position.to_string() });
        }
        let Some(&first) = expected.keys().next() else { return Some(()) };
        let is_requested = |flow: &FlowId| self.flow_record(flow).is_some_and(|record| record.origin > 0);
        let kill_at = self.around.executor.now().after(dice.jitter(MAX_REPLAY_LEAD));
        self.kill_holder_when(first, || {
            self.around.executor.now() >= kill_at && expected.keys().copied().all(is_requested)
        })?;
        for (flow, expected) in expected {
            let table = self.database_of(flow)?.table(flow);
            if table != expected {
                let detail = format!("{flow}: the table has the records {table:?} instead of {expected:?}");
                return self.fail("seeks_are_exact", detail);
            }
            let is_cleared = || self.flow_record(flow).is_some_and(|record| record.seek.is_none());
            self.eventually("seeks_are_exact", &format!("the seek of {flow} is cleared"), is_cleared)?;
        }
        Some(())
    }

    /// Kills a flow's holder as soon as `is_due` returns true, starts the process again, and lets the cluster recover.
    fn kill_holder_when(&self, flow: &FlowId, is_due: impl Fn() -> bool) -> Option<()> {
        let deadline = self.around.executor.now().after(KILL_TIMEOUT);
        while !is_due() && self.around.executor.now() < deadline {
            self.wait(KILL_POLL_INTERVAL)?;
        }
        let holder = self.holders().remove(flow);
        for machine in (0..self.cluster.len()).filter(|machine| Some(self.cluster.name(*machine)) == holder) {
            self.around.history.note(format!("the holder of {flow} is killed"));
            self.cluster.kill(machine);
            self.cluster.start(machine);
        }
        self.wait(RECOVERY_TIME)
    }

    /// Asks a server once to replay a flow's rejected records, if the flow has any.
    fn request_replay(&self, server: usize, flow: FlowId, confirmed: &ConfirmedReplays) {
        let newest = self.database_of(&flow).and_then(|database| database.rejected(&flow).pop());
        let Some(through) = newest.map(|row| row.token) else { return };
        let (change, confirmed) = (FlowChange::Replay { through }, Arc::clone(confirmed));
        let asked_at = self.around.executor.now();
        self.around.history.record(Event::Asked { flow: flow.clone(), what: format!("{change:?}") });
        self.cluster.call(server, move |backend| async move {
            if backend.change(flow.clone(), change, IfMatch::default(), Caller::default()).await.is_ok() {
                lock(&confirmed).insert(flow, (asked_at, through));
            }
        });
    }

    /// Makes a flow's table accept the records up to `last`, except for those that are never repaired.
    fn repair(&self, flow: &FlowId, last: u64) {
        for database in &self.around.databases {
            database.repair(flow, |record| record <= last && !record.is_multiple_of(INVALID_ONE_IN));
        }
    }

    fn wait(&self, span: Duration) -> Option<()> {
        self.until(self.around.executor.now().after(span)).then_some(())
    }

    fn flow_ids(&self) -> impl Iterator<Item = &FlowId> {
        self.documents.iter().map(|spec| &spec.id)
    }

    fn can_resume(&self, flow: &FlowId) -> bool {
        self.around.upstream.feed(flow).is_some_and(|feed| feed.class != Class::Forgets)
    }

    fn database_of(&self, flow: &FlowId) -> Option<&Database> {
        self.around.databases.get(sink_of(self.documents.iter().find(|spec| spec.id == *flow)?)?)
    }

    fn flow_record(&self, flow: &FlowId) -> Option<Arc<Flow>> {
        self.cluster.look(|it| Some(Arc::clone(&it.read_model.snapshot().records().flows.get(flow)?.value))).flatten()
    }
}
