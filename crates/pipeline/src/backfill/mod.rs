//! Fills a flow's gaps from its feed's history. [`tenure_flow_rules::backfill`] has the rules.
//!
//! Each writer of a flow with `backfill` starts a task, the *filler*, which ends with that writer. The filler reads the
//! flow's gaps, requests one page at a time, and passes it to the writer, which commits it between the feed's batches.
//! The ledger gets the progress only after that commit. If the holder dies in between, the next one requests the page
//! again, and the table's unique key skips its rows.

mod filler;
mod link;
mod page;

pub use self::page::{HistoryPage, history_request, read_page};
pub(crate) use self::{
    filler::Filler,
    link::{BackfillLink, StoredRecord},
};
