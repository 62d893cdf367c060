//! Sends the rows of a batch to one table.

use bytes::{Bytes, BytesMut};
use futures_util::{
    SinkExt,
    future::{join3, poll_immediate},
};
use tenure_connector::committer::Nonce;
use tokio_postgres::{Statement, types::Type};

use super::{
    encode,
    encoded::TableRows,
    insert::Columns,
    session::Session,
    table::{Layout, LoadMethod},
    text::text_cell,
};

/// Number of bytes that are passed to the connection at a time.
const CHUNK_BYTES: usize = 256 * 1024;
/// A flow's rows are passed to the connection directly if they have this many bytes. Fewer are copied into a chunk.
const MIN_UNCOPIED_BYTES: usize = 32 * 1024;

/// Minimum number of rows for which `COPY` is used in a transaction with several tables. `COPY` costs the server less per
/// row than `INSERT`, but it needs two round trips for each table.
const MIN_COPY_ROWS: usize = 2_000;

/// The statement that writes one transaction's rows to a table.
pub(super) enum Route<'l> {
    Copy(Statement),
    Insert(&'l str),
}

impl<'l> Route<'l> {
    /// Chooses the statement for these rows, and prepares it if it is a `COPY`. `tables` is the number of tables that
    /// the transaction writes to.
    pub(super) async fn prepare(
        session: &Session,
        layout: &'l Layout,
        members: &[&TableRows<'_>],
        tables: usize,
    ) -> Result<Route<'l>, tokio_postgres::Error> {
        match (&layout.method, &layout.plain_insert) {
            (LoadMethod::Insert(statement) | LoadMethod::Latest { statement, .. }, _) => Ok(Route::Insert(statement)),
            (_, Some(statement)) if tables > 1 && count(members) < MIN_COPY_ROWS => Ok(Route::Insert(statement)),
            _ => session.client.prepare(&layout.copy).await.map(Route::Copy),
        }
    }

    pub(super) fn is_insert(&self) -> bool {
        matches!(self, Route::Insert(_))
    }
}

