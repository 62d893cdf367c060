//! Kills PostgreSQL under load and restarts it after an outage longer than the lease TTL.

use std::time::Duration;

use tenure_store::{Committed, Renewal, Store, Txn};
use tenure_store_journal::{Journal, Settings};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    database::connect,
    support::{keys, settings},
};

const TTL: Duration = Duration::from_secs(5);
const OUTAGE_PERIOD: Duration = Duration::from_secs(7);
const TIMEOUT: Duration = Duration::from_secs(60);

async fn open(url: &str, name: &str) -> Journal {
    // Use the production defaults.
    let settings = Settings { poll_interval: Duration::from_millis(200), ..settings(name) };
    Journal::open(std::sync::Arc::new(connect(url).await), settings).await.expect("a store")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_outage_expires_no_lease_and_loses_no_commit() {
    let server = tenure_testbed::server::Postgres::start();
    // Make the database default to asynchronous commit, to check that acknowledged commits are still durable.
    server.sql(&server.url(), "ALTER ROLE ALL SET synchronous_commit = off");
    let url = server.database();
    let (one, two) = (open(&url, "one").await, open(&url, "two").await);
    let (progress, mut acknowledged) = watch::channel(0);
    let commits = tokio::spawn({
        let two = two.clone();
        async move {
            let (mut done, mut unknown) = (0, 0);
            while progress.send(done).is_ok() {
                match two.commit(Txn::new().put(format!("n/{done}/{unknown}"), *b"1")).await {
                    Committed::Done(_) => done += 1,
                    Committed::Unknown(_) => unknown += 1,
                    Committed::Unavailable(_) | Committed::Refused(_) => (),
                }
                sleep(Duration::from_millis(5)).await;
            }
            (done, unknown)
        }
    });
    let mut wait_for_commits = async || {
        let goal = *acknowledged.borrow() + 25;
        timeout(TIMEOUT, acknowledged.wait_for(|done| *done >= goal))
            .await
            .expect("commits succeed")
            .expect("a writer");
    };
    wait_for_commits().await;
    let lease = one.grant(TTL).await.expect("a lease");
    assert!(matches!(one.keep_alive(lease).await, Ok(Renewal::Alive { .. })));
    server.kill9();
    sleep(OUTAGE_PERIOD).await;
    server.start_again();
    let alive = async {
        loop {
            match one.keep_alive(lease).await {
                Ok(renewal) => return renewal,
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let renewal = timeout(TIMEOUT, alive).await.expect("the database is back");
    assert!(matches!(renewal, Renewal::Alive { .. }), "{renewal:?}");

    wait_for_commits().await;
    drop(acknowledged);
    let (done, unknown) = commits.await.expect("commits");
    let there = keys(&one, "n/").await.len();
    println!(
        "acknowledged {done}, unknown {unknown}, there {there}; the lease outlived {OUTAGE_PERIOD:?} without its database"
    );
    assert!((done..=done + unknown).contains(&there));
}
