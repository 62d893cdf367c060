//! The journal driver for DynamoDB.

pub mod schema;

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use futures_util::future::BoxFuture;
pub use schema::{TABLE, schema};
use serde_json::{Value, json};
use tenure_aws::{AwsRejection, AwsRejectionKind, DynamoDb, Error};
use tenure_store::TimeoutScale;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::{
    backoff::jittered_backoff,
    driver::{Cause, Driver, DriverError, If, JournalRow, Page, Space, TableOpenError},
};

/// Maximum number of rows that one batch request deletes.
const MAX_DELETE_BATCH_ROWS: usize = 25;
/// Minimum time that must remain before the deadline for a request to be retried. With less time, the retry could take
/// effect but time out before the response arrives.
const MIN_RETRY_TIMEOUT: Duration = Duration::from_millis(100);
/// Base timeout for requests while opening the table. It is scaled in proportion to the configured request timeout.
/// Opening needs more time than other requests, because it includes finding credentials and making the first
/// connection.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to wait for a new table to become active. This normally takes a few seconds.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks of whether a new table is active.
const CREATE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Initial backoff after a conflict with another transaction. Conflicts clear within milliseconds.
const CONFLICT_BACKOFF: Duration = Duration::from_millis(30);
/// Initial backoff after throttling. It allows about three attempts within the default timeout.
const THROTTLED_BACKOFF: Duration = Duration::from_millis(200);
/// Upper limit for the conflict and throttling backoffs, which double with each retry.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// A journal table in DynamoDB. Each row has four attributes:
///
/// - `p`, the partition key: the [`Space`], which identifies the kind of row.
/// - `n`, the sort key: the row number.
/// - `t`: the tag, a random number that distinguishes rows from different writers.
/// - `b`: the row's content.
#[derive(Clone, Debug)]
pub struct DynamoDbTable {
    dynamodb: DynamoDb,
    name: String,
    request_timeout: Duration,
}

impl DynamoDbTable {
    /// Opens the table `name`, creating it if it does not exist. Later requests time out after `request_timeout`.
    ///
    /// # Errors
    /// Fails if DynamoDB does not respond, or the table cannot be used or created. The message says what to do.
    pub async fn open(
        dynamodb: DynamoDb,
        name: &str,
        request_timeout: Duration,
    ) -> Result<DynamoDbTable, TableOpenError> {
        let table = DynamoDbTable { dynamodb, name: name.to_owned(), request_timeout };
        let deadline = Instant::now() + CREATE_TIMEOUT;
        while Instant::now() < deadline {
            match table.call("DescribeTable", &json!({ "TableName": name }), table.opening_timeout()).await {
                Ok(response) => match response["Table"]["TableStatus"].as_str().unwrap_or_default() {
                    _ if !schema::has_journal_keys(&response["Table"]) => {
                        return Err(table
                            .unusable("is not a Tenure store: it has a different key schema. Use another table name"));
                    }
                    "ACTIVE" | "UPDATING" => return table.check_replication(&response["Table"]).map(|()| table),
                    "CREATING" => {}
                    status => return Err(table.unusable(&format!("cannot be used because its status is {status}"))),
                },
                Err(Error::Rejected(AwsRejection { kind: AwsRejectionKind::NotFound, .. })) => table.create().await?,
                Err(error) => return Err(open_error(error)),
            }
            sleep(CREATE_POLL_INTERVAL).await;
        }
        Err(table.unusable(&format!("is still being created after {} s", CREATE_TIMEOUT.as_secs())))
    }

    fn opening_timeout(&self) -> Duration {
        TimeoutScale::new(self.request_timeout).apply(OPEN_TIMEOUT)
    }

    /// Checks whether the table is a DynamoDB global table. A global table with strong multi-region consistency is
    /// rejected, because it does not support transactions. Any other global table causes a warning, because it is only
    /// safe if all servers use the same region.
    fn check_replication(&self, description: &Value) -> Result<(), TableOpenError> {
        if description["MultiRegionConsistency"] == "STRONG" {
            return Err(self.unusable(
                "is a global table with MultiRegionConsistency STRONG, which does not support the transactions that the \
                 store needs. Use a table in a single region",
            ));
        }
        let replicas = description["Replicas"].as_array().into_iter().flatten();
        let regions: Vec<&str> = replicas.filter_map(|replica| replica["RegionName"].as_str()).collect();
        if !regions.is_empty() {
            warn!(
                "the DynamoDB table {} is a global table with replicas in {}; all servers must use the region {}, because \
                 writes in two regions overwrite each other",
                self.name,
                regions.join(", "),
                self.dynamodb.region()
            );
        }
        Ok(())
    }

    /// Requests the creation of the table. The table becomes usable some time later.
    async fn create(&self) -> Result<(), TableOpenError> {
        match self.call("CreateTable", &schema::definition(&self.name), self.opening_timeout()).await {
            // Another server may have created the table first.
            Ok(_) | Err(Error::Rejected(AwsRejection { kind: AwsRejectionKind::InUse, .. })) => Ok(()),
            Err(Error::Rejected(why)) => Err(self.unusable(&format!(
                "does not exist and could not be created ({why}). Ask someone with permission to create \
                 tables to run:\n\n{}",
                schema(&self.name, Some(self.dynamodb.region()))
            ))),
            Err(error) => Err(open_error(error)),
        }
    }

