//! Ends a run with live feeds, and compares the records that were read with those in the sinks.
//!
//! # Invariants
//!
//! A "digit" is the last digit of the seed, which selects the faults.
//!
//! - `live_records_are_kept`: Each record that a node has read is stored, rejected or counted as dropped, unless a
//!   fault has destroyed it as described below.
//! - `live_records_are_unique`: No record is stored twice, except as described below.
//! - `live_records_keep_order`: The records of one connection are stored in order, unless they reach the sink through
//!   different nodes.
//! - `outages_are_harmless`: With the digits 0 and 1, no record is rejected, and no connection is closed unless a
//!   strict flow loses its lease. With the digit 0, no record is dropped.
//! - `drops_are_exact`: With the digits 0 and 1, both the nodes and the gap ledger report exactly the missing records.
//! - `backlogs_drain`: Once the faults and the feeds have ended, all backlogs and spools become empty.
//!
//! With the digits 4 to 9, the following records may be lost without being counted:
//!
//! - The records that a killed process has read in its last second of running time, unless they are on its disk.
//! - The records that are only in the memory of an exiting process, if its spool is too small or its disk has had a
//!   fault in the last seven seconds.
//! - The records on a disk that is lost, and those of an append that is damaged.
//! - The rows that a database loses in a failover.
//!
//! The following records may be stored twice:
//!
//! - The records in a spool that a new process recovers, if the spool is damaged or its disk had a fault when the
//!   previous process exited.
//! - The records that two nodes have read, if one of the nodes was wrongly suspected of having died.
//! - The records that a holder stores after it has lost the flow, if a later holder has read them too and is not the
//!   only holder since then. The same applies if the store was restored in between.
//!
//! The invariants of the standard runs apply too. Some have exceptions for live feeds, which their modules state:
//! `fence_before_reading`, `orphans_notice`, `history_is_linear` and `gaps_are_true`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use tenure_document::id::FlowId;
use tenure_flow_rules::gap::reasons;

use super::Variant;
use crate::{
    event::Event,
    executor::Pid,
    fault::{Fault, What},
    live::LiveWorld,
    run::{FLUSHING, PEACE, PLACED, stage::Stage},
    time::Time,
};

/// What became of one feed's records.
pub(in crate::run) struct Account {
    /// The records that each connection has delivered.
    pub(in crate::run) connections: Vec<RangeInclusive<u64>>,
    /// The rows, in the order of their commits.
    pub(in crate::run) stored: Vec<u64>,
    /// The records that were rejected as possible duplicates.
    pub(in crate::run) rejected: Vec<u64>,
    /// The records that were read, and are neither stored nor rejected.
    missing: BTreeSet<u64>,
    /// The number of records that the nodes have reported as dropped.
    dropped: u64,
}

impl Stage {
    /// Lets the cluster recover from the faults, which have ended, and checks the invariants of live feeds.
    pub(in crate::run) fn finish_live(&self, live: &LiveWorld, variant: Variant, faults: &[Fault]) -> Option<()> {
        let (executor, history) = (&self.around.executor, &self.around.history);
        self.heal();
        let upstream = self.around.upstream.clone();
        executor.after(PLACED, move || upstream.run_dry());
        self.until(executor.now().after(PEACE)).then_some(())?;
        self.judge_running();
        self.await_empty_backlogs(live)?;
        for id in self.documents.iter().map(|spec| &spec.id) {
            let account = self.account(live, id);
            let Account { stored, rejected, missing, dropped, .. } = &account;
            let (stored, rejected, missing) = (stored.len(), rejected.len(), missing.len());
            history.note(format!("{id}: {stored} stored, {rejected} rejected, {missing} missing, {dropped} dropped"));
            let is_excused = |record| variant.has_crashes() && live.is_excused(id, record);
            let may_be_repeated = |record| variant.has_crashes() && self.may_be_repeated(live, id, record);
            let mut findings = vec![
                ("live_records_are_kept", account.uncounted_loss(is_excused)),
                ("live_records_are_unique", account.duplicate(may_be_repeated)),
                ("live_records_keep_order", account.disorder(|record| live.route(id, record))),
            ];
            if matches!(variant, Variant::OutagesOnly | Variant::SmallLimits) {
                findings.push(("outages_are_harmless", self.harm(id, &account, variant, faults)));
                findings.push(("drops_are_exact", self.miscount(id, &account)));
            }
            self.fail_flow(id, findings);
        }
        history.record(Event::GapAudit { exact_since: executor.now() });
        Some(())
    }

    /// Waits until all backlogs are stored, and then for the last writes to the gap ledger.
    pub(in crate::run) fn await_empty_backlogs(&self, live: &LiveWorld) -> Option<()> {
        self.eventually("backlogs_drain", "all backlogs and spools are empty", || live.is_drained())?;
        self.until(self.around.executor.now().after(FLUSHING)).then_some(())
    }

