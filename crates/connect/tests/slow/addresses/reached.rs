//! How a connection string is tried: as a flow or `tenure verify` gets it, from a file.

use std::io::Write as _;

use tempfile::NamedTempFile;
use tenure_connect::sink::postgres::Inspection;
use tenure_core::flow::{Reason, spec::Secret};

/// The file that a flow's document names.
pub(crate) fn secret(text: &str) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

pub(crate) async fn visit(text: &str) -> Result<Inspection, Reason> {
    let file = secret(text);
    Inspection::open(&Secret::File(file.path().to_str().unwrap().into()), "tenure-test").await
}

/// The first cell of the answer.
pub(crate) async fn ask(text: &str, question: &str) -> Result<String, String> {
    let visit = visit(text).await.map_err(|reason| reason.to_string())?;
    let answers = visit.client.simple_query(question).await.unwrap();
    let cell = answers.iter().find_map(|answer| match answer {
        tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    Ok(cell.unwrap().to_owned())
}