    fn unusable(&self, why: &str) -> TableOpenError {
        TableOpenError::Unusable(format!("the DynamoDB table {} in {} {why}", self.name, self.dynamodb.region()))
    }

    /// Sends a request, and retries it with backoff after a conflict or throttling.
    async fn call(&self, operation: &str, parameters: &Value, timeout: Duration) -> Result<Value, Error> {
        let (deadline, mut retries) = (Instant::now() + timeout, 0);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let result = self.dynamodb.call(operation, parameters, left).await;
            let first_pause = match &result {
                Err(Error::Rejected(rejection)) if is_throttled(&rejection.kind) => THROTTLED_BACKOFF,
                Err(Error::Rejected(rejection)) if is_retryable(&rejection.kind) => CONFLICT_BACKOFF,
                _ => return result,
            };
            let pause = jittered_backoff(first_pause, MAX_BACKOFF, retries);
            if Instant::now() + pause + MIN_RETRY_TIMEOUT > deadline {
                return result;
            }
            sleep(pause).await;
            retries += 1;
        }
    }

    /// Sends a conditional write. Returns false if the condition did not hold.
    async fn write(&self, operation: &str, parameters: Value) -> Result<bool, DriverError> {
        match self.call(operation, &parameters, self.request_timeout).await {
            Ok(_) => Ok(true),
            Err(Error::Rejected(rejection)) if is_condition_failure(&rejection.kind) => Ok(false),
            Err(error) => Err(driver_error(error)),
        }
    }

    /// Queries one page of rows, selected by comparing the row number with `at`. `comparison` is the operator to use.
    /// Also returns whether more rows may follow.
    async fn query(
        &self,
        space: Space,
        comparison: &str,
        at: u64,
        attributes: &str,
    ) -> Result<(Vec<Value>, bool), DriverError> {
        let parameters = json!({
            "TableName": self.name,
            "ConsistentRead": true,
            "KeyConditionExpression": format!("p = :p AND n {comparison} :n"),
            "ExpressionAttributeValues": { ":p": number(space as u64), ":n": number(at) },
            "ProjectionExpression": attributes,
        });
        let mut response = self.call("Query", &parameters, self.request_timeout).await.map_err(driver_error)?;
        let more = !response["LastEvaluatedKey"].is_null();
        match response["Items"].take() {
            Value::Array(items) => Ok((items, more)),
            _ => Err(DriverError::NoResponse(Cause::new("DynamoDB's response to a query has no Items field"))),
        }
    }

    /// Deletes rows one at a time, in order. A batch request could delete them in any order.
    async fn remove_in_order(&self, keys: &[Value]) -> Result<(), DriverError> {
        for key in keys {
            self.write("DeleteItem", json!({ "TableName": self.name, "Key": key })).await?;
        }
        Ok(())
    }

    /// Deletes the rows with the given keys in a batch, retrying those that DynamoDB leaves unprocessed.
    async fn remove_all(&self, keys: &[Value]) -> Result<(), DriverError> {
        let requests = keys.iter().map(|key| json!({ "DeleteRequest": { "Key": key } }));
        let mut left: Vec<Value> = requests.collect();
        let (mut deadline, mut retries) = (Instant::now() + self.request_timeout, 0);
        while !left.is_empty() {
            let parameters = json!({ "RequestItems": { self.name.as_str(): left } });
            let mut response =
                self.call("BatchWriteItem", &parameters, self.request_timeout).await.map_err(driver_error)?;
            let rest = match response["UnprocessedItems"][&self.name].take() {
                Value::Array(rest) => rest,
                _ => return Ok(()),
            };
            if rest.len() < left.len() {
                deadline = Instant::now() + self.request_timeout;
            } else if Instant::now() > deadline {
                return Err(DriverError::NoResponse(Cause::new(format!(
                    "cannot delete rows from the DynamoDB table {}: DynamoDB is too busy",
                    self.name
                ))));
            }
            left = rest;
            sleep(jittered_backoff(CONFLICT_BACKOFF, MAX_BACKOFF, retries)).await;
            retries += 1;
        }
        Ok(())
    }
}

