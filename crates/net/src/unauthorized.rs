//! Reports a 401 response to the code that opens a source, so that it can renew an access token.
//!
//! Opening a source fails with a `Reason`, which has no place for an HTTP status. The status is therefore passed in a
//! task-local, which only flows with a login set up.

use std::cell::Cell;

tokio::task_local! {
    static WAS_UNAUTHORIZED: Cell<bool>;
}

/// Runs `opening`. Returns its output, and whether the upstream responded with 401.
pub async fn detect<T>(opening: impl Future<Output = T>) -> (T, bool) {
    WAS_UNAUTHORIZED.scope(Cell::new(false), async { (opening.await, WAS_UNAUTHORIZED.with(Cell::get)) }).await
}

/// Reports the status of an upstream's error response.
pub(crate) fn report_status(status: u16) {
    let _no_login = WAS_UNAUTHORIZED.try_with(|was_unauthorized| was_unauthorized.set(status == 401));
}
