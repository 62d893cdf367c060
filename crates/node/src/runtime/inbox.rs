//! Keeps the watch on a node's inbox open. The inbox is the part of the store that lists the flows assigned to the
//! node.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tenure_control::node::Input;
use tenure_document::id::NodeName;
use tenure_store::{Change, LeaseId, Revision, Store};
use tokio::sync::{mpsc, watch};

use super::critical_task::{self, Process};
use crate::records::{
    decode_watch::{UnreadableOrders, inbox_input},
    keys,
};

/// Delay before retrying after the watch could not be opened.
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Delay before reopening a watch that has ended.
const REOPEN_DELAY: Duration = Duration::from_millis(20);

/// The node task's handle to the watch on the node's inbox. The inbox is the part of the store that lists the flows
/// assigned to the node. The handle also holds the session's lease, and a flag that is set when the session is closed.
pub struct Handle {
    reopen: watch::Sender<u64>,
    /// The lease of the current session.
    pub lease: watch::Sender<Option<LeaseId>>,
    /// Whether the session has been closed deliberately.
    pub ended: watch::Sender<bool>,
    /// The orders that the node cannot decode.
    pub unreadable: Arc<Mutex<UnreadableOrders>>,
}

impl Handle {
    /// Drops the current watch and opens a new one.
    pub fn reopen(&self) {
        self.reopen.send_modify(|n| *n += 1);
    }
}

/// Watches the inbox of `node` until the process exits.
pub fn start(
    world: &Arc<dyn Process>,
    store: Arc<dyn Store>,
    node: &NodeName,
    to_node: mpsc::UnboundedSender<Input>,
) -> Handle {
    let (reopen, reopened) = watch::channel(0);
    let unreadable: Arc<Mutex<UnreadableOrders>> = Arc::default();
    let watching = run(Arc::clone(world), store, node.clone(), to_node, reopened, Arc::clone(&unreadable));
    critical_task::spawn(world, "the inbox watch", watching);
    Handle { reopen, lease: watch::Sender::new(None), ended: watch::Sender::new(false), unreadable }
}

async fn run(
    world: Arc<dyn Process>,
    store: Arc<dyn Store>,
    node: NodeName,
    to_node: mpsc::UnboundedSender<Input>,
    mut reopened: watch::Receiver<u64>,
    unreadable: Arc<Mutex<UnreadableOrders>>,
) {
    let mut seen: Option<Revision> = None;
    loop {
        reopened.mark_unchanged();
        let Ok(mut changes) = store.watch(vec![keys::inbox(&node)], seen).await else {
            world.sleep(OPEN_RETRY_DELAY).await;
            continue;
        };
        loop {
            let batch = tokio::select! {
                biased;
                batch = changes.next() => batch,
                // A closed channel means that the node has shut down, so this task exits too.
                requested = reopened.changed() => if requested.is_err() { return } else { None },
            };
            let Some(batch) = batch else { break };
            for change in batch {
                seen = last_complete_revision(seen, &change);
                if let Some(input) = inbox_input(change, &mut unreadable.lock())
                    && to_node.send(input).is_err()
                {
                    return;
                }
            }
        }
        world.sleep(REOPEN_DELAY).await;
    }
}

/// Returns the latest revision for which the watch has delivered every change. Returns `None` while the watch is still
/// listing the existing keys.
pub fn last_complete_revision(seen: Option<Revision>, change: &Change) -> Option<Revision> {
    match change {
        Change::Begin => None,
        Change::Has(_) => seen,
        Change::Ready(at) | Change::At(at) => Some(*at),
        // More changes from the same commit may follow. `Change::At` marks the end of the commit.
        Change::Put(_) | Change::Gone(..) => seen,
    }
}
