//! The journal driver for DynamoDB.

mod schema;

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use tenure_aws::{AwsRefusal, DynamoDb, Error, RefusalKind};
use tenure_store::TimeoutScale;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::{
    backoff::jittered_pause,
    driver::{Driver, Failed, If, JournalRow, Page, Space, Unopened},
};

pub use schema::{TABLE, schema};

/// Maximum number of rows that one batch request deletes.
const BATCH: usize = 25;
/// A request is only retried if at least this much time remains. With less, it could take effect but time out before
/// the response arrives.
const ANSWER: Duration = Duration::from_millis(100);
/// Timeout for requests while opening the table, scaled with the RPC timeout. It is longer than for other requests
/// because it includes finding credentials and making the first connection.
const OPENING: Duration = Duration::from_secs(10);
/// Maximum time to wait for a new table to become active. This normally takes a few seconds.
const MAKING: Duration = Duration::from_secs(60);
/// Interval between checks of whether a new table is active.
const LOOK: Duration = Duration::from_millis(250);
/// Initial backoff after a conflict with another transaction. Conflicts clear within milliseconds.
const CONFLICT_PAUSE: Duration = Duration::from_millis(30);
/// Initial backoff after throttling. It allows about three attempts within the default timeout.
const THROTTLED_PAUSE: Duration = Duration::from_millis(200);
/// Upper limit for the conflict and throttling backoffs, which double with each retry.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A DynamoDB journal table. The keys are `p` (the space) and `n` (the row number), and the other attributes are `t`
/// (the tag) and `b` (the body).
#[derive(Clone, Debug)]
pub struct DynamoDbTable {
    dynamodb: DynamoDb,
    name: String,
    patience: Duration,
}

impl DynamoDbTable {
    /// Opens the table `name`, creating it if it does not exist. Later requests time out after `request_timeout`.
    ///
    /// # Errors
    /// Fails if DynamoDB does not respond, or the table cannot be used or created. The message says what to do.
    pub async fn open(dynamodb: DynamoDb, name: &str, patience: Duration) -> Result<DynamoDbTable, Unopened> {
        let table = DynamoDbTable { dynamodb, name: name.to_owned(), patience };
        let end = Instant::now() + MAKING;
        while Instant::now() < end {
            match table.call("DescribeTable", &json!({ "TableName": name }), table.opening_timeout()).await {
                Ok(answer) => match answer["Table"]["TableStatus"].as_str().unwrap_or_default() {
                    _ if !schema::is_ours(&answer["Table"]) => {
                        return Err(table
                            .unusable("is not a Tenure store: it has a different key schema. Use another table name"));
                    }
                    "ACTIVE" | "UPDATING" => return table.check_replication(&answer["Table"]).map(|()| table),
                    "CREATING" => {}
                    status => return Err(table.unusable(&format!("cannot be used because its status is {status}"))),
                },
                Err(Error::Refused(AwsRefusal { why: RefusalKind::NotFound, .. })) => table.make().await?,
                Err(error) => return Err(unopened(error)),
            }
            sleep(LOOK).await;
        }
        Err(table.unusable(&format!("is still being created after {} s", MAKING.as_secs())))
    }

    fn opening_timeout(&self) -> Duration {
        TimeoutScale::new(self.patience).apply(OPENING)
    }

    /// Rejects a global table that cannot hold a journal, and warns about one that is easy to misuse.
    fn check_replication(&self, description: &Value) -> Result<(), Unopened> {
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
    async fn make(&self) -> Result<(), Unopened> {
        match self.call("CreateTable", &schema::definition(&self.name), self.opening_timeout()).await {
            // Another server may have created the table first.
            Ok(_) | Err(Error::Refused(AwsRefusal { why: RefusalKind::InUse, .. })) => Ok(()),
            Err(Error::Refused(why)) => Err(self.unusable(&format!(
                "does not exist and could not be created ({why}). Ask a user who may create tables to run:\n\n{}",
                schema(&self.name, Some(self.dynamodb.region()))
            ))),
            Err(error) => Err(unopened(error)),
        }
    }

    fn unusable(&self, why: &str) -> Unopened {
        Unopened::Unusable(format!("the DynamoDB table {} in {} {why}", self.name, self.dynamodb.region()))
    }

    /// Sends a request, and retries it with backoff after a conflict or throttling.
    async fn call(&self, operation: &str, parameters: &Value, within: Duration) -> Result<Value, Error> {
        let (end, mut retries) = (Instant::now() + within, 0);
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let result = self.dynamodb.call(operation, parameters, left).await;
            let first_pause = match &result {
                Err(Error::Refused(refusal)) if is_throttled(&refusal.why) => THROTTLED_PAUSE,
                Err(Error::Refused(refusal)) if is_in_the_way(&refusal.why) => CONFLICT_PAUSE,
                _ => return result,
            };
            let pause = jittered_pause(first_pause, MAX_PAUSE, retries);
            if Instant::now() + pause + ANSWER > end {
                return result;
            }
            sleep(pause).await;
            retries += 1;
        }
    }

    /// Sends a conditional write. Returns false if the condition did not hold.
    async fn write(&self, operation: &str, parameters: Value) -> Result<bool, Failed> {
        match self.call(operation, &parameters, self.patience).await {
            Ok(_) => Ok(true),
            Err(Error::Refused(refusal)) if is_condition(&refusal.why) => Ok(false),
            Err(error) => Err(failed(error)),
        }
    }

