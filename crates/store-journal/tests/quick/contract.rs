//! Runs the store's contract tests against a journal in an in-memory table, with simulated time.

use std::sync::Arc;

use tenure_store_journal::table::SharedTable;

use crate::support::Pair;

async fn pair() -> Pair {
    let table = SharedTable::default();
    Pair::over(Arc::new(table.clone()), Arc::new(table)).await
}

tenure_store::contract! { #[tokio::test(start_paused = true)] pair().await }
