//! This release opens a journal store and PostgreSQL sink tables that earlier releases left.

use std::fs;

use tenure_testbed::server::Postgres;

use crate::support::{
    cluster::{TIMEOUT, until},
    recorded_metrics::assert_has_the_released_metrics,
    upgraded::{NOW, Upgraded, unpack},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_server_loads_the_cluster_state_from_a_journal_written_by_0_2_0() {
    let postgres = Postgres::start();
    let (node, url) = start_on_journal("0.2.0", &postgres).await;
    assert_continues(&node, &postgres, &url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_server_loads_the_cluster_state_from_a_journal_written_by_0_3_0() {
    let postgres = Postgres::start();
    let (node, url) = start_on_journal("0.3.0", &postgres).await;
    assert_continues(&node, &postgres, &url).await;
    node.assert_additions_of_0_3_0_continue().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_server_loads_the_cluster_state_from_a_journal_written_by_0_4_0() {
    let postgres = Postgres::start();
    let (node, url) = start_on_journal("0.4.0", &postgres).await;
    node.assert_same_history_and_holds().await;
    assert_continues(&node, &postgres, &url).await;
    node.assert_additions_of_0_3_0_continue().await;
    node.assert_additions_of_0_4_0_continue().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_server_loads_the_cluster_state_from_a_journal_written_by_0_5_0() {
    let postgres = Postgres::start();
    let (node, url) = start_on_journal("0.5.0", &postgres).await;
    node.assert_same_history_and_holds().await;
    assert_continues(&node, &postgres, &url).await;
    assert_has_the_released_metrics("journal.metrics", node.fleet.api(0)).await;
    node.assert_additions_of_0_3_0_continue().await;
    node.assert_additions_of_0_4_0_continue().await;
}

/// Returns the node and the URL of its database.
async fn start_on_journal(version: &str, postgres: &Postgres) -> (Upgraded, String) {
    let (dir, url) = (unpack(version, "journal.tar.gz"), postgres.database());
    postgres.sql(&url, &fs::read_to_string(dir.path().join("database.sql")).expect("the dump"));

    let env = ["TENURE_STORE", "PG_URL"].map(|name| (name.to_owned(), url.clone()));
    (Upgraded::start(dir, &env).await, url)
}

async fn assert_continues(node: &Upgraded, postgres: &Postgres, url: &str) {
    node.assert_everything_continues().await;

    let last = || postgres.sql(url, "SELECT max(seq) FROM trades");
    until("the PostgreSQL sink has the last record", TIMEOUT, async || last() == NOW.to_string()).await;
    assert_eq!(postgres.sql(url, "SELECT count(*), count(DISTINCT seq) FROM trades"), format!("{NOW}|{NOW}"));
}