    /// Reports a violation of each invariant that has a finding.
    pub(in crate::run) fn fail_flow(&self, id: &FlowId, findings: Vec<(&'static str, Option<String>)>) {
        for (rule, detail) in findings.into_iter().filter_map(|(rule, detail)| Some((rule, detail?))) {
            self.fail(rule, format!("{id}: {detail}"));
        }
    }

    /// Returns true if a fault may have prevented Tenure from detecting that the record was already stored.
    pub(in crate::run) fn may_be_repeated(&self, live: &LiveWorld, id: &FlowId, record: u64) -> bool {
        let writers: Vec<_> = self.around.databases.iter().flat_map(|it| it.writers(id, record)).collect();
        live.may_be_repeated(id, record, &writers)
    }

    pub(in crate::run) fn account(&self, live: &LiveWorld, id: &FlowId) -> Account {
        let (databases, connections) = (&self.around.databases, live.connections(id));
        let stored: Vec<u64> = databases.iter().flat_map(|database| database.table(id)).collect();
        let rejected: Vec<u64> = databases.iter().flat_map(|database| database.possible_duplicates(id)).collect();
        let kept: BTreeSet<&u64> = stored.iter().chain(&rejected).collect();
        let missing = connections.iter().cloned().flatten().filter(|record| !kept.contains(record)).collect();
        Account { connections, stored, rejected, missing, dropped: live.dropped(id) }
    }

    fn harm(&self, id: &FlowId, account: &Account, variant: Variant, faults: &[Fault]) -> Option<String> {
        let Account { connections, rejected, dropped, .. } = account;
        if !rejected.is_empty() || *dropped > 0 && !variant.has_small_limits() {
            return Some(format!("{} records were rejected and {dropped} dropped", rejected.len()));
        }
        let feed = self.around.upstream.feed(id)?;
        let loses_lease = feed.alone && faults.iter().any(|fault| fault.what == What::StoreDown);
        let start: Time = faults.first()?.at;
        let (first, last) = (feed.newest(start) + 1, self.around.upstream.newest(id));
        let has_stayed = connections.iter().any(|records| records.contains(&first) && records.contains(&last));
        (!has_stayed && !loses_lease).then(|| format!("the records {first} to {last} were read as {connections:?}"))
    }

    fn miscount(&self, id: &FlowId, Account { missing, dropped, .. }: &Account) -> Option<String> {
        let gaps = self.around.databases.iter().flat_map(|database| database.gaps(id));
        let recorded: u64 = gaps.filter(|gap| gap.reason == reasons::BACKLOG_FULL).filter_map(|gap| gap.missing).sum();
        let missing = missing.len() as u64;
        (missing != *dropped || missing != recorded)
            .then(|| format!("{missing} records are missing; the nodes report {dropped}, and the ledger {recorded}"))
    }
}

impl Account {
    fn uncounted_loss(&self, is_excused: impl Fn(u64) -> bool) -> Option<String> {
        let lost: Vec<u64> = self.missing.iter().copied().filter(|record| !is_excused(*record)).collect();
        let (count, first, last, dropped) = (lost.len() as u64, lost.first()?, lost.last()?, self.dropped);
        (count > dropped).then(|| format!("{count} records from {first} to {last} are lost, and {dropped} are counted"))
    }

    fn readers_of(&self, record: u64) -> usize {
        self.connections.iter().filter(|records| records.contains(&record)).count()
    }

    pub(in crate::run) fn duplicate(&self, is_excused: impl Fn(u64) -> bool) -> Option<String> {
        let mut seen = BTreeSet::new();
        let record = self.stored.iter().find(|record| !seen.insert(**record) && !is_excused(**record))?;
        Some(format!("record {record} is stored twice; {} connections delivered it", self.readers_of(*record)))
    }

    /// Describes a record that is stored out of order. Only records that took the same route from the same connection
    /// are compared. A row does not show its connection, so this ignores the records that several connections have
    /// delivered.
    pub(in crate::run) fn disorder(&self, route: impl Fn(u64) -> Vec<Pid>) -> Option<String> {
        self.connections.iter().find_map(|records| {
            let rows = self.stored.iter().filter(|record| records.contains(record) && self.readers_of(**record) == 1);
            let (mut seen, mut latest) = (BTreeSet::new(), BTreeMap::new());
            let mut pairs =
                rows.filter(|row| seen.insert(**row)).filter_map(|row| Some((latest.insert(route(*row), row)?, row)));
            let (earlier, later) = pairs.find(|(earlier, later)| earlier > later)?;
            Some(format!("record {later} is stored after record {earlier} of the same connection"))
        })
    }
}
