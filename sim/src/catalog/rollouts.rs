//! Runs in which users change a catalog's template. One in five catalog runs is of this kind.
//!
//! The list is always correct, but a tenth of its feeds are silent and a few more are down. After the standard faults,
//! users apply two harmful templates and roll each back, place a hold, and apply a good template, which they pause,
//! resume and finally roll back too. The coordinator is killed at a random time in most of these steps.
//!
//! # Invariants
//!
//! - `harmful_versions_stop`: A template that empties a column, subscribes to nothing or cannot connect reaches exactly
//!   four flows, and the catalog reports that harm. It does not reach the flows that are down either.
//! - `good_versions_finish`: A harmless template reaches all flows, although some feeds are silent or down.
//! - `rollbacks_skip_waves`: Within 35 seconds of a rollback, every flow has the restored template.
//! - `paused_catalogs_change_nothing`: No flow changes between a pause and the next resume.
//! - `holds_suspend_new_flows`: The flow of a new row is suspended if a hold covers its labels.
//!
//! The standard check of the records then shows that no change has lost or doubled one.

use std::{cell::RefCell, time::Duration};

use tenure_control::{
    catalog::Harm,
    store_entry::{Desired, Flow},
};
use tenure_document::{catalog::TemplateValue, flow::spec::Value, id::FlowId, moment::Rng};
use tenure_node::backend::{Caller, CatalogBackend, CatalogChange, HoldChange};

use super::{
    Scenario,
    list::{FEEDS, Manner, Row, SILENT_TOPIC, flow_id, is_working},
};
use crate::executor::lock;

/// How long a harmful template is observed. A wave that wrongly passes is followed by the next one within this time.
const STOP_PERIOD: Duration = Duration::from_secs(90);
/// The time in which a good template must pass all of its waves, including a failover. Some feeds send a record
/// only every 40 seconds.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(300);
/// The time for a failover and one read of the list. Waves would take longer than this to change all flows.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(35);
/// How long a pause is observed, and how long restarted flows get to store their first records.
const REST_PERIOD: Duration = Duration::from_secs(30);
/// The time in which a request is committed and seen by all servers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The label of the row that is added while a hold covers it.
const HELD_LABEL: u64 = 99;

/// True if the run with this seed changes the template.
pub(crate) fn changes_template(seed: u64) -> bool {
    seed % 5 == 3
}

/// The users of one run. `pass` advances the simulated time.
struct Operators<'a> {
    scenario: &'a Scenario,
    pass: &'a dyn Fn(Duration),
    dice: Rng,
}

impl Scenario {
    /// Prepares the list for a run that changes the template.
    pub(super) fn prepare_rollouts(&self) {
        self.answers(Manner::SomeIdle);
        lock(&self.list).rows.pop_last();
    }

    /// Changes the template, and checks each outcome. Returns the flows that must have stored all of their records.
    pub(crate) fn play_rollouts(&self, pass: impl Fn(Duration)) -> Vec<FlowId> {
        let dice = lock(&self.list).dice.fork("rollouts");
        let mut users = Operators { scenario: self, pass: &pass, dice };
        // A restore of the store may have undone the first request.
        self.apply(0, self.document.clone());
        pass(REST_PERIOD);
        let harmful = [
            ("sink.postgres.columns.twin", "/nothing".to_owned(), Harm::EmptyColumn("twin".to_owned())),
            ("source.tcp.hello", format!("{{key}} {SILENT_TOPIC} FROM {{position}}"), Harm::FewerRecords),
            ("source.tcp.address", "elsewhere:${port}".to_owned(), Harm::Down),
        ];
        let skipped = users.dice.below(harmful.len() as u64) as usize;
        for (_, (field, value, harm)) in harmful.iter().enumerate().filter(|(index, _)| *index != skipped) {
            users.try_harmful(field, value, harm);
        }
        users.try_good();
        users.try_hold();
        Vec::from_iter(FEEDS.take(FEEDS.count() - 1).filter(|feed| is_working(*feed)).map(flow_id))
    }
}

