//! Reads catalog rows with a query in MySQL or MariaDB.

use std::time::Duration;

use mysql_async::consts::ColumnType;
use serde_json::{Value, value::RawValue};
use tenure_document::{
    catalog::{ListError, MySqlRows},
    list::RowList,
};
use tenure_sinks::mysql::{MySqlReader, MySqlRow};

/// Timeout for the query. It is shorter than the timeout for reading a catalog, so that no query is left running.
const QUERY_TIMEOUT: Duration = Duration::from_secs(55);

pub(crate) async fn read(from: &MySqlRows) -> Result<RowList, ListError> {
    let mut reader = MySqlReader::open(&from.url, "tenure catalog", QUERY_TIMEOUT).await.map_err(|it| it.detail)?;
    // Only a SELECT is valid as a subquery. The line break terminates any comment at the end of the user's query.
    let query = format!("SELECT * FROM ({}\n) r", from.query.trim_end().trim_end_matches(';'));
    let mut rows = RowList::default();
    let add = |row| rows.push(&RawValue::from_string(object(&row)).map_err(|error| error.to_string())?);
    reader.each(&query, add).await.map_err(|reason| reason.detail)?;
    Ok(rows)
}

fn object(row: &MySqlRow) -> String {
    let members = row.0.columns_ref().iter().enumerate().map(|(index, column)| {
        let value = row.bytes(index).map_or_else(|| "null".to_owned(), |bytes| json(column.column_type(), bytes));
        format!("{}:{value}", Value::from(column.name_str()))
    });
    format!("{{{}}}", Vec::from_iter(members).join(","))
}

fn json(kind: ColumnType, bytes: &[u8]) -> String {
    let may_be_json = kind.is_numeric_type() || kind == ColumnType::MYSQL_TYPE_JSON;
    match str::from_utf8(bytes) {
        _ if kind == ColumnType::MYSQL_TYPE_BIT => {
            bytes.iter().fold(0, |bits, it| bits << 8 | u64::from(*it)).to_string()
        }
        // A number with leading zeros is not JSON, and stays text.
        Ok(text) if may_be_json && serde_json::from_str::<&RawValue>(text).is_ok() => text.to_owned(),
        Ok(text) => Value::from(text).to_string(),
        Err(_) => Value::from(hex::encode(bytes)).to_string(),
    }
}