impl Driver for DynamoDbTable {
    fn read(&self, space: Space, from: u64) -> BoxFuture<'_, Result<Page, DriverError>> {
        Box::pin(async move {
            let (items, more) = self.query(space, ">=", from, "n, t, b").await?;
            let rows: Option<Vec<JournalRow>> = items.iter().map(row).collect();
            let foreign_items = || {
                DriverError::NotSent(Cause::new(format!(
                    "the DynamoDB table {} contains items that were not written by Tenure",
                    self.name
                )))
            };
            Ok(Page { rows: rows.ok_or_else(foreign_items)?, more })
        })
    }

    fn put(&self, space: Space, row: JournalRow, condition: If) -> BoxFuture<'_, Result<bool, DriverError>> {
        Box::pin(async move {
            let mut item = key(space, row.at);
            item["t"] = number(row.tag);
            item["b"] = json!({ "B": BASE64.encode(&row.body) });
            let absent = "attribute_not_exists(n)";
            let put = json!({ "TableName": self.name, "Item": item, "ConditionExpression": absent });
            match condition {
                If::Absent => self.write("PutItem", put).await,
                If::Tagged(tag) => self.write("PutItem", with_tag(put, tag)).await,
                If::After(tag) => {
                    let Some(before) = row.at.checked_sub(1) else { return Ok(false) };
                    let check = with_tag(json!({ "TableName": self.name, "Key": key(space, before) }), tag);
                    let both = json!({ "TransactItems": [{ "ConditionCheck": check }, { "Put": put }] });
                    self.write("TransactWriteItems", both).await
                }
            }
        })
    }

    fn remove(&self, space: Space, at: u64, tag: u64) -> BoxFuture<'_, Result<bool, DriverError>> {
        let delete = with_tag(json!({ "TableName": self.name, "Key": key(space, at) }), tag);
        Box::pin(self.write("DeleteItem", delete))
    }

    fn trim(&self, space: Space, below: u64) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(async move {
            loop {
                let (keys, more) = self.query(space, "<", below, "p, n").await?;
                match space {
                    Space::Log => self.remove_in_order(&keys).await?,
                    Space::Lease | Space::Snapshot => {
                        for batch in keys.chunks(MAX_DELETE_BATCH_ROWS) {
                            self.remove_all(batch).await?;
                        }
                    }
                }
                if !more {
                    return Ok(());
                }
            }
        })
    }
}

/// Encodes a number attribute. DynamoDB transmits numbers as strings and keeps 38 digits of precision.
fn number(n: u64) -> Value {
    json!({ "N": n.to_string() })
}

fn key(space: Space, at: u64) -> Value {
    json!({ "p": number(space as u64), "n": number(at) })
}

/// Adds the condition that the row exists and has the given tag.
fn with_tag(mut parameters: Value, tag: u64) -> Value {
    parameters["ConditionExpression"] = json!("t = :t");
    parameters["ExpressionAttributeValues"] = json!({ ":t": number(tag) });
    parameters
}

fn row(item: &Value) -> Option<JournalRow> {
    let number = |name: &str| item[name]["N"].as_str()?.parse().ok();
    let body = BASE64.decode(item["b"]["B"].as_str()?).ok()?;
    Some(JournalRow { at: number("n")?, tag: number("t")?, body })
}

fn is_condition_failure(why: &AwsRejectionKind) -> bool {
    match why {
        AwsRejectionKind::Condition => true,
        AwsRejectionKind::Cancelled(reasons) => reasons.iter().flatten().any(is_condition_failure),
        AwsRejectionKind::Conflict
        | AwsRejectionKind::Throttled
        | AwsRejectionKind::NotFound
        | AwsRejectionKind::InUse
        | AwsRejectionKind::Credentials
        | AwsRejectionKind::Other => false,
    }
}

/// Whether a request failed only because of a conflict or throttling, and so can be retried. A failed condition is
/// final, even if the transaction also had a conflict.
fn is_retryable(why: &AwsRejectionKind) -> bool {
    match why {
        AwsRejectionKind::Conflict | AwsRejectionKind::Throttled => true,
        AwsRejectionKind::Cancelled(reasons) => {
            !is_condition_failure(why) && reasons.iter().flatten().any(is_retryable)
        }
        AwsRejectionKind::Condition
        | AwsRejectionKind::NotFound
        | AwsRejectionKind::InUse
        | AwsRejectionKind::Credentials
        | AwsRejectionKind::Other => false,
    }
}

fn is_throttled(why: &AwsRejectionKind) -> bool {
    let is_reason = matches!(why, AwsRejectionKind::Cancelled(reasons) if reasons.iter().flatten().any(is_throttled));
    matches!(why, AwsRejectionKind::Throttled) || (is_reason && !is_condition_failure(why))
}

fn open_error(error: Error) -> TableOpenError {
    match error {
        Error::Rejected(rejection) if !is_retryable(&rejection.kind) => TableOpenError::Unusable(rejection.to_string()),
        error => TableOpenError::Unreachable(error.to_string()),
    }
}

fn driver_error(error: Error) -> DriverError {
    match error {
        Error::NoResponse(why) => DriverError::NoResponse(Cause::new(why)),
        Error::TimedOut { why, maybe_sent: true } => DriverError::NoResponse(Cause::timeout(why)),
        Error::TimedOut { why, maybe_sent: false } => DriverError::NotSent(Cause::timeout(why)),
        // A rejected request had no effect, just like one that was never sent.
        error @ (Error::NotSent(_) | Error::Rejected(_)) => DriverError::NotSent(Cause::new(error.to_string())),
    }
}
