//! Simulates what the holder and the second reader of a flow with `continuity` write to its assignment.

use tenure_control::{
    coordinator::{Action, RecordChange, Write},
    lifecycle::{Lifecycle, Records},
    placement::{Policy, unplaced_reasons},
    store_entry::{Assignment, Phase, Purpose, SecondReader, SecondState, Why},
};
use tenure_document::{
    flow::{Reason, reason::Code},
    id::{FlowId, NodeName, SessionId},
};
use tenure_flow_rules::continuity::{ConnectionLimit, Delivery};

use super::{Unstamped, World, each};

impl World {
    fn can_write(&self, node: &NodeName, session: SessionId) -> bool {
        self.store.is_live(node, session) && !self.frozen.contains(node)
    }

    /// Checks these invariants:
    ///
    /// - An order describes connections exactly if its flow has `continuity`.
    /// - The second reader is not the holder, and during a move it is the target.
    /// - A stop record leaves no second reader.
    /// - Neither a move nor a change of standby drops a standby that has records.
    pub(super) fn check_second(&self, write: &Write) {
        let stored = self.store.assignments.get(&write.flow).map(|stored| &*stored.value);
        assert_eq!(write.before.as_deref(), stored, "{write}");
        let Some(after) = write.assignment().or(stored) else { return };
        let RecordChange::Assign { flow, .. } = &write.change else {
            assert_eq!(after.second(), None, "{write}");
            return;
        };
        assert_eq!(after.connections.is_some(), flow.document.continuity.is_some(), "{write}");
        let second = after.second().map(|second| &second.node);
        assert_ne!(second, Some(&after.node), "{write}");
        if let (Phase::Leaving { to, .. }, Some(second)) = (&after.phase, second) {
            assert_eq!(second, to, "{write}");
        }
        if let Some(standby) = stored.and_then(Assignment::standby)
            && stored.and_then(|it| it.connections.as_ref()).is_some_and(|it| it.has_untested_records())
            && self.store.is_live(&standby.node, standby.session)
            && after.connections.is_some()
            && write.action >= Action::Leave
        {
            assert_eq!(second, Some(&standby.node), "{write}");
        }
    }

    /// Checks that in a steady state, every running flow that wants a standby has a live one or a reason why not, and
    /// that no other running flow has a standby.
    pub(crate) fn check_standbys(&self) {
        let reasons = unplaced_reasons(&self.store, &Policy::default());
        for records in Records::all(&self.store) {
            let (Lifecycle::Running { .. }, Some(stored)) = (records.lifecycle(&self.store), records.assignment) else {
                continue;
            };
            let (id, assignment) = (records.id, &stored.value);
            let is_wanted =
                assignment.connections.as_ref().is_some_and(|it| it.wants_standby && it.upstream.allows_standby());
            assert_eq!(assignment.second().is_some(), is_wanted && !reasons.contains_key(id), "{id}: {assignment}");
            assert!(
                assignment.second().is_none_or(|it| self.store.is_live(&it.node, it.session)),
                "{id}: {assignment}"
            );
        }
    }

    /// Establishes all connections, in one commit. Holders then want a standby, and second readers are ready, or remove
    /// themselves if the flow is stopping.
    pub(super) fn connect(&mut self) -> bool {
        let mut facts = Vec::new();
        for (id, stored) in &self.store.assignments {
            let (before, mut after) = (&*stored.value, Assignment::clone(&stored.value));
            let (Some(connections), Some(flow)) = (&mut after.connections, self.store.flows.get(id)) else { continue };
            let is_stopping = before.phase == Phase::Stopping || before.purpose == Purpose::Close;
            if before.phase == Phase::Held && !is_stopping && self.can_write(&before.node, before.session) {
                let settings = flow.value.document.continuity.as_ref();
                let has_standby = settings.is_some_and(|settings| settings.standby_window().is_some());
                connections.wants_standby = has_standby && connections.upstream.allows_standby();
            }
            if let Some(second) = before.second().filter(|second| self.can_write(&second.node, second.session)) {
                if second.state != SecondState::HasRecords {
                    connections.upstream.delivery.get_or_insert(Delivery::Mirrored);
                }
                let state = if second.is_ready() { second.state.clone() } else { SecondState::Ready };
                connections.second = (!is_stopping).then(|| SecondReader { state, ..second.clone() });
            }
            if after != *before {
                facts.push(Unstamped::Assignment(id.clone(), after));
            }
        }
        self.put_any(facts)
    }

