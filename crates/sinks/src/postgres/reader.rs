//! The connection that reads gaps and rejected records. It serves one read at a time.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tenure_connector::world::World;
use tenure_document::flow::Reason;
use tokio::sync::Mutex;

use super::{
    session::{Purpose, Session},
    shared::{FOR_READS, Shared},
};

/// Timeout for a read, including the time that it waits for other reads and for a new connection.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct ReadConnection {
    shared: Arc<Shared>,
    reading: Mutex<()>,
}

impl ReadConnection {
    pub(super) fn new(shared: Arc<Shared>) -> ReadConnection {
        ReadConnection { shared, reading: Mutex::new(()) }
    }

    /// Runs `work` on the connection, after the reads that are already waiting.
    ///
    /// # Errors
    /// Fails if the server is unreachable, or after a timeout.
    pub(super) async fn read<T>(&self, work: impl FnOnce(&Session) -> BoxFuture<'_, T>) -> Result<T, Reason> {
        let world: &dyn World = &*self.shared.world;
        let read = Box::pin(async {
            let _exclusive = self.reading.lock().await;
            let session = self.shared.connect(Purpose::Read, FOR_READS).await?;
            let result = work(&session).await;
            session.release();
            Ok(result)
        });
        let timed_out =
            || Err(self.shared.reason("timed out while reading gaps, rejected records or the columns of tables"));
        world.timeout(READ_TIMEOUT, read).await.unwrap_or_else(timed_out)
    }
}
