//! Tests of the DynamoDB driver against Amazon's DynamoDB Local.

mod faults;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use faults::{Fault, FaultyDynamoDb};
use futures_util::future::join_all;
use reqwest::Client;
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use tenure_aws::{DynamoDb, Environment, Provider};
use tenure_store_journal::{
    driver::{Driver, DriverError, If, JournalRow, MAX_BODY_BYTES, Page, Space},
    dynamodb::DynamoDbTable,
};
use tenure_testbed::dynamodb::DynamoDbLocal;

/// Request timeout. It is longer than in production because the test machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the URL of the DynamoDB Local server that all tests in this process share.
fn server() -> String {
    static SERVER: OnceLock<DynamoDbLocal> = OnceLock::new();
    SERVER.get_or_init(DynamoDbLocal::start).url()
}

/// Returns an HTTP client with no trusted certificate authorities, so it can only use plain HTTP, as local servers do.
fn http() -> Client {
    let tls = ClientConfig::builder_with_provider(Arc::new(tenure_system::tls::provider()));
    let tls = tls.with_safe_default_protocol_versions().unwrap();
    let tls = tls.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    Client::builder().no_proxy().tls_backend_preconfigured(tls).build().unwrap()
}

fn dynamodb(url: &str) -> DynamoDb {
    let environment = Environment::new([
        ("AWS_ACCESS_KEY_ID", "fake"),
        ("AWS_SECRET_ACCESS_KEY", "fake"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ]);
    DynamoDb::new(Provider::new(environment, http()), Some("eu-west-1"), Some(url)).unwrap()
}

fn name() -> String {
    static TABLES: AtomicU32 = AtomicU32::new(0);
    format!("tenure{}", TABLES.fetch_add(1, Ordering::Relaxed))
}

async fn table() -> DynamoDbTable {
    DynamoDbTable::open(dynamodb(&server()), &name(), TIMEOUT).await.unwrap()
}

fn row(at: u64, tag: u64) -> JournalRow {
    JournalRow { at, tag, body: format!("{at}/{tag}").into_bytes() }
}

async fn all(table: &DynamoDbTable, space: Space) -> Vec<JournalRow> {
    let (mut rows, mut from) = (Vec::new(), 0);
    loop {
        let page = table.read(space, from).await.unwrap();
        rows.extend(page.rows);
        if !page.more {
            return rows;
        }
        from = rows.last().unwrap().at + 1;
    }
}

#[tokio::test]
async fn rows_with_minimum_and_maximum_values_are_read_back_unchanged() {
    let table = table().await;
    let large = (0..MAX_BODY_BYTES).map(|n| ((n * 31) >> 3) as u8).collect();
    let rows = [
        JournalRow { at: 0, tag: 0, body: Vec::new() },
        JournalRow { at: 9, tag: 10_000_000_000_000_000_000, body: vec![0, 255, 10] },
        JournalRow { at: u64::MAX, tag: u64::MAX, body: large },
    ];
    for row in &rows {
        assert_eq!(table.put(Space::Snapshot, row.clone(), If::Absent).await, Ok(true));
    }
    assert_eq!(all(&table, Space::Snapshot).await, rows);
    assert_eq!(table.read(Space::Snapshot, 10).await, Ok(Page { rows: rows[2..].to_vec(), more: false }));
    assert_eq!(table.read(Space::Log, 0).await, Ok(Page::default()), "each space is numbered separately");
}

#[tokio::test]
async fn large_rows_are_read_in_pages_in_ascending_order() {
    let table = table().await;
    for at in [3, 1, 0, 4, 2] {
        let row = JournalRow { at, tag: at, body: vec![at as u8; MAX_BODY_BYTES] };
        assert_eq!(table.put(Space::Log, row, If::Absent).await, Ok(true));
    }
    let first = table.read(Space::Log, 0).await.unwrap();
    assert!(first.more && first.rows.len() < 5);
    let numbers: Vec<u64> = all(&table, Space::Log).await.iter().map(|row| row.at).collect();
    assert_eq!(numbers, [0, 1, 2, 3, 4]);
}

#[tokio::test]
async fn put_if_absent_fails_if_the_row_exists() {
    let table = table().await;
    assert_eq!(table.put(Space::Log, row(0, 1), If::Absent).await, Ok(true));
    assert_eq!(table.put(Space::Log, row(0, 2), If::Absent).await, Ok(false));
    assert_eq!(all(&table, Space::Log).await, [row(0, 1)]);
}

#[tokio::test]
async fn a_conditional_append_succeeds_only_directly_after_the_expected_row() {
    let table = table().await;
    assert_eq!(table.put(Space::Log, row(0, 1), If::After(0)).await, Ok(false), "row 0 has no preceding row");
    assert_eq!(table.put(Space::Log, row(1, 2), If::After(1)).await, Ok(false), "the preceding row does not exist");
    assert_eq!(table.put(Space::Log, row(0, 1), If::Absent).await, Ok(true));
    assert_eq!(
        table.put(Space::Log, row(1, 2), If::After(9)).await,
        Ok(false),
        "the preceding row has a different tag"
    );
    assert_eq!(table.put(Space::Log, row(1, 2), If::After(1)).await, Ok(true));
    assert_eq!(table.put(Space::Log, row(1, 3), If::After(1)).await, Ok(false), "the position is already taken");
    let largest = JournalRow { at: 2, tag: 4, body: vec![7; MAX_BODY_BYTES] };
    assert_eq!(table.put(Space::Log, largest.clone(), If::After(2)).await, Ok(true));
    assert_eq!(all(&table, Space::Log).await, [row(0, 1), row(1, 2), largest]);
}

#[tokio::test]
async fn a_conditional_put_replaces_a_row_only_if_its_tag_matches() {
    let table = table().await;
    assert_eq!(table.put(Space::Lease, row(7, 2), If::Tagged(1)).await, Ok(false), "the row does not exist");
    assert_eq!(table.put(Space::Lease, row(7, 1), If::Absent).await, Ok(true));
    assert_eq!(table.put(Space::Lease, row(7, 2), If::Tagged(1)).await, Ok(true));
    assert_eq!(table.put(Space::Lease, row(7, 3), If::Tagged(1)).await, Ok(false));
    assert_eq!(all(&table, Space::Lease).await, [row(7, 2)]);
}

#[tokio::test]
async fn remove_deletes_a_row_only_if_its_tag_matches() {
    let table = table().await;
    assert_eq!(table.put(Space::Lease, row(7, 1), If::Absent).await, Ok(true));
    assert_eq!(table.remove(Space::Lease, 7, 2).await, Ok(false));
    assert_eq!(table.remove(Space::Lease, 7, 1).await, Ok(true));
    assert_eq!(table.remove(Space::Lease, 7, 1).await, Ok(false), "the row is already removed");
    assert_eq!(all(&table, Space::Lease).await, []);
}

#[tokio::test]
async fn trimming_the_log_deletes_only_log_rows_before_the_given_index() {
    let table = table().await;
    for at in 0..60 {
        assert_eq!(table.put(Space::Log, row(at, 1), If::Absent).await, Ok(true));
    }
    assert_eq!(table.put(Space::Lease, row(3, 1), If::Absent).await, Ok(true));
    for _ in 0..2 {
        assert_eq!(table.trim(Space::Log, 58).await, Ok(()));
        assert_eq!(all(&table, Space::Log).await, [row(58, 1), row(59, 1)]);
    }
    assert_eq!(all(&table, Space::Lease).await, [row(3, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_one_of_several_concurrent_puts_of_the_same_row_succeeds() {
    let table = table().await;
    assert_eq!(table.put(Space::Log, row(0, 100), If::Absent).await, Ok(true));
    let mut last = 100;
    for at in 1..20 {
        let race = join_all((0..8).map(|tag| table.put(Space::Log, row(at, tag), If::After(last)))).await;
        let winners: Vec<u64> = (0..8).zip(&race).filter(|(_, won)| **won == Ok(true)).map(|(tag, _)| tag).collect();
        assert_eq!((winners.len(), race.iter().all(Result::is_ok)), (1, true), "{race:?}");
        last = winners[0];
        assert_eq!(table.read(Space::Log, at).await.unwrap().rows, [row(at, last)]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_renewal_and_a_concurrent_removal_never_both_succeed() {
    let table = table().await;
    for at in 0..20 {
        assert_eq!(table.put(Space::Lease, row(at, 1), If::Absent).await, Ok(true));
        let (renewal, removal) =
            tokio::join!(table.put(Space::Lease, row(at, 2), If::Tagged(1)), table.remove(Space::Lease, at, 1));
        assert_ne!(renewal, removal);
        assert_eq!(table.read(Space::Lease, at).await.unwrap().rows.len(), usize::from(renewal == Ok(true)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_start_concurrently_open_the_same_table() {
    let (name, url) = (name(), server());
    let tables = join_all((0..4).map(|_| DynamoDbTable::open(dynamodb(&url), &name, TIMEOUT))).await;
    let tables: Vec<DynamoDbTable> = tables.into_iter().map(Result::unwrap).collect();
    assert_eq!(tables[0].put(Space::Log, row(0, 1), If::Absent).await, Ok(true));
    assert_eq!(all(&tables[3], Space::Log).await, [row(0, 1)]);
}

#[tokio::test]
async fn a_table_that_is_not_a_tenure_store_is_rejected() {
    let (name, dynamodb) = (name(), dynamodb(&server()));
    let theirs = json!({
        "TableName": name, "BillingMode": "PAY_PER_REQUEST",
        "AttributeDefinitions": [{ "AttributeName": "id", "AttributeType": "S" }],
        "KeySchema": [{ "AttributeName": "id", "KeyType": "HASH" }],
    });
    dynamodb.call("CreateTable", &theirs, TIMEOUT).await.unwrap();
    let error = DynamoDbTable::open(dynamodb, &name, TIMEOUT).await.unwrap_err();
    assert!(
        error.to_string().contains(&format!("the DynamoDB table {name} in eu-west-1 is not a Tenure store")),
        "{error}"
    );
}

#[tokio::test]
async fn the_error_for_a_denied_create_table_includes_the_aws_command_to_run() {
    let faulty = FaultyDynamoDb::start(&server()).await;
    let denied = json!({ "__type": "x#AccessDeniedException", "message": "User u is not authorized" });
    faulty.next("CreateTable", Fault::Reject(denied));
    let error = DynamoDbTable::open(dynamodb(&faulty.url), &name(), TIMEOUT).await.unwrap_err();
    assert!(
        error.to_string().contains("could not be created (AccessDeniedException: User u is not authorized)"),
        "{error}"
    );
    assert!(
        error.to_string().contains("\naws dynamodb create-table --region eu-west-1 --table-name tenure"),
        "{error}"
    );
}

#[tokio::test]
async fn a_put_is_retried_after_a_transaction_conflict_or_throttling() {
    let faulty = FaultyDynamoDb::start(&server()).await;
    let table = DynamoDbTable::open(dynamodb(&faulty.url), &name(), TIMEOUT).await.unwrap();
    assert_eq!(table.put(Space::Log, row(0, 1), If::Absent).await, Ok(true));
    let cancelled = json!({
        "__type": "x#TransactionCanceledException", "message": "Transaction cancelled",
        "CancellationReasons": [{ "Code": "None" }, { "Code": "TransactionConflict" }],
    });
    let under_way = json!({ "__type": "x#TransactionInProgressException", "message": "in progress" });
    faulty.next("TransactWriteItems", Fault::Reject(cancelled));
    faulty.next("TransactWriteItems", Fault::Reject(under_way));
    assert_eq!(table.put(Space::Log, row(1, 2), If::After(1)).await, Ok(true));
    assert_eq!(faulty.waiting(), 0);

    let throttled = json!({ "__type": "x#ThrottlingException", "message": "slower" });
    faulty.next("PutItem", Fault::Reject(throttled));
    assert_eq!(table.put(Space::Log, row(1, 2), If::Absent).await, Ok(false));
    assert_eq!(faulty.waiting(), 0);
}

#[tokio::test]
async fn a_write_that_dynamodb_denies_is_reported_as_definitely_failed() {
    let faulty = FaultyDynamoDb::start(&server()).await;
    let table = DynamoDbTable::open(dynamodb(&faulty.url), &name(), TIMEOUT).await.unwrap();
    faulty.next("PutItem", Fault::Reject(json!({ "__type": "x#AccessDeniedException", "message": "not you" })));
    let refused = table.put(Space::Log, row(0, 1), If::Absent).await;
    assert!(matches!(&refused, Err(DriverError::NotSent(why)) if why.message.contains("not you")), "{refused:?}");
}

#[tokio::test]
async fn a_write_whose_response_is_lost_is_reported_as_unconfirmed() {
    let faulty = FaultyDynamoDb::start(&server()).await;
    let table = DynamoDbTable::open(dynamodb(&faulty.url), &name(), TIMEOUT).await.unwrap();
    faulty.next("PutItem", Fault::LoseResponse);
    let lost = table.put(Space::Log, row(0, 1), If::Absent).await;
    assert!(matches!(lost, Err(DriverError::NoResponse(_))), "{lost:?}");
    assert_eq!(all(&table, Space::Log).await, [row(0, 1)]);
}

#[tokio::test]
async fn trim_retries_the_items_that_dynamodb_left_unprocessed() {
    let faulty = FaultyDynamoDb::start(&server()).await;
    let table = DynamoDbTable::open(dynamodb(&faulty.url), &name(), TIMEOUT).await.unwrap();
    for at in 0..30 {
        assert_eq!(table.put(Space::Snapshot, row(at, 1), If::Absent).await, Ok(true));
    }
    for processed in [10, 0, 14] {
        faulty.next("BatchWriteItem", Fault::Process(processed));
    }
    assert_eq!(table.trim(Space::Snapshot, 30).await, Ok(()));
    assert_eq!((all(&table, Space::Snapshot).await, faulty.waiting()), (Vec::new(), 0));
}

#[tokio::test]
async fn an_interrupted_trim_leaves_no_gap_in_the_log() {
    let faulty = FaultyDynamoDb::start(&server()).await;
    let table = DynamoDbTable::open(dynamodb(&faulty.url), &name(), TIMEOUT).await.unwrap();
    for at in 0..30 {
        assert_eq!(table.put(Space::Log, row(at, 1), If::Absent).await, Ok(true));
    }
    faulty.next("DeleteItem", Fault::LoseResponse);
    assert!(table.trim(Space::Log, 20).await.is_err());
    assert_eq!(all(&table, Space::Log).await, (1..30).map(|at| row(at, 1)).collect::<Vec<_>>());
    assert_eq!(table.trim(Space::Log, 20).await, Ok(()));
    assert_eq!(all(&table, Space::Log).await, (20..30).map(|at| row(at, 1)).collect::<Vec<_>>());
}

/// Runs the store's contract tests. Each server has its own client.
mod contract {
    use std::sync::Arc;

    use super::{DynamoDbTable, TIMEOUT, dynamodb, name, server};
    use crate::support::Pair;

    async fn pair() -> Pair {
        let (url, name) = (server(), name());
        let table = async || Arc::new(DynamoDbTable::open(dynamodb(&url), &name, TIMEOUT).await.unwrap());
        Pair::over(table().await, table().await).await
    }

    tenure_store::contract! { #[tokio::test(flavor = "multi_thread", worker_threads = 2)] pair().await }
}
