//! The backlogs of a node, which hold what streaming feeds have sent until their sinks have stored it.
//!
//! ```text
//!   reader --> Appender --> stretch (memory blocks) --> Drain --> writer
//!                              |  ^          '--> parcel --> the flow's holder
//!                              v  |
//!                             spooler <--> spool
//! ```
//!
//! A flow whose sink keeps up bypasses its backlog. Otherwise, entries stay in the backlog until they are committed, so a
//! failed writer loses nothing. Before a batch is written, its sequence number and its last entry are noted in the
//! backlog. If the spool has a copy of the entries, the write waits until that note is durable. The next claim then shows
//! whether the batch was stored, without help from the sink.

mod appender;
mod block_index;
mod drain;
mod flow;
mod inherited;
mod merge;
mod node;
mod parcel;
mod reader_document;
mod recovery;
mod requested;
mod round;
mod spooler;
mod status;
mod stored;
mod stretch;

use std::sync::Arc;

use tenure_connector::world::World;
use tenure_document::moment::Rng;

pub(crate) use self::{
    appender::{Appender, Appending},
    drain::{Drain, Pass},
    merge::{Announcing, Takeover},
    node::HeldBacklog,
    stored::{BatchCounts, Bookmark, Offset},
    stretch::{BLOCK_BYTES, Found},
};
pub use self::{
    node::Backlogs,
    parcel::{Parcel, ParcelRefusal},
    status::NodeBacklogs,
};
use crate::spool::{SpoolDisk, log::SpoolLog};

/// The default for [`BacklogSettings::memory_limit`].
pub const MAX_BACKLOG_MEMORY_BYTES: u64 = 64 * 1024 * 1024;

/// Where a node keeps its backlogs.
#[derive(Clone)]
pub struct BacklogSettings {
    /// Maximum size of the entries in memory, in bytes.
    pub memory_limit: u64,
    /// The directory of the spool.
    pub disk: Option<Arc<dyn SpoolDisk>>,
    /// Maximum size of the spool, in bytes. With 0, an existing spool is only emptied.
    pub spool_limit: u64,
}

impl Default for BacklogSettings {
    fn default() -> BacklogSettings {
        BacklogSettings { memory_limit: MAX_BACKLOG_MEMORY_BYTES, disk: None, spool_limit: 0 }
    }
}

impl Backlogs {
    /// Creates the backlogs of a node, and returns the task that must run for as long as they are used. The task first
    /// reads what an earlier process has left in the spool. The seed of `rng` must be different in every process.
    pub fn new(
        settings: BacklogSettings,
        world: Arc<dyn World>,
        rng: &Rng,
    ) -> (Backlogs, impl Future<Output = ()> + Send + use<>) {
        let BacklogSettings { memory_limit, disk, spool_limit } = settings;
        let log = disk.clone().map(|disk| SpoolLog::new(disk, spool_limit, Arc::clone(&world), rng.fork("segments")));
        let (backlogs, requests) = Backlogs::empty(world, memory_limit, disk, rng.fork("parcels"));
        (backlogs.clone(), spooler::run(backlogs, log, requests))
    }
}
