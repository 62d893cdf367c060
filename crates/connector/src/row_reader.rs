//! The contract for reading the rows of a catalog.

use futures_util::future::BoxFuture;
use tenure_document::{
    catalog::{ListError, RowSource},
    host::{Host, HostLocation},
    list::RowList,
};

/// Reads the rows of a catalog. It is implemented for the real sources and by the simulator.
pub trait RowReader: Send + Sync {
    /// Reads all rows of the catalog. The secrets in `from` must already be decrypted.
    /// Dropping the future cancels the read.
    fn read<'a>(&'a self, from: &'a RowSource) -> BoxFuture<'a, Result<RowList, ListError>>;

    /// Looks up a host that a row has chosen. Returns `None` if it is not found.
    fn locate<'a>(&'a self, host: &'a Host) -> BoxFuture<'a, Option<HostLocation>>;
}
