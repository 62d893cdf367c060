//! Helpers that connect with a connection string read from a file, as a flow or `tenure verify` would.

use std::io::Write as _;

use tempfile::NamedTempFile;
use tenure_document::flow::{Reason, spec::Secret};
use tenure_sinks::postgres::Inspection;

/// Writes `text` to a temporary secret file that a flow document can refer to.
pub(crate) fn secret(text: &str) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

pub(crate) async fn connect(text: &str) -> Result<Inspection, Reason> {
    let file = secret(text);
    Inspection::open(&Secret::File(file.path().to_str().unwrap().into()), "tenure-test").await
}

/// Connects with the connection string `text`, runs a query, and returns the first cell of the result.
pub(crate) async fn query_one(text: &str, sql: &str) -> Result<String, String> {
    let connect = connect(text).await.map_err(|reason| reason.to_string())?;
    let messages = connect.client.simple_query(sql).await.unwrap();
    let cell = messages.iter().find_map(|message| match message {
        tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    Ok(cell.unwrap().to_owned())
}
