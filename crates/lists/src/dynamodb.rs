//! Reads catalog rows from a DynamoDB table with a consistent `Scan`, page by page.

use std::time::Duration;

use serde_json::{Value, json};
use tenure_aws::{AwsRejection, AwsRejectionKind, DynamoDb, Error, Provider};
use tenure_document::{
    catalog::{DynamoDbRows, ListError},
    list::RowList,
};

/// Timeout for fetching one page of up to 1 MB.
const PAGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Delays in milliseconds before each retry of a throttled page. Without retries, the whole scan would fail and all
/// earlier pages would have to be read again.
const RETRY_DELAYS_MS: [u64; 4] = [100, 500, 2000, 5000];

pub(crate) async fn read(from: &DynamoDbRows, aws: &Provider) -> Result<RowList, ListError> {
    let client = DynamoDb::new(aws.clone(), from.region.as_deref(), from.endpoint.as_deref());
    let client =
        client.and_then(|client| client.with_role(from.role_arn.as_deref())).map_err(|error| error.to_string())?;
    let mut scan = json!({ "TableName": from.table, "ConsistentRead": true });
    let mut rows = RowList::default();
    loop {
        let page = page(&client, &scan).await.map_err(|error| format!("table {}: {error}", from.table))?;
        let items = page["Items"].as_array().ok_or("DynamoDB's response to the scan has no `Items` field")?;
        items.iter().try_for_each(|item| rows.push(&members(item)))?;
        match &page["LastEvaluatedKey"] {
            Value::Null => return Ok(rows),
            last => scan["ExclusiveStartKey"] = last.clone(),
        }
    }
}

async fn page(client: &DynamoDb, scan: &Value) -> Result<Value, Error> {
    let mut pauses = RETRY_DELAYS_MS.into_iter();
    loop {
        match (client.call("Scan", scan, PAGE_TIMEOUT).await, pauses.next()) {
            (Err(Error::Rejected(AwsRejection { kind: AwsRejectionKind::Throttled, .. })), Some(pause)) => {
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
            (response, _) => return response,
        }
    }
}

fn members(map: &Value) -> Value {
    map.as_object().into_iter().flatten().map(|(name, typed)| (name, plain(typed))).collect()
}

/// Converts a typed DynamoDB attribute to plain JSON. Numbers remain strings, because they can have up to 38 digits.
fn plain(typed: &Value) -> Value {
    let Some((kind, value)) = typed.as_object().and_then(|typed| typed.iter().next()) else { return Value::Null };
    match kind.as_str() {
        "NULL" => Value::Null,
        "M" => members(value),
        "L" => value.as_array().into_iter().flatten().map(plain).collect(),
        _ => value.clone(),
    }
}
