//! Follows the store's records of the flows that have leftovers, and discards the leftovers that a stop has given up.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tenure_control::{
    cluster_state::{ClusterState, Fact},
    leftovers::discarding_stop,
    mirror::{Absorb as _, Mirror, WatchEvent},
    store_entry::Flow,
};
use tenure_document::id::FlowId;

use super::{
    super::{calls, watcher::Watcher},
    Courier, CourierParts,
};
use crate::{
    backend::BackendError,
    records::{decode_watch::watch_event, keys},
};

#[derive(Default)]
pub(super) struct LeftoverRecords {
    pub(super) mirror: Mirror<ClusterState>,
    /// Whether the current watch has delivered its listing.
    pub(super) is_listed: bool,
    /// The latest record of each flow, which still names the sink after the flow has been removed.
    last_known: BTreeMap<FlowId, Arc<Flow>>,
}

impl LeftoverRecords {
    /// Prepares for a watch on these flows.
    pub(super) fn restart(&mut self, flows: &BTreeSet<FlowId>) {
        self.is_listed = false;
        self.last_known.retain(|id, _| flows.contains(id));
        if flows.is_empty() {
            self.mirror = Mirror::new();
        }
    }

    fn apply(&mut self, event: WatchEvent<Fact>) {
        if let WatchEvent::Has(Fact::Flow(id, Some(flow))) | WatchEvent::Changed(Fact::Flow(id, Some(flow))) = &event {
            self.last_known.insert(id.clone(), Arc::clone(&flow.value));
        }
        self.is_listed |= matches!(event, WatchEvent::Ready(_));
        self.mirror.apply(event);
    }
}

impl Courier {
    /// Keeps the records of these flows current. Never completes.
    pub(super) async fn watch_records(&self, flows: &BTreeSet<FlowId>) {
        let CourierParts { world, store, node, .. } = &self.parts;
        let keys = flows.iter().flat_map(|id| [keys::flow(id), keys::assignment(id), keys::stop_record(id)]).collect();
        let what = "the flows with leftover backlogs";
        let mut watcher = Watcher::new(what, Arc::clone(world), Arc::clone(store), keys, node.committed());
        loop {
            let events = watcher.next().await.into_iter().filter_map(watch_event);
            events.for_each(|event| self.records.lock().apply(event));
        }
    }

    /// Discards the flow's leftover if a read confirms the stop, because the watch may show an earlier stop. Returns
    /// whether the leftover is gone.
    pub(super) async fn discard(&self, id: &FlowId) -> Result<bool, BackendError> {
        let CourierParts { world, store, node, .. } = &self.parts;
        let read = calls::read_all(&**world, &**store, vec![keys::flow(id), keys::stop_record(id)]).await?;
        let mut current = ClusterState::default();
        current.absorb(Fact::Flow(id.clone(), calls::record(&read, keys::flow(id))?));
        current.absorb(Fact::StopRecord(id.clone(), calls::record(&read, keys::stop_record(id))?));
        let Some(token) = discarding_stop(&current, id) else { return Ok(false) };
        let record = self.records.lock().last_known.get(id).cloned();
        Ok(node.discard_leftover(id.clone(), record, token).await)
    }
}
