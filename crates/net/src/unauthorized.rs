//! Reports the status of an error response to the code that opens a source, so that it can log in again.
//!
//! Opening a source fails with a `Reason`, which has no place for an HTTP status. The status is therefore passed in a
//! task-local, which only flows with a login set up.

use std::cell::Cell;

tokio::task_local! {
    static STATUS: Cell<Option<u16>>;
}

/// Runs `opening`. Returns its output, and the status of the last error response.
pub async fn detect<T>(opening: impl Future<Output = T>) -> (T, Option<u16>) {
    STATUS.scope(Cell::new(None), async { (opening.await, STATUS.with(Cell::get)) }).await
}

/// Reports the status of an upstream's error response.
pub(crate) fn report_status(status: u16) {
    let _no_login = STATUS.try_with(|last| last.set(Some(status)));
}
