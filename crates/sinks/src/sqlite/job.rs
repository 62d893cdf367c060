//! The work that flows send to a database's thread.

use std::sync::Arc;

use tenure_connector::{
    committer_task::WriterCommand,
    sink::{ClaimError, Claimed, ledger::Ledger},
};
use tenure_flow_rules::grant::Grant;
use tokio::sync::oneshot;

use super::{Rows, file::File, table::Table};

/// A request to the writer thread.
pub(super) enum Job {
    Command(WriterCommand<Rows>),
    Claim(Claim),
    Ledger(LedgerWork),
}

pub(super) struct Claim {
    pub(super) grant: Grant,
    /// The flow's tables. Empty if this claim just raises the fence and will not write rows.
    pub(super) tables: Box<[Arc<Table>]>,
    /// Receives the claim if it succeeds. The thread must not keep a ledger of its own, because the ledger keeps the
    /// thread running.
    pub(super) ledger: Ledger,
    pub(super) reply: oneshot::Sender<Result<Claimed, ClaimError>>,
}

/// Work that the writer thread runs with the open file. The thread rolls back a transaction that the work leaves open.
pub(super) type LedgerWork = Box<dyn FnOnce(rusqlite::Result<&mut File>) + Send>;
