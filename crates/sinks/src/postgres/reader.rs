//! The connection that reads gaps and rejected records. It is opened on demand, serves one read at a time, and closes
//! when it is idle.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tenure_core::{flow::Reason, moment::Moment};
use tenure_pipeline::world::World;
use tokio::sync::Mutex;

use super::{
    session::{Purpose, Session},
    shared::Shared,
};

/// Timeout for a read, including the time that it waits for other reads and for a new connection.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// The connection closes when it has not been used for this long. A replay reads far more often.
const READER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ReadConnection {
    shared: Arc<Shared>,
    slot: Arc<Mutex<ReadSlot>>,
}

#[derive(Default)]
struct ReadSlot {
    /// The open connection, and the time at which its last read ended.
    idle: Option<(Session, Moment)>,
    /// Whether [`close_when_idle`] is running.
    is_watched: bool,
}

impl ReadConnection {
    pub(super) fn new(shared: Arc<Shared>) -> ReadConnection {
        ReadConnection { shared, slot: Arc::default() }
    }

    /// Runs `work` on the connection, after the reads that are already waiting.
    ///
    /// # Errors
    /// Fails if the server is unreachable, or after a timeout.
    pub(super) async fn read<T>(&self, work: impl FnOnce(&Session) -> BoxFuture<'_, T>) -> Result<T, Reason> {
        let world: &dyn World = &*self.shared.world;
        let read = Box::pin(async {
            let mut slot = self.slot.lock().await;
            // The connection leaves the slot while it is in use, so that an interrupted read closes it.
            let session = match slot.idle.take().filter(|(session, _)| !session.is_closed()) {
                Some((session, _)) => session,
                None => self.shared.connect(Purpose::Read).await?,
            };
            let result = work(&session).await;
            slot.idle = Some((session, world.now()));
            if !std::mem::replace(&mut slot.is_watched, true) {
                world.spawn(Box::pin(close_when_idle(Arc::downgrade(&self.slot), Arc::clone(&self.shared.world))));
            }
            Ok(result)
        });
        let timed_out = || Err(self.shared.reason("timed out while reading gaps or rejected records"));
        world.timeout(READ_TIMEOUT, read).await.unwrap_or_else(timed_out)
    }
}

async fn close_when_idle(slot: Weak<Mutex<ReadSlot>>, world: Arc<dyn World>) {
    let mut delay = READER_IDLE_TIMEOUT;
    while !delay.is_zero() {
        world.sleep(delay).await;
        let Some(slot) = slot.upgrade() else { return };
        let mut slot = slot.lock().await;
        let idle_for = slot.idle.as_ref().map_or(READER_IDLE_TIMEOUT, |(_, used)| world.now().since(*used));
        delay = READER_IDLE_TIMEOUT.saturating_sub(idle_for);
        if delay.is_zero() {
            *slot = ReadSlot::default();
        }
    }
}
