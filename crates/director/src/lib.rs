//! The director process, which wraps [`Director`], and the client with which nodes, services and other directors
//! call it. A director has no store and no session, because it must keep responding when the cluster is
//! unavailable.

mod advertise;
mod client;
pub mod counters;
pub mod discovery;
mod downtime_file;
mod health;
pub mod node;
mod routes;
pub mod sidecar;
pub mod up;

use std::sync::{Mutex, MutexGuard, PoisonError};

use tenure_core::{
    director::{Director, MAX_DOWNTIME_PERIOD},
    moment::Moment,
};
use tenure_node::{calendar::Calendar, runtime::clock};

use self::{counters::Counters, downtime_file::DowntimeFile};

/// The state shared by a director's tasks.
struct LiveDirector {
    table: Mutex<Director>,
    file: tokio::sync::Mutex<DowntimeFile>,
    counters: Counters,
}

impl LiveDirector {
    /// Locks the director's table of services. Release the guard promptly, and never hold it across an await.
    fn table(&self) -> MutexGuard<'_, Director> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Saves the downtimes to disk if they have changed.
    async fn save(&self) -> Result<(), String> {
        let mut file = self.file.lock().await;
        let version = self.table().downtimes_version();
        if file.version != Some(version) {
            let downtimes = self.table().downtimes(now());
            tokio::task::block_in_place(|| file.write(downtimes))?;
            file.version = Some(version);
        }
        Ok(())
    }
}

/// Returns the machine's clock plus a large offset. The offset prevents underflow when an age that another director
/// reported is subtracted from this time.
fn now() -> Moment {
    clock::now().after(MAX_DOWNTIME_PERIOD * 10)
}

/// Returns the wall-clock time in Unix milliseconds.
fn time_of_day() -> u64 {
    Calendar::new(Moment(0)).unix_ms(Moment(0))
}