    /// Records that a second reader has `failed`, is `avoided` or `has-records`, or that the upstream `splits` its
    /// records, `refuses` a second connection or `drops` the first. Skips the flows that have no second reader, or
    /// cannot have one.
    pub(super) fn report(&mut self, names: &str, what: &str) -> bool {
        let facts = each(names).into_iter().filter_map(|id| {
            let mut assignment = Assignment::clone(&self.store.assignments.get(&id)?.value);
            let connections = assignment.connections.as_mut()?;
            let failed = SecondState::Failed(Reason::new(Code::SourceUnreachable, "connection refused"));
            match what {
                "failed" => connections.second.as_mut()?.state = failed,
                "avoided" => {
                    connections.avoided.insert(connections.second.as_ref()?.node.clone());
                }
                "has-records" => connections.second.as_mut()?.state = SecondState::HasRecords,
                "splits" => connections.upstream.delivery = Some(Delivery::Split),
                "refuses" => connections.upstream.limit = Some(ConnectionLimit::RefusesSecond),
                "drops" => connections.upstream.limit = Some(ConnectionLimit::DropsFirst),
                _ => panic!("unknown report: {what}"),
            }
            Some(Unstamped::Assignment(id, assignment))
        });
        let facts = facts.collect();
        self.put_any(facts)
    }

    fn put_any(&mut self, facts: Vec<Unstamped>) -> bool {
        if !facts.is_empty() {
            self.put(facts);
        }
        true
    }

    /// Ends the holders' connections, so that they hand these flows over to their standbys.
    pub(super) fn hang_up(&mut self, names: &str) -> bool {
        for id in each(names) {
            if let Some(assignment) = self.store.assignments.get(&id).map(|stored| Assignment::clone(&stored.value))
                && assignment.is_active()
                && self.can_write(&assignment.node, assignment.session)
            {
                self.yield_to_standby(&id, &assignment);
            }
        }
        true
    }

    fn yield_to_standby(&mut self, id: &FlowId, assignment: &Assignment) {
        let Some(standby) = assignment.standby().filter(|it| self.store.is_live(&it.node, it.session)) else { return };
        let why = Why::Standby { node: assignment.node.clone(), is_trial: false };
        let next = assignment.next(standby.node.clone(), standby.session, 1, Purpose::Run, assignment.generation, why);
        self.print(format!("{}: hands {id} over to its standby {}", assignment.node, standby.node));
        self.put(vec![Unstamped::Assignment(id.clone(), next)]);
    }

    /// Lets the holder react to the state of its second reader. Returns false if it acts like any other holder.
    pub(super) fn act_on_second(&mut self, id: &FlowId, assignment: &Assignment) -> bool {
        let Some(second) = assignment.second().filter(|_| assignment.purpose == Purpose::Run) else { return false };
        match (&assignment.phase, &second.state) {
            (Phase::Leaving { .. }, SecondState::Connecting) => (),
            (Phase::Leaving { why: Why::Balance { .. } | Why::Requested, .. }, SecondState::Failed(_)) => {
                let mut kept = Assignment { phase: Phase::Held, ..assignment.clone().with_second(None) };
                kept.connections.iter_mut().for_each(|connections| connections.is_pinned = true);
                self.print(format!("{}: calls off the move of {id}", assignment.node));
                self.put(vec![Unstamped::Assignment(id.clone(), kept)]);
            }
            (Phase::Held, SecondState::HasRecords) => self.yield_to_standby(id, assignment),
            _ => return false,
        }
        true
    }
}
