//! Races several alternatives, such as the addresses of a host, with staggered starts.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::timeout;

/// Returns the result of the first attempt that succeeds, or the errors of all attempts.
///
/// Attempts start in order. The next one starts when an attempt fails, or when none has finished within `attempt_delay`.
pub async fn first_success<T, E>(
    attempts: impl Iterator<Item = impl Future<Output = Result<T, E>>>,
    head_start: Duration,
) -> Result<T, Vec<E>> {
    let (mut attempts, mut running, mut errors) = (attempts, FuturesUnordered::new(), Vec::new());
    loop {
        running.extend(attempts.next());
        match timeout(head_start, running.next()).await {
            Ok(Some(Ok(found))) => return Ok(found),
            Ok(Some(Err(error))) => errors.push(error),
            Ok(None) => return Err(errors),
            Err(_) => {}
        }
    }
}
