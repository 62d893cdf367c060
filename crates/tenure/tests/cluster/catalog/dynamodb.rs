//! A cluster as it runs on AWS, tested against DynamoDB Local. Both the store and the catalog's list of feeds are
//! DynamoDB tables.

use serde_json::json;
use tenure_aws::{DynamoDb, Environment, Provider};
use tenure_fleet::feeds::FeedPlan;
use tenure_identity::http;
use tenure_testbed::dynamodb::DynamoDbLocal;

use crate::support::{
    cluster::{Bed, TIMEOUT},
    person::{assert_same_rows, assert_unreadable, customers, rows, run_from_a_file, says, shows, write},
};

const ROWS: usize = 12;
const KEYS: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catalog_reads_all_rows_of_a_table_that_spans_several_pages() {
    let local = DynamoDbLocal::start();
    let store = format!("dynamodb://tenure?region=eu-west-1&endpoint={}", local.url());
    let bed = &mut Bed::in_database(store, &[], &FeedPlan::new(ROWS + 1));
    let node = bed.plan("all");
    bed.fleet.plan_mut(node).env.extend(KEYS.map(|name| (name.to_owned(), "local".to_owned())));
    bed.start(node).await;
    run_from_a_file(bed, ROWS).await;

    let environment = Environment::new([(KEYS[0], "local"), (KEYS[1], "local"), ("AWS_EC2_METADATA_DISABLED", "true")]);
    let provider = Provider::new(environment, http::plain().build().unwrap());
    let client = DynamoDb::new(provider, Some("eu-west-1"), Some(&local.url())).unwrap();
    let from = json!({ "dynamodb": { "table": "feeds", "region": "eu-west-1", "endpoint": local.url() } });
    assert_unreadable(bed, from.clone(), "table feeds: DynamoDB rejected the request");
    let table = json!({
        "TableName": "feeds", "BillingMode": "PAY_PER_REQUEST", "KeySchema": [{ "AttributeName": "feed_id", "KeyType": "HASH" }],
        "AttributeDefinitions": [{ "AttributeName": "feed_id", "AttributeType": "N" }],
    });
    client.call("CreateTable", &table, TIMEOUT).await.unwrap();
    let all = rows(bed, ROWS + 1);
    let put = async |at: usize| {
        let row = &all[at];
        let item = json!({
            "feed_id": { "N": row["feed_id"].to_string() }, "feed": { "S": row["feed"] }, "host": { "S": row["host"] },
            "api_key": { "S": row["api_key"] }, "port": { "NULL": true }, "notes": { "S": "x".repeat(200_000) },
            "plan": { "M": { "paid": { "L": [{ "BOOL": true }] } } },
        });
        client.call("PutItem", &json!({ "TableName": "feeds", "Item": item }), TIMEOUT).await.unwrap();
    };
    for at in 0..ROWS {
        put(at).await;
    }
    assert_same_rows(bed, from.clone());

    let mut catalog = customers(bed, from);
    catalog["where"] = json!({ "/plan/paid/0": true });
    write(bed, "customers.json", catalog);
    says(bed, "apply -f customers.json", 0, "12 rows");
    put(ROWS).await;
    shows(bed, json!({ "source": "dynamodb", "running": ROWS + 1 })).await;
}
