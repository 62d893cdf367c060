//! What the benchmark needs from each kind of database.

use std::time::Duration;

use serde_json::Value;

use crate::harness::records::{Record, Tally};

/// A database with one table or collection, named `trades`.
pub(crate) trait Database {
    const NAME: &str;
    /// A description of [`Database::insert`].
    const BASELINE: &str;

    /// Switches to an empty database for the next run.
    async fn reset(&mut self);

    /// Returns the value of the nodes' URL variable.
    fn url(&self) -> String;

    /// Returns the `sink` of the flows.
    fn sink(&self) -> Value;

    async fn usage(&self) -> Usage;

    async fn rows(&self) -> u64;

    async fn tally(&self) -> Tally;

    /// Returns the committed positions of the given flows, as pairs of feed number and sequence number. A flow that has
    /// committed nothing is omitted.
    async fn positions(&self, flows: &[String]) -> Vec<(usize, u64)>;

    /// Creates the table for the baseline, as a node would create it.
    async fn create_table(&mut self);

    /// Inserts the records durably, in one operation. If the database runs inside this process, returns the CPU time
    /// that it used, which is then the baseline for the node's CPU time.
    async fn insert(&mut self, records: &[Record]) -> Option<Duration>;
}

/// A database server's cumulative counters. A counter is `None` if the database does not provide it.
#[derive(Default)]
pub(crate) struct Usage {
    pub(crate) cpu: Option<Duration>,
    pub(crate) wal_bytes: Option<u64>,
    pub(crate) commits: Option<u64>,
}
