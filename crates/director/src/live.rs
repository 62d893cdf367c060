//! The state that a director's tasks share.

use parking_lot::{Mutex, MutexGuard};
use tenure_director_rules::Director;

use crate::{clocks::now, counters::Counters, downtime_file::DowntimeFile};

/// The state shared by a director's tasks.
pub(crate) struct LiveDirector {
    pub(crate) table: Mutex<Director>,
    pub(crate) file: tokio::sync::Mutex<DowntimeFile>,
    pub(crate) counters: Counters,
}

impl LiveDirector {
    /// Locks the director's table of services. Release the guard promptly, and never hold it across an await.
    pub(crate) fn table(&self) -> MutexGuard<'_, Director> {
        self.table.lock()
    }

    /// Saves the downtimes to disk if they have changed.
    pub(crate) async fn save(&self) -> Result<(), String> {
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
