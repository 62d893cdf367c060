//! A worker's list of the servers' API addresses, taken from the node records.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tenure_connector::world::World;
use tenure_control::{cluster_state::Fact, mirror::WatchEvent};
use tenure_document::id::NodeName;

use super::watcher::Watcher;
use crate::records::decode_watch::watch_event;

/// Tracks the node records in a task of `world`, and returns a function that lists the servers' addresses. The known
/// addresses are kept while the store is unavailable.
pub fn follow(mut watcher: Watcher, world: &dyn World) -> impl Fn() -> Vec<String> + Send + Sync + use<> {
    let known: Arc<Mutex<BTreeMap<NodeName, String>>> = Arc::default();
    let list = Arc::clone(&known);
    world.spawn(Box::pin(async move {
        loop {
            for event in watcher.next().await.into_iter().filter_map(watch_event) {
                // Keep the address of a server that is gone, because it may come back. Trying it is cheap, and it may
                // be the only server that responds.
                if let WatchEvent::Has(Fact::Node(name, Some(node))) | WatchEvent::Changed(Fact::Node(name, Some(node))) =
                    event
                    && node.value.peer.is_some()
                {
                    known.lock().insert(name, node.value.api.clone());
                }
            }
        }
    }));
    move || list.lock().values().cloned().collect()
}
