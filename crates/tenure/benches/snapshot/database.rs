//! What the benchmark needs from each shape's databases.

use std::time::Duration;

use serde_json::Value;

use crate::harness::records::Tally;

/// The sink's database with the table `trades`, and the store's database if there is one. The snapshot is in the
/// store's database if there is one, and otherwise in the sink's.
pub(crate) trait Database {
    /// A connection that holds a snapshot.
    type Snapshot;

    /// Returns the value of the nodes' URL variable. Call this once, because it may create a role.
    fn url(&self) -> String;

    /// Returns the URL of the store, or `None` for the embedded store. Call this once too.
    fn store_url(&self) -> Option<String>;

    /// Returns the `sink` of the flows.
    fn sink(&self) -> Value;

    async fn open_snapshot(&self) -> Self::Snapshot;

    /// Ends the snapshot's transaction. Panics if the server has already closed the connection.
    async fn release(snapshot: Self::Snapshot);

    /// Returns the CPU time of the server that has the snapshot.
    async fn cpu_time(&self) -> Duration;

    async fn sizes(&self) -> Sizes;

    /// Returns the committed positions of the given flows, as pairs of feed number and sequence number. A flow that has
    /// committed nothing is omitted.
    async fn positions(&self, flows: &[String]) -> Vec<(usize, u64)>;

    /// Returns the sum of all committed positions.
    async fn position_sum(&self) -> u64;

    async fn tally(&self) -> Tally;
}

/// Sizes on disk, with indexes.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    /// All of Tenure's tables in the database that has the snapshot.
    pub(crate) tenure_bytes: u64,
    /// The table `trades`.
    pub(crate) data_bytes: u64,
}