    /// Queries one page of the rows whose number satisfies `comparison` with `at`. Also returns whether more rows may
    /// follow.
    async fn query(
        &self,
        space: Space,
        comparison: &str,
        at: u64,
        attributes: &str,
    ) -> Result<(Vec<Value>, bool), Failed> {
        let parameters = json!({
            "TableName": self.name,
            "ConsistentRead": true,
            "KeyConditionExpression": format!("p = :p AND n {comparison} :n"),
            "ExpressionAttributeValues": { ":p": number(space as u64), ":n": number(at) },
            "ProjectionExpression": attributes,
        });
        let mut answer = self.call("Query", &parameters, self.patience).await.map_err(failed)?;
        let more = !answer["LastEvaluatedKey"].is_null();
        match answer["Items"].take() {
            Value::Array(items) => Ok((items, more)),
            _ => Err(Failed::NoAnswer("DynamoDB's response to a query has no Items field".to_owned())),
        }
    }

    /// Deletes rows one at a time, in order. A batch request could delete them in any order.
    async fn remove_in_order(&self, keys: &[Value]) -> Result<(), Failed> {
        for key in keys {
            self.write("DeleteItem", json!({ "TableName": self.name, "Key": key })).await?;
        }
        Ok(())
    }

    /// Deletes the rows with the given keys in a batch, retrying those that DynamoDB leaves unprocessed.
    async fn remove_all(&self, keys: &[Value]) -> Result<(), Failed> {
        let requests = keys.iter().map(|key| json!({ "DeleteRequest": { "Key": key } }));
        let mut left: Vec<Value> = requests.collect();
        let (mut end, mut retries) = (Instant::now() + self.patience, 0);
        while !left.is_empty() {
            let parameters = json!({ "RequestItems": { self.name.as_str(): left } });
            let mut answer = self.call("BatchWriteItem", &parameters, self.patience).await.map_err(failed)?;
            let rest = match answer["UnprocessedItems"][&self.name].take() {
                Value::Array(rest) => rest,
                _ => return Ok(()),
            };
            if rest.len() < left.len() {
                end = Instant::now() + self.patience;
            } else if Instant::now() > end {
                return Err(Failed::NoAnswer(format!(
                    "cannot delete rows from the DynamoDB table {}: DynamoDB is too busy",
                    self.name
                )));
            }
            left = rest;
            sleep(jittered_pause(CONFLICT_PAUSE, MAX_PAUSE, retries)).await;
            retries += 1;
        }
        Ok(())
    }
}

impl Driver for DynamoDbTable {
    fn read(&self, space: Space, from: u64) -> BoxFuture<'_, Result<Page, Failed>> {
        Box::pin(async move {
            let (items, more) = self.query(space, ">=", from, "n, t, b").await?;
            let rows: Option<Vec<JournalRow>> = items.iter().map(row).collect();
            let strange = || {
                Failed::NotSent(format!(
                    "the DynamoDB table {} contains items that were not written by Tenure",
                    self.name
                ))
            };
            Ok(Page { rows: rows.ok_or_else(strange)?, more })
        })
    }

    fn put(&self, space: Space, row: JournalRow, condition: If) -> BoxFuture<'_, Result<bool, Failed>> {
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

    fn remove(&self, space: Space, at: u64, tag: u64) -> BoxFuture<'_, Result<bool, Failed>> {
        let delete = with_tag(json!({ "TableName": self.name, "Key": key(space, at) }), tag);
        Box::pin(self.write("DeleteItem", delete))
    }

    fn trim(&self, space: Space, below: u64) -> BoxFuture<'_, Result<(), Failed>> {
        Box::pin(async move {
            loop {
                let (keys, more) = self.query(space, "<", below, "p, n").await?;
                match space {
                    Space::Log => self.remove_in_order(&keys).await?,
                    Space::Lease | Space::Snapshot => {
                        for batch in keys.chunks(BATCH) {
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

fn is_condition(why: &RefusalKind) -> bool {
    match why {
        RefusalKind::Condition => true,
        RefusalKind::Cancelled(reasons) => reasons.iter().flatten().any(is_condition),
        RefusalKind::Conflict
        | RefusalKind::Throttled
        | RefusalKind::NotFound
        | RefusalKind::InUse
        | RefusalKind::Credentials
        | RefusalKind::Other => false,
    }
}

/// Whether a request failed only because of a conflict or throttling, and so can be retried. A failed condition is
/// final, even if the transaction also had a conflict.
fn is_in_the_way(why: &RefusalKind) -> bool {
    match why {
        RefusalKind::Conflict | RefusalKind::Throttled => true,
        RefusalKind::Cancelled(reasons) => !is_condition(why) && reasons.iter().flatten().any(is_in_the_way),
        RefusalKind::Condition
        | RefusalKind::NotFound
        | RefusalKind::InUse
        | RefusalKind::Credentials
        | RefusalKind::Other => false,
    }
}

fn is_throttled(why: &RefusalKind) -> bool {
    let is_reason = matches!(why, RefusalKind::Cancelled(reasons) if reasons.iter().flatten().any(is_throttled));
    matches!(why, RefusalKind::Throttled) || (is_reason && !is_condition(why))
}

fn unopened(error: Error) -> Unopened {
    match error {
        Error::Refused(refusal) if !is_in_the_way(&refusal.why) => Unopened::Unusable(refusal.to_string()),
        error => Unopened::Away(error.to_string()),
    }
}

fn failed(error: Error) -> Failed {
    match error {
        Error::NoAnswer(why) => Failed::NoAnswer(why),
        // A rejected request had no effect, just like one that was never sent.
        error @ (Error::NotSent(_) | Error::Refused(_)) => Failed::NotSent(error.to_string()),
    }
}
