//! Sends the rows of a batch to one table.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use futures_util::{SinkExt, future::join3};
use tokio_postgres::Statement;

use super::{
    encode,
    encoded::Encoded,
    insert::Columns,
    session::Session,
    table::{Layout, LoadMethod},
    text::text_cell,
};
use crate::sink::committer::Member;

/// Number of bytes that are passed to the connection at a time.
const CHUNK_BYTES: usize = 256 * 1024;

/// Prepares the table's COPY statement. Returns `None` if its rows are written with `INSERT`.
pub(super) async fn prepare(session: &Session, layout: &Layout) -> Result<Option<Statement>, tokio_postgres::Error> {
    match layout.method {
        LoadMethod::Insert(_) => Ok(None),
        LoadMethod::Binary(_) | LoadMethod::Text => session.client.prepare(&layout.copy).await.map(Some),
    }
}

/// Sends the rows in the open transaction. The prepared COPY statement is closed before the transaction ends.
pub(super) async fn send(
    session: &Session,
    layout: &Layout,
    copy: Option<Statement>,
    members: &[&Member<Encoded>],
) -> Result<(), tokio_postgres::Error> {
    let rows = send_rows(session, layout, copy, members);
    if !layout.in_utc {
        return rows.await;
    }
    // Switch to UTC only while these rows are sent, so that the rest of the transaction keeps the time zone that users
    // expect. Both `SET` statements are pipelined with the rows.
    let set = |zone| session.client.batch_execute(zone);
    let (before, sent, after) =
        join3(set("SET LOCAL TimeZone TO 'UTC'"), rows, set("SET LOCAL TimeZone TO DEFAULT")).await;
    before.and(sent).and(after)
}

async fn send_rows(
    session: &Session,
    layout: &Layout,
    copy: Option<Statement>,
    members: &[&Member<Encoded>],
) -> Result<(), tokio_postgres::Error> {
    match (&layout.method, copy) {
        (LoadMethod::Insert(statement), _) => insert(session, layout, statement, members).await,
        (_, Some(copy)) => self::copy(session, layout, &copy, members).await,
        (_, None) => Ok(()),
    }
}

async fn copy(
    session: &Session,
    layout: &Layout,
    statement: &Statement,
    members: &[&Member<Encoded>],
) -> Result<(), tokio_postgres::Error> {
    let mut copy = Box::pin(session.client.copy_in::<_, Bytes>(statement).await?);
    let binary = matches!(layout.method, LoadMethod::Binary(_));
    let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
    if binary {
        chunk.extend_from_slice(encode::HEADER);
    }
    for member in members {
        for range in &member.rows {
            for piece in member.submission.load.encoded(range.clone()).chunks(CHUNK_BYTES) {
                chunk.extend_from_slice(piece);
                if chunk.len() >= CHUNK_BYTES {
                    copy.send(chunk.split().freeze()).await?;
                }
            }
        }
    }
    if binary {
        chunk.extend_from_slice(encode::TRAILER);
    }
    copy.send(chunk.freeze()).await?;
    copy.as_mut().finish().await.map(drop)
}

async fn insert(
    session: &Session,
    layout: &Layout,
    statement: &str,
    members: &[&Member<Encoded>],
) -> Result<(), tokio_postgres::Error> {
    let mut columns = Columns::new(layout.columns.len());
    for member in members {
        let load = &member.submission.load;
        for row in member.rows.iter().cloned().flat_map(Range::into_iter) {
            for (at, (cell, takes)) in load.cells(row).zip(&layout.takes).enumerate() {
                // `text_cell` cannot fail here, because rows with values that do not suit their columns have already
                // been excluded.
                columns.add(at, text_cell(cell, *takes).unwrap_or_default());
            }
        }
    }
    session.client.execute_typed(statement, &columns.values()).await.map(drop)
}
