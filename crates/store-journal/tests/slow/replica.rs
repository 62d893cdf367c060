//! Tests a PostgreSQL failover to a replica that is missing acknowledged commits.

use std::{sync::Arc, time::Duration};

use tenure_store::{Committed, Renewal, Store, Txn};
use tenure_store_journal::{
    Journal,
    driver::{Driver as _, If, JournalRow, Space},
};
use tenure_testbed::server::Postgres;
use tokio::time::{Instant, sleep};

use crate::{
    database::{connect, connect_to_any},
    support::{self, keys, put},
};

const TIMEOUT: Duration = Duration::from_secs(60);

async fn open(urls: &[String], name: &str) -> Journal {
    support::open(Arc::new(connect_to_any(urls).await), name).await
}

/// Takes the primary down while its replica lags, promotes the replica, and checks that the journal recovers.
async fn failover(take_away: impl FnOnce(&Postgres)) {
    let primary = Postgres::start();
    let standby = primary.standby();
    let urls = [primary.url(), standby.url()];
    let (one, two) = (open(&urls, "one").await, open(&urls, "two").await);
    put(&one, "kept", b"1").await;
    standby.catch_up_with(&primary);
    standby.stop_following();
    let lease = one.grant(Duration::from_secs(60)).await.expect("a lease");
    let last = one.commit(Txn::new().put("lost", *b"1")).await;
    let Committed::Done(last) = last else { panic!("{last}") };
    assert_eq!(keys(&two, "").await, ["kept", "lost"]);

    take_away(&primary);
    standby.promote();
    let start = Instant::now();
    let first = loop {
        match two.commit(Txn::new().put("new", *b"1")).await {
            Committed::Done(at) => break at,
            Committed::Refused(guard) => panic!("a commit without guards was rejected: {guard}"),
            Committed::Unavailable(_) | Committed::Unknown(_) => sleep(Duration::from_millis(20)).await,
        }
        assert!(start.elapsed() < TIMEOUT, "the store never resumed");
    };
    println!(
        "after the failover the store was unavailable for {:?} and resumed at revision {first}; the last \
         revision before the failover was {last}",
        start.elapsed()
    );
    assert!(first > last);
    assert_eq!(keys(&one, "").await, ["kept", "new"]);
    assert_eq!(one.keep_alive(lease).await, Ok(Renewal::Gone));
    assert_eq!(one.position(), two.position());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_servers_discard_the_lost_commits_after_a_failover_to_a_lagging_replica() {
    failover(Postgres::kill9).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_store_switches_from_a_frozen_primary_to_the_promoted_replica() {
    failover(Postgres::freeze).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_driver_switches_to_a_writable_server_when_its_server_becomes_read_only() {
    let (one, other) = (Postgres::start(), Postgres::start());
    let row = |at| JournalRow { at, tag: at, body: vec![1] };
    let at_other = connect(&other.url()).await;
    let table = connect_to_any(&[one.url(), other.url()]).await;
    assert_eq!(table.put(Space::Lease, row(1), If::Absent).await, Ok(true));
    // Make the server read-only. The connection stays open and reads still succeed.
    one.sql(&one.url(), "ALTER SYSTEM SET default_transaction_read_only = on");
    one.sql(&one.url(), "SELECT pg_reload_conf()");
    let start = Instant::now();
    let mut at = 1;
    while at_other.read(Space::Lease, 0).await.expect("rows").rows.is_empty() {
        assert!(start.elapsed() < TIMEOUT, "the driver never switched to the other server");
        at += 1;
        drop(table.put(Space::Lease, row(at), If::Absent).await);
        sleep(Duration::from_millis(20)).await;
    }
}
