//! This release opens a journal store and PostgreSQL sink tables that release 0.2.0 left.

use std::fs;

use tenure_testbed::server::Postgres;

use crate::support::{
    cluster::{PATIENCE, until},
    upgraded::{NOW, Upgraded, unpack},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_journal_of_0_2_0_keeps_its_catalog_secrets_checkpoints_and_transfers() {
    let (dir, postgres) = (unpack("0.2.0", "journal.tar.gz"), Postgres::start());
    let url = postgres.database();
    postgres.sql(&url, &fs::read_to_string(dir.path().join("database.sql")).expect("the dump"));

    let env = ["TENURE_STORE", "PG_URL"].map(|name| (name.to_owned(), url.clone()));
    let node = Upgraded::start(dir, &env).await;
    node.assert_everything_continues().await;

    let last = || postgres.sql(&url, "SELECT max(seq) FROM trades");
    until("the PostgreSQL sink has the last record", PATIENCE, async || last() == NOW.to_string()).await;
    assert_eq!(postgres.sql(&url, "SELECT count(*), count(DISTINCT seq) FROM trades"), format!("{NOW}|{NOW}"));
}