/// Returns the number of rows that these flows write.
pub(super) fn count(members: &[&TableRows<'_>]) -> usize {
    members.iter().map(|member| member.count()).sum()
}

/// Sends the rows in the open transaction. The prepared COPY statement is closed before the transaction ends. `nonce`
/// identifies the commit attempt for which skipped rows are counted, and is `None` for a probe.
pub(super) async fn send(
    session: &Session,
    layout: &Layout,
    route: Route<'_>,
    members: &[&TableRows<'_>],
    nonce: Option<Nonce>,
) -> Result<(), tokio_postgres::Error> {
    let rows = send_rows(session, layout, route, members, nonce);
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
    route: Route<'_>,
    members: &[&TableRows<'_>],
    nonce: Option<Nonce>,
) -> Result<(), tokio_postgres::Error> {
    match route {
        Route::Insert(statement) if let LoadMethod::Latest { merges, .. } = layout.method => {
            apply_latest(session, layout, statement, merges, members, nonce).await
        }
        Route::Insert(statement) => insert(session, layout, statement, members, nonce).await,
        Route::Copy(statement) => copy(session, layout, &statement, members).await,
    }
}

async fn copy(
    session: &Session,
    layout: &Layout,
    statement: &Statement,
    members: &[&TableRows<'_>],
) -> Result<(), tokio_postgres::Error> {
    // If the COPY fails to start, the driver sends a second Sync message, and assigns the response to the next request.
    // Every later response would then be assigned to the wrong request, so the connection must not be used again.
    let started = session.client.copy_in::<_, Bytes>(statement).await.inspect_err(|_| session.mark_broken());
    let mut copy = Box::pin(started?);
    let binary = matches!(layout.method, LoadMethod::Binary(_));
    let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
    if binary {
        chunk.extend_from_slice(encode::HEADER);
    }
    for member in members {
        for range in member.ranges.iter() {
            let encoded = member.encoded(range.clone());
            let is_large = encoded.len() >= MIN_UNCOPIED_BYTES;
            if !is_large {
                chunk.extend_from_slice(encoded);
            }
            if is_large || chunk.len() >= CHUNK_BYTES {
                copy.feed(chunk.split().freeze()).await?;
            }
            if is_large {
                let all = member.shared(range.clone());
                for piece in all.chunks(CHUNK_BYTES) {
                    copy.send(all.slice_ref(piece)).await?;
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

/// Sends one statement for each flow that counts its skipped rows, and one for all other flows.
async fn insert(
    session: &Session,
    layout: &Layout,
    statement: &str,
    members: &[&TableRows<'_>],
    nonce: Option<Nonce>,
) -> Result<(), tokio_postgres::Error> {
    let Some(nonce) = nonce.filter(|_| members.iter().any(|member| member.part.skipped.is_counted())) else {
        return insert_together(session, layout, statement, members).await.map(drop);
    };
    let (counting, others): (Vec<&TableRows<'_>>, Vec<_>) =
        members.iter().copied().partition(|member| member.part.skipped.is_counted());
    let mut requests = Vec::new();
    for group in std::iter::once(&others[..]).chain(counting.chunks(1)) {
        if count(group) > 0 {
            // The first poll sends the request. `join_all` may yield before it has polled every future, which would
            // let `send` reset the time zone too early.
            let mut request = Box::pin(insert_together(session, layout, statement, group));
            let result = poll_immediate(&mut request).await;
            requests.push((group, request, result));
        }
    }
    for (group, request, result) in requests {
        let inserted = match result {
            Some(result) => result?,
            None => request.await?,
        };
        // This has no effect on the flows that share a statement.
        group[0].part.skipped.note(nonce, (count(group) as u64).saturating_sub(inserted));
    }
    Ok(())
}

/// Sends the rows in one statement, and returns the number of rows that it wrote.
async fn insert_together(
    session: &Session,
    layout: &Layout,
    statement: &str,
    members: &[&TableRows<'_>],
) -> Result<u64, tokio_postgres::Error> {
    session.client.execute_typed(statement, &columns_of(layout, members).values()).await
}

/// Sends the rows with the statement of [`latest`](super::latest), and notes each flow's older rows as skipped.
async fn apply_latest(
    session: &Session,
    layout: &Layout,
    statement: &str,
    merges: bool,
    members: &[&TableRows<'_>],
    nonce: Option<Nonce>,
) -> Result<(), tokio_postgres::Error> {
    let (mut presence, mut owners) = (Vec::new(), Vec::new());
    for (index, member) in members.iter().enumerate() {
        for row in member.indexes().map(|row| member.row(row)) {
            let digit = |cell| if merges && row.is_absent(cell) { '0' } else { '1' };
            presence.push(String::from_iter((0..layout.columns.len()).map(digit)));
            owners.push(index);
        }
    }
    let columns = columns_of(layout, members);
    let mut values = columns.values();
    values.push((&presence, Type::TEXT_ARRAY));
    let mut skipped = vec![0; members.len()];
    for older in session.client.query_typed(statement, &values).await? {
        skipped[owners[older.get::<_, i64>(0) as usize - 1]] += 1;
    }
    if let Some(nonce) = nonce {
        members.iter().zip(skipped).for_each(|(member, rows)| member.part.skipped.note(nonce, rows));
    }
    Ok(())
}

fn columns_of<'m>(layout: &Layout, members: &[&TableRows<'m>]) -> Columns<'m> {
    let mut columns = Columns::new(layout.columns.len());
    for member in members {
        for row in member.indexes() {
            for (at, (cell, takes)) in member.cells(row).zip(&layout.takes).enumerate() {
                // `text_cell` cannot fail here, because rows with values that do not suit their columns have already
                // been excluded.
                columns.add(at, text_cell(cell, *takes).unwrap_or_default());
            }
        }
    }
    columns
}
