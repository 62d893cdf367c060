//! Records which flows have to be examined again after changes to the cluster state.

use std::collections::BTreeSet;

use tenure_document::id::FlowId;

use crate::{
    cluster_state::{ClusterState, Fact},
    lifecycle::Records,
    mirror::WatchEvent,
};

/// The flows whose lifecycle or placement may have changed.
#[derive(Debug, Default)]
pub(crate) enum Changed {
    /// Any flow may have changed, because a node has changed or the cluster state was loaded.
    #[default]
    Everything,
    /// Only these flows have changed.
    Flows(BTreeSet<FlowId>),
}

impl Changed {
    /// Records the effect of an event from the store watch.
    pub(crate) fn watched(&mut self, event: &WatchEvent<Fact>) {
        match event {
            WatchEvent::Ready(_) | WatchEvent::Changed(Fact::Node(..) | Fact::Cordon(..)) => {
                *self = Changed::Everything
            }
            WatchEvent::Changed(Fact::Flow(id, _) | Fact::Assignment(id, _) | Fact::StopRecord(id, _)) => self.add(id),
            WatchEvent::Changed(Fact::Unreadable(record)) => self.watched(&WatchEvent::Changed(record.absence.clone())),
            WatchEvent::Changed(
                Fact::Leadership(_)
                | Fact::Cluster(_)
                | Fact::Catalog(..)
                | Fact::Sync(..)
                | Fact::Sealing(_)
                | Fact::Holds(_)
                | Fact::Revocations(_)
                | Fact::Gateway(..),
            )
            | WatchEvent::Begin
            | WatchEvent::Has(_)
            | WatchEvent::At(_) => (),
        }
    }

    pub(crate) fn add(&mut self, id: &FlowId) {
        if let Changed::Flows(flows) = self {
            flows.insert(id.clone());
        }
    }

    /// Returns the changes, and starts again with none.
    pub(crate) fn take(&mut self) -> Changed {
        std::mem::replace(self, Changed::Flows(BTreeSet::new()))
    }

    pub(crate) fn is_everything(&self) -> bool {
        matches!(self, Changed::Everything)
    }

    /// Returns each changed flow with its store entries, or with `None` if the flow does not exist. If everything has
    /// changed, only the existing flows are returned.
    pub(crate) fn records<'a>(
        &'a self,
        cluster_state: &'a ClusterState,
    ) -> Box<dyn Iterator<Item = (&'a FlowId, Option<Records<'a>>)> + 'a> {
        match self {
            Changed::Everything => Box::new(Records::all(cluster_state).map(|records| (records.id, Some(records)))),
            Changed::Flows(flows) => Box::new(flows.iter().map(|id| (id, Records::find(cluster_state, id)))),
        }
    }
}
