//! Replaced values leave the database on request.

use std::{sync::Arc, time::Duration};

use tenure_store::ERASE_KEY;
use tenure_store_journal::{Journal, Settings, driver::Space, table::SharedTable};
use tokio::time::sleep;

use crate::support::{DatabaseLink, keys, open, put, settings};

const REPLACED: &str = "a-value-that-was-replaced";

fn has_replaced_value(table: &SharedTable) -> [bool; 2] {
    [Space::Log, Space::Snapshot].map(|space| {
        table.rows().read(space, 0).rows.iter().any(|row| String::from_utf8_lossy(&row.body).contains(REPLACED))
    })
}

#[tokio::test(start_paused = true)]
async fn replaced_values_are_erased_although_the_database_fails_at_first() {
    let table = SharedTable::default();
    let link = DatabaseLink::to(Arc::new(table.clone()));
    let one = Journal::open(link.clone(), Settings { entries_per_snapshot: 10, ..settings("one") }).await.unwrap();
    for _ in 0..12 {
        put(&one, "key", REPLACED.as_bytes()).await;
    }
    put(&one, "key", b"new").await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(has_replaced_value(&table), [true, true]);

    put(&one, ERASE_KEY, b"").await;
    link.cut(Duration::from_secs(20));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(has_replaced_value(&table), [false, false]);
    put(&one, "later", b"").await;
    let two = open(Arc::new(table.clone()), "two").await;
    assert_eq!(keys(&two, "").await, [ERASE_KEY, "key", "later"]);
}
