//! The process around [`Director`], and the calls with which nodes and other directors reach it. It has no store and no
//! session, because it has to answer when the cluster cannot.

pub mod advertise;
mod client;
mod counters;
pub mod discovery;
mod downtime_file;
pub mod up;

use std::sync::{Mutex, MutexGuard, PoisonError};

use tenure_core::{
    director::{DOWNTIME_MAX, Director},
    moment::Moment,
};

use self::{counters::Counters, downtime_file::DowntimeFile};
use crate::{calendar::Calendar, runtime::clock};

/// What the tasks of a director share.
pub struct LiveDirector {
    table: Mutex<Director>,
    file: tokio::sync::Mutex<DowntimeFile>,
    pub(crate) counters: Counters,
}

impl LiveDirector {
    /// It holds a lock: look and let go, never across an await.
    pub(crate) fn table(&self) -> MutexGuard<'_, Director> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes the downtimes down if they have changed.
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

/// The machine's clock, with room before it for the oldest age that another director can tell.
pub(crate) fn now() -> Moment {
    clock::now().after(DOWNTIME_MAX * 10)
}

/// Milliseconds since 1970.
pub(crate) fn time_of_day() -> u64 {
    Calendar::new(Moment(0)).unix_ms(Moment(0))
}
