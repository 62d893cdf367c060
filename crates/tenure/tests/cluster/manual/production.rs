//! Follows `docs/production.md`, with three local nodes in the place of Amazon ECS.

use std::time::Duration;

use mongodb::{Client, bson::serialize_to_document};
use serde_json::Value;
use tenure_fleet::feeds::{FeedPlan, FeedServer};
use tenure_testbed::{manual::examples, mongodb::MongoDb, server::Postgres};

use super::{Shell, steps};
use crate::support::{
    cluster::{TIMEOUT, until},
    receiver::receiver,
};

const LOCAL_CLUSTER: &str = r#"
secret=0123456789abcdef0123456789abcdef
up() { TENURE_SECRET=$secret tenure up --config tenure.toml --name "$1" --data "$1" "${@:2}" >"$1.log" 2>&1 & }
up n1
up n2 --api 127.0.0.1:7080 --peer 127.0.0.1:7081 --join 127.0.0.1:7071
up n3 --api 127.0.0.1:7090 --peer 127.0.0.1:7091 --join 127.0.0.1:7071
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_production_page_takes_over_the_feeds_of_customers_in_mongodb_and_sends_alerts() {
    const PAGE: &str = "docs/production.md";
    let (postgres, mongodb) = (Postgres::start(), MongoDb::start(&[]));
    let feeds = FeedServer::start(&FeedPlan::new(2)).unwrap();
    let (webhook, alerts) = receiver(|_, _| "200 OK");
    let customer = examples(PAGE, "json")[0].replace("wss://stream.example.com", &format!("ws://{}", feeds.address()));
    let customer: Value = serde_json::from_str(&customer.replace("\"eu", "\"f000").replace("\"us", "\"f001")).unwrap();
    let customers = Client::with_uri_str(mongodb.url()).await.unwrap().database("crm").collection("customers");
    customers.insert_one(serialize_to_document(&customer).unwrap()).await.unwrap();
    // The existing reader has stored the first records of one feed.
    let url = postgres.database();
    let rows = "SELECT 'acme.f000' AS feed, seq::bigint, 0::numeric AS price FROM generate_series(1, 3) seq";
    postgres.sql(&url, &format!("CREATE TABLE trades AS {rows}"));

    let mut shell = Shell::start(&[
        ("ADMIN_URL", &url),
        ("PASSWORD", "it's secret"),
        ("PG_URL", &url.replace("//postgres@", "//tenure@")),
        ("MONGO_URL", &mongodb.url()),
        ("ALERT_URL", &webhook.url("http")),
    ]);
    for step in steps(PAGE) {
        shell.follow(&step);
        if step.commands.contains("cat > tenure.toml") {
            shell.output(LOCAL_CLUSTER);
        }
    }
    let complete = "SELECT feed, count(*) = max(seq) AND count(*) = count(DISTINCT seq) AND max(seq) > 3 FROM trades";
    let stored = || postgres.sql(&url, &format!("{complete} GROUP BY feed ORDER BY feed"));
    until("each record is stored once", TIMEOUT, async || stored().trim() == "acme.f000|t\nacme.f001|t").await;
    assert_eq!([0, 1].map(|feed| feeds.ledger().visits(feed)[0].after), [3, 0]);

    drop(feeds);
    let has_alert = async || alerts.lock().unwrap().iter().any(|body| body.contains("acme.f000"));
    until("the webhook has an alert", TIMEOUT + Duration::from_secs(60), has_alert).await;
}
