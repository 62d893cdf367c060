//! The sink option `commits: packed`. [`tenure_flow_rules::packing`] explains the protocol, and the SQL files have the
//! tables and functions.

mod commit;
mod fold;
mod install;
mod restore;

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tenure_document::flow::{Reason, reason::Code};
use tenure_flow_rules::packing::Packer;

use self::install::Status;
pub(super) use self::{
    commit::{STATEMENTS, Turn, is_abandoned},
    install::script,
    restore::lacks_positions,
};

/// The view that has the columns of the fence table, and includes the entries that are not folded yet.
pub const PROGRESS_VIEW: &str = "tenure_flow_progress";

/// The state of packed commits in one database.
#[derive(Default)]
pub(super) struct Packing {
    status: Mutex<Status>,
    /// Whether the latest transaction found that the triggers of the fence table rule out packing.
    is_suspended: AtomicBool,
    /// The current writer. Each transaction holds the lock from its last message until the response.
    packer: tokio::sync::Mutex<Option<Packer>>,
    is_folding: AtomicBool,
}

impl Packing {
    /// Returns whether every batch updates its fence for now, whatever the option of its flow.
    pub(super) fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::Relaxed)
    }

    /// Returns why a flow that has the option updates its fence anyway. `was_available` is whether packing was available
    /// at the flow's claim.
    pub(super) fn notice(&self, was_available: bool, needs_hash: bool) -> Option<Reason> {
        let why = if !was_available {
            let obstacle = self.status.lock().obstacle(needs_hash).map(|obstacle| format!("{obstacle}, and then "));
            format!("{}run `tenure flow restart` to use it", obstacle.unwrap_or_default())
        } else if self.is_suspended() {
            "tenure_flow_fence has row-level security, a disabled trigger, or another trigger such as the audit trail's"
                .into()
        } else {
            return None;
        };
        Some(Reason::new(
            Code::PackingUnused,
            format!("the flow is running, but `commits: packed` has no effect: {why}"),
        ))
    }
}
