//! How a node that keeps no part of the store finds those that do: the database names them.

use std::{sync::Arc, time::Duration};

use tenure_store::TimeoutScale;
use tenure_store_embedded::{Remote, Transport, WaitHook};
use tenure_store_journal::servers;
use tokio::time::sleep;
use tracing::{Level, warn};

use super::{raft_timing, reach, waiting::WaitReporter};
use crate::{config, runtime::error::StartError};

/// The pause between two queries for the servers.
const AGAIN: Duration = Duration::from_secs(1);
/// Servers that are silent for so long may all have been replaced.
const SILENT: Duration = Duration::from_secs(3);
/// The longest pause while none of those that the database names answers: a hundred workers may ask.
const SELDOM: Duration = Duration::from_secs(30);

/// The store of a process that keeps no part of it: through the servers that the database names. While the
/// start waits, `waiting` receives the reason.
///
/// # Errors
/// The database is not as it has to be, with the remedy.
pub async fn remote(
    options: &config::Config,
    database: &config::JournalDatabase,
    transport: Arc<dyn Transport>,
    waiting: &WaitHook,
) -> Result<Remote, StartError> {
    let found = find(options, database, &mut WaitReporter::new(waiting)).await?;
    let remote = Remote::connect_by(transport, found, raft_timing(&options.timing));
    tokio::spawn(find_again(remote.clone(), options.clone(), database.clone()));
    Ok(remote)
}

/// Asks the database where the servers are, until it names one, and leaves it alone.
async fn find(
    options: &config::Config,
    database: &config::JournalDatabase,
    waiting: &mut WaitReporter,
) -> Result<Vec<String>, StartError> {
    let (driver, place) = reach::table(options, database, waiting).await?;
    loop {
        match servers(Arc::clone(&driver), TimeoutScale::new(options.timing.rpc_timeout)).await {
            Ok(servers) if !servers.is_empty() => return Ok(servers.into_iter().map(|server| server.addr).collect()),
            Ok(_) => {
                waiting
                    .report(Level::INFO, &format!("{place} names no server yet; this worker waits for the first one"));
            }
            Err(failed) => {
                waiting
                    .report(Level::WARN, &format!("cannot read the list of servers from {place}: {failed}; retrying"));
            }
        }
        sleep(AGAIN).await;
    }
}

/// All servers may be replaced while a worker lives on.
async fn find_again(remote: Remote, options: config::Config, database: config::JournalDatabase) {
    let mut pause = AGAIN;
    loop {
        // As soon as they are: this worker's session goes on if it finds others before it ends.
        let left = SILENT.saturating_sub(remote.silent_for());
        if !left.is_zero() {
            pause = AGAIN;
            sleep(left).await;
            continue;
        }
        match find(&options, &database, &mut WaitReporter::default()).await {
            Ok(addrs) => remote.seek(addrs),
            Err(StartError(why)) => warn!("no server answers, and the database does not say where others are: {why}"),
        }
        sleep(varied(pause)).await;
        pause = (pause * 2).min(SELDOM);
    }
}

/// Between half of it and all of it: all workers have lost the servers at the same moment.
fn varied(pause: Duration) -> Duration {
    let share = getrandom::u32().unwrap_or_default() % 500;
    pause * (500 + share) / 1_000
}
