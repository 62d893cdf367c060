//! Tests that one customer's login or database affects neither the nodes nor the other customers.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use tenure_fleet::feeds::FeedPlan;
use tenure_testbed::server::Postgres;

use super::operator::{run, set_variable, shows};
use crate::support::cluster::{Bed, TIMEOUT};

const CUSTOMER_URL: &str = "CUSTOMER_URL";

/// Creates an ordinary role with a password, and a database that it owns. Returns the role's URL.
fn add_customer(postgres: &Postgres, name: &str) -> String {
    postgres.sql(&postgres.url(), &format!("CREATE ROLE {name} LOGIN PASSWORD 'first'"));
    postgres.sql(&postgres.url(), &format!("CREATE DATABASE {name} OWNER {name}"));
    format!("postgres://{name}:first@127.0.0.1:{}/{name}", postgres.port())
}

fn document(bed: &Bed, feed: usize, url: Value) -> Value {
    let mut document = bed.document(feed);
    document["sink"]["postgres"]["url"] = url;
    document
}

/// Starts one node with ten flows, of which the first `own` use a customer's login. Returns the customer's URL too.
async fn with_customer(own: usize) -> (Bed, String) {
    let mut bed = Bed::without_nodes(&[], &FeedPlan::new(10));
    let url = add_customer(&bed.postgres, "customer");
    bed.postgres.put("pg_hba.conf", "host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n");
    bed.postgres.reload();
    let node = bed.plan("all");
    set_variable(&mut bed, node, CUSTOMER_URL, Some(&url));
    bed.start(node).await;
    for feed in 0..own {
        let flow = document(&bed, feed, json!({ "env": CUSTOMER_URL }));
        bed.api().put(&flow).await.expect("the flow is applied");
    }
    bed.run_feeds(own..10).await;
    (bed, url)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_that_lacks_one_customers_url_is_ready_and_takes_the_other_flows() {
    let (mut bed, _) = with_customer(1).await;
    let new = bed.plan("worker");
    bed.fleet.start(new).expect("the process starts");
    let status = shows(&bed, 0, "cluster status", "node n2 cannot run").await;
    assert!(status.contains(CUSTOMER_URL), "{status}");
    bed.fleet.ready(new, TIMEOUT).await.expect("the node is ready");
    let flows = bed.even().await;
    let (taken, customers) = (bed.of(&flows, new), bed.all_feeds().into_iter().take(1).collect::<BTreeSet<_>>());
    assert!(taken.len() == 5 && taken.is_disjoint(&customers), "{taken:?}");
    assert_eq!(run(&bed, new, "health --ready").0, 0);
}
