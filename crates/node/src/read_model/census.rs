//! Keeps count of the flows in each state, so that the node list and the metrics need not examine every flow.
//!
//! A flow's state also changes when its status report becomes stale, and no event marks that moment. The census
//! therefore groups together the flows whose reports become stale at the same time, and stores two states for each
//! group: one for before that time, and one for afterwards.

use std::{
    collections::{BTreeMap, HashMap, btree_map::Entry},
    sync::Arc,
};

use tenure_control::{
    cluster_state::ClusterState,
    flow_status::{
        State,
        state::{Facts, ReportedStatus, observed},
    },
};
use tenure_document::{
    flow::reason::Code,
    id::{CatalogName, FlowId, NodeName, Revision},
    moment::Moment,
};

use crate::status::{FlowStatus, Series};

/// A number of flows that have the same state, reason, holder and catalog.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FlowCount<'a> {
    /// The state of the flows.
    pub state: State,
    /// The reason for that state, if there is one.
    pub reason: Option<Code>,
    /// The node that the flows are assigned to, even if its session has ended.
    pub node: Option<&'a NodeName>,
    /// The catalog that the flows belong to.
    pub catalog: Option<&'a CatalogName>,
    /// The number of flows, which is at least one.
    pub flows: u64,
    /// The total weight of the flows.
    pub weight: u64,
}

/// The number of flows in each group, and the group of each flow.
#[derive(Debug, Default)]
pub(super) struct Census {
    groups: BTreeMap<Arc<Group>, Totals>,
    flows: HashMap<FlowId, (Arc<Group>, u64)>,
}

/// The properties that the flows of a group have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Group {
    /// The ID of the series that delivered the status reports, and the time of their arrival. `None` if the state does
    /// not depend on the age of a report.
    reported: Option<(u64, Moment)>,
    state_if_fresh: (State, Option<Code>),
    state_if_stale: (State, Option<Code>),
    node: Option<NodeName>,
    /// The name of the owning catalog, and the revision at which that catalog was created.
    owner: Option<(CatalogName, Revision)>,
}

#[derive(Debug)]
struct Totals {
    series: Option<Arc<Series>>,
    flows: u64,
    weight: u64,
}

/// The properties of one flow that the census needs.
pub(super) struct Member {
    group: Group,
    series: Option<Arc<Series>>,
    weight: u64,
}

impl Member {
    /// Extracts a flow's properties. `status` is the source of the report in `facts`.
    pub(super) fn of(facts: &Facts<'_>, status: Option<&FlowStatus>) -> Member {
        let state_if = |fresh| {
            let report = facts.report.map(|report| ReportedStatus { fresh, ..report });
            let (state, reason) = observed(&Facts { report, ..*facts });
            (state, reason.map(|reason| reason.code))
        };
        let (state_if_fresh, state_if_stale) = (state_if(true), state_if(false));
        let status = status.filter(|_| state_if_fresh != state_if_stale);
        let group = Group {
            reported: status.map(|status| (status.series.id, status.received_at)),
            state_if_fresh,
            state_if_stale,
            node: facts.assignment.filter(|assignment| assignment.is_active()).map(|held| held.node.clone()),
            owner: facts.flow.owner.as_ref().map(|owner| (owner.catalog.clone(), owner.created)),
        };
        let series = status.map(|status| Arc::clone(&status.series));
        Member { group, series, weight: facts.flow.document.placement.weight.unsigned_abs() }
    }
}

impl Group {
    fn state(&self, now: Moment, totals: &Totals) -> (State, Option<Code>) {
        let is_fresh = totals.series.as_ref().zip(self.reported).is_some_and(|(it, (_, at))| it.is_fresh(at, now));
        if is_fresh { self.state_if_fresh } else { self.state_if_stale }
    }
}

impl Census {
    /// Iterates over the flows that have a reason, in no particular order.
    pub(super) fn with_reason(&self, now: Moment) -> impl Iterator<Item = &FlowId> {
        self.flows
            .iter()
            .filter(move |(_, (group, _))| group.state(now, &self.groups[group]).1.is_some())
            .map(|it| it.0)
    }

    /// Adds a flow, or moves it to the group that matches its current properties.
    pub(super) fn set(&mut self, id: &FlowId, Member { group, series, weight }: Member) {
        let group = self.groups.get_key_value(&group).map_or_else(|| Arc::new(group.clone()), |it| Arc::clone(it.0));
        let totals = self.groups.entry(Arc::clone(&group)).or_insert(Totals { series, flows: 0, weight: 0 });
        totals.flows += 1;
        totals.weight += weight;
        if let Some((group, weight)) = self.flows.insert(id.clone(), (group, weight)) {
            self.subtract(group, weight);
        }
    }

    pub(super) fn remove(&mut self, id: &FlowId) {
        if let Some((group, weight)) = self.flows.remove(id) {
            self.subtract(group, weight);
        }
    }

    fn subtract(&mut self, group: Arc<Group>, weight: u64) {
        let Entry::Occupied(mut totals) = self.groups.entry(group) else { return };
        totals.get_mut().flows -= 1;
        totals.get_mut().weight -= weight;
        if totals.get().flows == 0 {
            totals.remove();
        }
    }

    /// Returns one count for each group.
    pub(super) fn counts<'a>(&'a self, now: Moment, records: &'a ClusterState) -> impl Iterator<Item = FlowCount<'a>> {
        self.groups.iter().map(move |(group, totals)| {
            let exists = |(name, created): &&(CatalogName, Revision)| {
                records.catalogs.get(name).is_some_and(|catalog| catalog.created == *created)
            };
            let (state, reason) = group.state(now, totals);
            FlowCount {
                state,
                reason,
                node: group.node.as_ref(),
                catalog: group.owner.as_ref().filter(exists).map(|(name, _)| name),
                flows: totals.flows,
                weight: totals.weight,
            }
        })
    }
}
