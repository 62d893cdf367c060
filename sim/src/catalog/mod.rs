//! Runs with a catalog, which reads a list from a source and creates one flow for each row.
//!
//! Each run has five nodes and a catalog of 80 rows. After the faults, the source returns the correct list, and the
//! flows must follow it. Some runs change the catalog's template instead, as [`rollouts`] describes.
//!
//! # Faults
//!
//! These runs add the following to the standard faults:
//!
//! - **Failed reads.** The catalog's source fails, stalls, returns an empty list or returns only part of the list.
//! - **Bad rows.** Rows are invalid, have no ID, appear twice or point to the wrong port.
//! - **User actions.** Users suspend the catalog's flows, and try to replace or remove them. They also approve pending
//!   changes, and rotate the keys that encrypt secrets.
//!
//! # Invariants
//!
//! All invariants of the standard runs apply, as well as these:
//!
//! - `removals_are_allowed`: A flow is removed only after its row has been missing from three reads of the list. The
//!   row must also have been missing for at least the time set in `removals.after`. A removal that exceeds the daily
//!   limit (`removals.most`) requires approval. While the list contains a row without an ID, every removal requires
//!   approval.
//! - `bad_rows_touch_themselves`: A bad row never creates or changes a flow. If a read of the list returns too many bad
//!   rows, none of its rows creates or changes a flow.
//! - `people_are_heeded`: A flow that a user has suspended stays suspended. The catalog never takes over a user's flow,
//!   and a user cannot take over a catalog's flow.
//! - `rows_run`: Once the source returns the correct list, the catalog runs exactly the flows in that list. A row with
//!   an invalid ID does not block unrelated changes to other rows, and neither does a failed wave of updates.
//! - `changes_go_in_waves`: If every row is changed to a wrong port, the catalog applies the change to only four flows
//!   and then stops the rollout. This remains true even if another server becomes the coordinator and starts to read
//!   the list.
//! - `at_rest_nothing_is_written`: The catalog commits nothing to the store while the rows are unchanged.
//! - `secrets_stay_sealed`: The store never contains an unencrypted secret.
//!
//! # What is not simulated
//!
//! Clocks do not jump in these runs, and no run lasts a whole day. The scripted tests in
//! `crates/control/tests/quick/catalog` cover the daily limit on removals, the expiry of approvals, and rows that move
//! between catalogs.

mod judge;
pub mod list;
pub mod rollouts;

