//! Lets a worker discover the servers by reading their addresses from the database.

use std::{sync::Arc, time::Duration};

use tenure_connector::world::World;
use tenure_store::TimeoutScale;
use tenure_store_embedded::{Remote, Transport, WaitHook};
use tenure_store_journal::servers;
use tenure_system::error::StartError;
use tokio::time::sleep;
use tracing::{Level, warn};

use super::{raft_timing, reach, waiting::WaitReporter};

/// Delay between two queries for the list of servers.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// If no server has responded for this long, the worker reads the list of servers from the database again. All the
/// servers that it knows may have been replaced.
const UNRESPONSIVE_THRESHOLD: Duration = Duration::from_secs(3);
/// Maximum delay between database queries while none of the listed servers responds. Backing off limits the database
/// load when a hundred workers poll at once.
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(30);

/// Connects a worker to the store through the servers listed in the database. If the start is delayed, `waiting` is
/// called with the reason.
///
/// # Errors
/// The database is not set up correctly. The message includes the remedy.
pub async fn remote(
    options: &tenure_config::Config,
    database: &tenure_config::JournalDatabase,
    transport: Arc<dyn Transport>,
    waiting: &WaitHook,
    world: &dyn World,
) -> Result<Remote, StartError> {
    let found = find(options, database, &mut WaitReporter::new(waiting)).await?;
    let remote = Remote::connect_by(transport, found, raft_timing(&options.timing));
    world.spawn(Box::pin(find_again(remote.clone(), options.clone(), database.clone())));
    Ok(remote)
}

/// Polls the database until it lists at least one server, then disconnects and returns the addresses.
async fn find(
    options: &tenure_config::Config,
    database: &tenure_config::JournalDatabase,
    waiting: &mut WaitReporter,
) -> Result<Vec<String>, StartError> {
    let (driver, place) = reach::table(options, database, waiting).await?;
    loop {
        match servers(Arc::clone(&driver), TimeoutScale::new(options.timing.rpc_timeout)).await {
            Ok(servers) if !servers.is_empty() => return Ok(servers.into_iter().map(|server| server.addr).collect()),
            Ok(_) => {
                waiting
                    .report(Level::INFO, &format!("no server is registered in {place} yet; waiting for the first one"));
            }
            Err(failed) => {
                waiting
                    .report(Level::WARN, &format!("cannot read the list of servers from {place}: {failed}; retrying"));
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Reads the list of servers from the database again whenever no server responds. All servers may be replaced while a
/// worker keeps running.
async fn find_again(remote: Remote, options: tenure_config::Config, database: tenure_config::JournalDatabase) {
    let mut retries = 0;
    loop {
        // Query the database as soon as the servers have been unresponsive for `UNRESPONSIVE_THRESHOLD`. Any further
        // delay risks the worker's session expiring before it finds new servers.
        let left = UNRESPONSIVE_THRESHOLD.saturating_sub(remote.silent_for());
        if !left.is_zero() {
            retries = 0;
            sleep(left).await;
            continue;
        }
        match find(&options, &database, &mut WaitReporter::default()).await {
            Ok(addrs) => remote.set_seeds(addrs),
            Err(StartError(why)) => warn!(
                "no server is responding, and the list of servers cannot be read from the database: {why}; retrying"
            ),
        }
        sleep(with_jitter(tenure_backoff::delay(RETRY_INTERVAL, MAX_RETRY_BACKOFF, retries))).await;
        retries = retries.saturating_add(1);
    }
}

/// Returns a random duration between half of `pause` and all of it. The jitter is needed because all workers lose their
/// servers at the same moment.
fn with_jitter(pause: Duration) -> Duration {
    let share = getrandom::u32().unwrap_or_default() % 500;
    pause * (500 + share) / 1_000
}
