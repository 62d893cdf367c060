//! The node's local copy of its inbox in the store. The inbox has one order per flow, which tells the node to run, hand
//! over or stop that flow. A watch keeps the copy up to date.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tenure_document::{
    id::{FlowId, Revision, SessionId},
    moment::Moment,
};

use super::NodeMachine;
use crate::store_entry::InboxOrder;

/// The inbox orders for this node, across all of its sessions. An order tells the node to run, hand over or stop one
/// flow.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    orders: BTreeMap<FlowId, (Arc<InboxOrder>, Revision)>,
    /// The entries received so far while the inbox is being reloaded from the store, or `None` if no reload is in
    /// progress.
    listing: Option<BTreeMap<FlowId, (Arc<InboxOrder>, Revision)>>,
    /// The revision up to which all changes to the inbox have been received. Watch events and inbox reloads from before
    /// this revision are ignored. An outdated reload would make the node stop flows, and then restart them with fencing
    /// tokens that it has already used.
    horizon: Revision,
}

impl Inbox {
    pub(super) fn order(&self, flow: &FlowId) -> Option<(&Arc<InboxOrder>, Revision)> {
        self.orders.get(flow).map(|(order, at)| (order, *at))
    }

    pub(super) fn order_mut(&mut self, flow: &FlowId) -> Option<&mut Arc<InboxOrder>> {
        self.orders.get_mut(flow).map(|(order, _)| order)
    }

    /// Returns the number of times that the user has restarted the flow, according to the flow's entry in this node's
    /// inbox.
    pub(super) fn restarts(&self, flow: &FlowId) -> u64 {
        self.orders.get(flow).map_or(0, |(order, _)| order.flow.restarts)
    }

    pub(super) fn has_any_of(&self, session: SessionId) -> bool {
        self.orders.values().any(|(order, _)| order.assignment.session == session)
    }

    pub(super) fn forget_horizon(&mut self) {
        self.horizon = Revision(0);
    }

    fn list(&mut self, flow: FlowId, order: Arc<InboxOrder>, at: Revision) {
        if let Some(listing) = &mut self.listing {
            listing.insert(flow, (order, at));
        }
    }

    /// Finishes reloading the node's inbox from the store. Returns true if the reloaded entries replaced the local
    /// copy, and false if they were out of date.
    fn listed(&mut self, at: Revision) -> bool {
        let listing = self.listing.take().filter(|_| at >= self.horizon);
        self.horizon = self.horizon.max(at);
        let counts = listing.is_some();
        self.orders = listing.unwrap_or_else(|| std::mem::take(&mut self.orders));
        counts
    }

    /// Stores the flow's entry in the local copy of the inbox. Returns false if the watch event was stale.
    fn put(&mut self, flow: FlowId, order: Arc<InboxOrder>, at: Revision) -> bool {
        let new = at > self.horizon;
        if new {
            self.orders.insert(flow, (order, at));
        }
        new
    }

    /// Removes the flow's entry from the local copy of the inbox. Returns false if the watch event was stale or the
    /// entry did not exist.
    fn gone(&mut self, flow: &FlowId, at: Revision) -> bool {
        at > self.horizon && self.orders.remove(flow).is_some()
    }

    fn advance_to(&mut self, at: Revision) {
        self.horizon = self.horizon.max(at);
    }
}

impl NodeMachine {
    pub(super) fn inbox_begin(&mut self, now: Moment) {
        self.stall_detector.on_activity(now);
        self.inbox.listing = Some(BTreeMap::new());
    }

    pub(super) fn inbox_has(&mut self, now: Moment, flow: FlowId, order: Arc<InboxOrder>, at: Revision) {
        self.stall_detector.on_activity(now);
        self.follow_protection(&flow, &order);
        self.inbox.list(flow, order, at);
    }

    pub(super) fn inbox_ready(&mut self, now: Moment, at: Revision) {
        self.stall_detector.on_revision(at);
        if self.inbox.listed(at) {
            self.reconcile_all(now);
        }
    }

    pub(super) fn inbox_put(&mut self, now: Moment, flow: FlowId, order: Arc<InboxOrder>, at: Revision) {
        self.stall_detector.on_activity(now);
        self.follow_protection(&flow, &order);
        if self.inbox.put(flow.clone(), order, at) {
            self.reconcile(now, &flow);
        }
    }

    pub(super) fn inbox_gone(&mut self, now: Moment, flow: FlowId, at: Revision) {
        self.stall_detector.on_activity(now);
        if self.inbox.gone(&flow, at) {
            self.reconcile(now, &flow);
        }
    }

    pub(super) fn inbox_reached(&mut self, at: Revision) {
        self.stall_detector.on_revision(at);
        self.inbox.advance_to(at);
    }

    pub(super) fn reconcile_all(&mut self, now: Moment) {
        let known = self.flows.keys().chain(self.connections.flows());
        let all: BTreeSet<FlowId> = self.inbox.orders.keys().chain(known).cloned().collect();
        for flow in all {
            self.reconcile(now, &flow);
        }
    }
}