impl Operators<'_> {
    fn try_harmful(&mut self, field: &str, value: &str, harm: &Harm) {
        let before = self.flows();
        self.apply(field, value);
        self.disturb(REST_PERIOD, STOP_PERIOD);
        let (changed, name) = (self.changed_since(&before), &self.scenario.document.catalog);
        // Simulated servers do not send a catalog's status to each other, so ask the coordinator.
        let harms = RefCell::new(Vec::new());
        self.scenario.cluster.look_at_all(|server| {
            let snapshot = server.read_model.snapshot();
            let status = snapshot.catalog_status(name).filter(|_| snapshot.records().is_coordinator(&server.me));
            harms
                .borrow_mut()
                .extend(status.and_then(|(it, _)| it.failed_wave.clone()).into_iter().flat_map(|it| it.harms));
        });
        let harms = harms.into_inner();
        if changed != 4 || harms.iter().all(|it| it.harm != *harm) {
            let detail = format!("{value} in {field} has reached {changed} flows, and the catalog reports {harms:?}");
            self.scenario.accuse("harmful_versions_stop", detail);
        }
        self.roll_back(&before);
    }

    fn try_good(&mut self) {
        let before = self.flows();
        self.apply("source.tcp.hello", "{key} v2 FROM {position}");
        (self.pass)(REQUEST_TIMEOUT + self.dice.jitter(REST_PERIOD / 2));
        self.request(CatalogChange::Pause);
        let paused = self.flows();
        self.disturb(REST_PERIOD / 2, REST_PERIOD);
        let changed = self.changed_since(&paused);
        if changed > 0 {
            self.scenario.accuse("paused_catalogs_change_nothing", format!("{changed} flows have changed in a pause"));
        }
        self.request(CatalogChange::Resume);
        self.disturb(REST_PERIOD, ROLLOUT_TIMEOUT);
        let (changed, name) = (self.changed_since(&before), &self.scenario.document.catalog);
        let rollout =
            self.scenario.cluster.look(|it| it.read_model.snapshot().records().syncs[name].value.rollout.clone());
        if changed != before.len() || rollout != Some(None) {
            let detail = format!("a good template has reached {changed} of {} flows: {rollout:?}", before.len());
            self.scenario.accuse("good_versions_finish", detail);
        }
        self.roll_back(&before);
    }

    fn try_hold(&mut self) {
        let (labels, feed) = ([("label".to_owned(), HELD_LABEL.to_string())].into(), FEEDS.end - 1);
        self.scenario.cluster.call(0, async move |server| {
            drop(server.change_hold(labels, HoldChange::Place, Caller::default()).await);
        });
        (self.pass)(REQUEST_TIMEOUT);
        lock(&self.scenario.list).rows.insert(feed, Row { key: 0, label: HELD_LABEL });
        self.disturb(REQUEST_TIMEOUT * 2, ROLLBACK_TIMEOUT);
        let suspended = self.scenario.flows(|flow| flow.desired == Desired::Suspended);
        if suspended != [flow_id(feed)] {
            self.scenario.accuse("holds_suspend_new_flows", format!("the suspended flows are {suspended:?}"));
        }
    }

    fn roll_back(&mut self, before: &[Flow]) {
        let name = self.scenario.document.catalog.clone();
        self.scenario.cluster.call(0, async move |server| {
            drop(
                server
                    .roll_back_catalog(
                        name,
                        None,
                        tenure_node::backend::CatalogOptions::keeping(false),
                        Caller::default(),
                    )
                    .await,
            );
        });
        self.disturb(REQUEST_TIMEOUT / 2, ROLLBACK_TIMEOUT);
        let changed = self.changed_since(before);
        if changed > 0 {
            self.scenario.accuse("rollbacks_skip_waves", format!("{changed} flows have not been restored"));
        }
        (self.pass)(REST_PERIOD);
    }

    /// Applies the catalog with another value in one field of its template.
    fn apply(&self, field: &str, value: &str) {
        let mut document = self.scenario.document.clone();
        let place = field.split('.').try_fold(&mut document.flow, |part, key| match part {
            TemplateValue::Map(members) => members.get_mut(key),
            TemplateValue::Scalar(_) | TemplateValue::List(_) => None,
        });
        *place.expect("a field of the template") = TemplateValue::Scalar(Value::Text(value.to_owned()));
        self.scenario.apply(0, document);
    }

    fn request(&self, change: CatalogChange) {
        let name = self.scenario.document.catalog.clone();
        self.scenario
            .cluster
            .call(0, async move |server| drop(server.change_catalog(name, change, Caller::default()).await));
        (self.pass)(REQUEST_TIMEOUT);
    }

    /// Lets `total` pass. In three of four cases, kills and restarts the coordinator within the first `window` of it.
    fn disturb(&mut self, window: Duration, total: Duration) {
        // A request that was just sent must be committed first, because its server may be the coordinator.
        let (delay, cluster) = (REQUEST_TIMEOUT / 8 + self.dice.jitter(window), &self.scenario.cluster);
        (self.pass)(delay);
        if let Some(machine) = self.scenario.coordinator().filter(|_| self.dice.below(4) > 0) {
            cluster.kill(machine);
            cluster.start(machine);
        }
        (self.pass)(total.saturating_sub(delay));
    }

    /// Returns the catalog's flows, in order of ID.
    fn flows(&self) -> Vec<Flow> {
        let found = self.scenario.cluster.look(|server| {
            let snapshot = server.read_model.snapshot();
            let all = snapshot.records().flows.values().map(|flow| &*flow.value);
            all.filter(|flow| flow.owner.is_some()).cloned().collect()
        });
        found.unwrap_or_default()
    }

    fn changed_since(&self, before: &[Flow]) -> usize {
        let now = self.flows();
        before.iter().filter(|old| now.iter().all(|new| new.document != old.document)).count()
    }
}