use std::{
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use serde_json::json;
use tenure_control::{
    catalog::Harm,
    flow_status::State,
    store_entry::{Desired, Flow},
};
use tenure_document::{catalog::CatalogDocument, id::FlowId, moment::Rng};
use tenure_node::{
    backend::{Backend, Caller, CatalogBackend, CatalogChange, FlowChange, IfMatch},
    records::sealing::WrappingKeys,
    runtime::backend::ServerBackend,
};

use self::{
    judge::Judge,
    list::{FEEDS, List, MARKER, Manner, flow_id},
};
use crate::{
    cluster::{Cluster, Surroundings},
    executor::{OUTSIDE, lock},
    invariant::Violation,
    time::Time,
};

/// The seeds whose runs have a catalog.
pub const SEEDS: Range<u64> = 1_000_000..2_000_000;

/// Users check the catalog at this interval. The flows must match a correct list within `LOOKS` intervals: a stalled
/// read takes a minute, reporting a failed wave takes another minute, and five waves follow.
const LOOK_EVERY: Duration = Duration::from_secs(10);
const LOOKS: usize = 24;
/// How long the cluster is observed in each of the final checks, such as with unchanged rows or with a wrong port.
const WATCHED: Duration = Duration::from_secs(35);

/// A run's catalog, and the simulated users who operate it.
#[derive(Clone)]
pub(crate) struct Scenario {
    around: Surroundings,
    cluster: Cluster,
    list: Arc<Mutex<List>>,
    judge: Arc<Mutex<Judge>>,
    document: CatalogDocument,
    /// Whether the run is one of [`rollouts`].
    pub(crate) changes_template: bool,
}

impl Scenario {
    /// Applies the catalog, and injects faults and user actions until `peace`. Returns `None` if the run has no
    /// catalog.
    pub(crate) fn begin(around: &Surroundings, cluster: &Cluster, peace: Time, seed: u64) -> Option<Scenario> {
        let list = around.list.clone()?;
        let mut dice = lock(&list).dice.fork("scenario");
        // Vary the settings, so that each safeguard against removals has runs in which no other safeguard applies
        // first.
        let (after, most) = ([1, 20][dice.below(2) as usize], [10, 10, 100][dice.below(3) as usize]);
        let judge = Arc::new(Mutex::new(Judge::new(Duration::from_secs(after), most)));
        let changes_template = rollouts::changes_template(seed);
        let document = document(after, most, changes_template);
        let this =
            Scenario { around: around.clone(), cluster: cluster.clone(), list, judge, document, changes_template };
        let (judge, list, executor) = (this.judge.clone(), this.list.clone(), Arc::downgrade(&around.executor));
        around.depot.inspect(move |txn, before| match executor.upgrade() {
            Some(executor) => lock(&judge).see(executor.now(), txn, before, &lock(&list)),
            None => Ok(()),
        });
        around.executor.spawn(OUTSIDE, Box::pin(this.clone().chaos(dice, peace)));
        Some(this)
    }

    async fn chaos(self, mut dice: Rng, peace: Time) {
        let executor = &self.around.executor;
        executor.sleep(Duration::from_secs(4)).await;
        self.apply(0, self.document.clone());
        if self.changes_template {
            return self.prepare_rollouts();
        }
        loop {
            executor.sleep(Duration::from_secs(2) + dice.jitter(Duration::from_secs(10))).await;
            if executor.now() >= peace {
                // The checks of the cluster's recovery need a stable set of flows, so make all further reads fail.
                return self.answers(Manner::Fails);
            }
            self.befall(&mut dice);
        }
    }

    fn befall(&self, dice: &mut Rng) {
        use Manner::{Clashes, Empty, Fails, HalfBad, Lacks, Nameless, Stalls, TwoBad, WrongPort};
        let lies = [Fails, Stalls, Empty, Lacks(2), Lacks(6), Lacks(40), TwoBad, HalfBad, Nameless, Clashes, WrongPort];
        let (feed, server) = (FEEDS.start + dice.below(FEEDS.count() as u64), dice.below(3) as usize);
        match dice.below(20) {
            0..4 => self.answers(lies[dice.below(lies.len() as u64) as usize]),
            4 | 5 => self.answers(Manner::Truthful),
            6 | 7 => drop(lock(&self.list).rows.remove(&feed)),
            8 => lock(&self.list).rows.entry(feed).or_default().key += 1,
            9 => lock(&self.list).rows.values_mut().for_each(|row| row.label += 1),
            10 => lock(&self.list).rows.values_mut().for_each(|row| row.key += 1),
            11 | 12 => self.cluster.ask(server, flow_id(feed), FlowChange::Suspend { force: false }),
            13 => self.cluster.ask(server, flow_id(feed), FlowChange::Forget { force: false }),
            14 => self.try_to_take(server, &flow_id(feed)),
            15 => self.cluster.call(server, async |server| drop(server.rekey(false).await)),
            16 => self.apply(server, self.document.clone()),
            _ => self.approve(),
        }
    }

    fn answers(&self, manner: Manner) {
        self.around.history.note(format!("the list's source: {manner:?}"));
        lock(&self.list).manner = manner;
    }

    fn apply(&self, server: usize, document: CatalogDocument) {
        self.cluster.call(server, async |server| drop(server.apply_catalog(document, Caller::default()).await));
    }

    fn try_to_take(&self, server: usize, id: &FlowId) {
        let there = self.cluster.look(|server| server.read_model.snapshot().records().flows.get(id).cloned());
        let Some(there) = there.flatten() else { return };
        let mut document = there.value.document.clone();
        document.labels.clear();
        let (spec, only_if) = (document.check().expect("a good flow"), IfMatch::revision(there.modified));
        self.cluster.call(server, async |server| drop(server.apply(vec![spec], only_if).await));
    }

    /// Acts as a user who approves every held removal and failed wave that any server reports.
    fn approve(&self) {
        for server in 0..3 {
            let (judge, name) = (self.judge.clone(), self.document.catalog.clone());
            self.cluster.call(server, async move |server| {
                let told = server.read_model.snapshot().catalog_status(&name).map(|(status, _)| status.clone());
                let Some(status) = told else { return };
                status.held_removals.iter().for_each(|held| lock(&judge).approve(&held.flows));
                for held in
                    status.held_removals.into_iter().chain(status.failed_wave).chain(status.earlier_failed_waves)
                {
                    drop(
                        server
                            .change_catalog(name.clone(), CatalogChange::Approve(held.digest), Caller::default())
                            .await,
                    );
                }
            });
        }
    }

    /// Acts as a user who approves a wave that is waiting for records. The feeds have run dry before the final checks, so
    /// the wave would wait for minutes if its feeds were not quiet yet when it was planned.
    fn skip_wait_for_records(&self) {
        let Some(machine) = self.coordinator() else { return };
        let name = self.document.catalog.clone();
        self.cluster.call(machine, async move |server| {
            let wave = server.read_model.snapshot().catalog_status(&name).and_then(|(it, _)| it.pending_wave.clone());
            if let Some(wave) = wave.filter(|wave| wave.waits_for.iter().any(|it| it.harm == Harm::FewerRecords)) {
                drop(server.change_catalog(name, CatalogChange::Approve(wave.digest), Caller::default()).await);
            }
        });
    }

    /// Makes the source return the correct list, and runs the final checks. `pass` advances the simulated time. Returns
    /// the flows that the catalog has at the end.
    pub(crate) fn conclude(&self, pass: impl Fn(Duration)) -> Vec<FlowId> {
        self.answers(Manner::Truthful);
        self.apply(0, self.document.clone());
        for _ in 0..LOOKS {
            self.approve();
            self.skip_wait_for_records();
            for flow in self.flows(|flow| flow.desired == Desired::Suspended) {
                self.cluster.ask(0, flow, FlowChange::Resume);
            }
            pass(LOOK_EVERY);
        }
        self.cluster.look_at_all(|server| self.judge_rows(server, FEEDS));

        let commits = lock(&self.judge).commits;
        self.answers(Manner::TwoBad);
        pass(WATCHED);
        if lock(&self.judge).commits != commits {
            self.accuse("at_rest_nothing_is_written", "the catalog commits, and no good row has changed".to_owned());
        }
        self.cluster.look_at_all(|server| self.judge_rows(server, FEEDS));

        // One customer's invalid rows must block neither changes nor removals. A row is removed only if `removals.most`
        // is 100%, because the removal might otherwise need approval.
        self.answers(Manner::InvalidIds);
        lock(&self.list).rows.values_mut().skip(1).for_each(|row| row.label += 1);
        if self.document.removals.most.of(100) == 100 {
            lock(&self.list).rows.pop_last();
        }
        pass(WATCHED);
        self.cluster.look_at_all(|server| self.judge_rows(server, FEEDS));

        // The wave with the wrong port fails, but the last row's new key must still be applied.
        self.answers(Manner::WrongPort);
        let last = *lock(&self.list).rows.keys().next_back().expect("rows are left");
        lock(&self.list).rows.entry(last).or_default().key += 1;
        pass(WATCHED);
        self.cluster.look_at_all(|server| self.judge_rows(server, last..last + 1));
        self.coordinator().into_iter().for_each(|machine| self.cluster.leave(machine, Duration::from_secs(1)));
        pass(WATCHED);
        let broken = self.flows(|flow| {
            flow.document.source.get::<tenure_document::flow::spec::Tcp>().is_some_and(|tcp| tcp.address != "up:1")
        });
        if broken.len() != 4 {
            self.accuse("changes_go_in_waves", format!("a wrong port has reached {} flows", broken.len()));
        }
        self.flows(|_| true)
    }

    /// Returns the coordinator's machine.
    fn coordinator(&self) -> Option<usize> {
        let leadership = self.cluster.look(|server| server.read_model.snapshot().records().leadership.clone())??;
        (0..self.cluster.len()).find(|machine| leadership.value.node == self.cluster.name(*machine))
    }

    /// Returns the catalog's flows that match the predicate.
    fn flows(&self, is_such: impl Fn(&Flow) -> bool) -> Vec<FlowId> {
        let found = self.cluster.look(|server| {
            let snapshot = server.read_model.snapshot();
            let such = snapshot.records().flows.iter().filter(|(_, it)| it.value.owner.is_some() && is_such(&it.value));
            such.map(|(id, _)| id.clone()).collect()
        });
        found.unwrap_or_default()
    }

    fn judge_rows(&self, server: &ServerBackend, feeds: Range<u64>) {
        let (snapshot, rows) = (server.read_model.snapshot(), lock(&self.list).rows.clone());
        let keyring = snapshot.records().sealing.as_ref().and_then(|keys| WrappingKeys::NONE.open(&keys.value));
        for feed in feeds {
            let id = flow_id(feed);
            let is = snapshot.flow(server.now(), &id).map(|flow| {
                let mut document = flow.record.value.document.clone();
                keyring.iter().for_each(|keyring| keyring.open(&mut document));
                (flow.state, document.labels["label"].clone(), json!(document.params["key"]))
            });
            let key = |number| json!({ "value": format!("{MARKER}{number}") });
            let should = rows.get(&feed).map(|row| (State::Running, row.label.to_string(), key(row.key)));
            if is != should {
                self.accuse("rows_run", format!("{id} is {is:?}, and by its row {should:?}"));
            }
        }
    }

    fn accuse(&self, rule: &'static str, detail: String) {
        self.around.history.accuse(Violation { rule, detail });
    }
}

fn document(after: u64, most: usize, changes_template: bool) -> CatalogDocument {
    let mut document = json!({
        "catalog": "feeds", "from": { "postgres": { "url": { "value": MARKER }, "query": "" } }, "every": "3s",
        "secrets": ["key"], "removals": { "after": format!("{after}s"), "most": format!("{most}%") },
        "flow": {
            "id": "f${n}", "labels": { "label": "${label}" }, "params": { "key": "${key}" },
            "source": { "tcp": { "address": "up:${port}", "hello": "{key} FROM {position}" } },
            "codec": { "ndjson": { "position": { "at": "/n", "order": "increasing" } } },
            "sink": { "postgres": { "url": { "env": "DB0" }, "table": "t", "columns": { "n": "/n" } } },
        },
    });
    if changes_template {
        document["flow"]["labels"]["topic"] = json!("${topic}");
        document["flow"]["sink"]["postgres"]["columns"]["twin"] = json!("/n");
    }
    serde_json::from_value(document).expect("a catalog")
}
