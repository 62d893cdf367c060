//! Requests one page of a feed's history, and decodes it.

use std::{future::poll_fn, sync::Arc, time::Duration};

use tenure_codec::{
    decoder::{Arrival, Decoded, Decoder, SelectedRange, sample, time_of},
    record::{Batch, Cell},
};
use tenure_connector::{
    source::{Opener, SourceSecrets, sealed_records},
    world::World,
};
use tenure_document::flow::{Reason, Spec, reason::Code, spec::GapValue};
use tenure_flow_rules::backfill::PageRequest;

use crate::entries::{FeedEntry, split};

/// Maximum size of a page, which is held in memory until it is committed.
const MAX_PAGE_BYTES: usize = 32 * 1024 * 1024;
/// Timeout for the body of a page. The host's other backfills wait meanwhile.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// A page of a feed's history.
pub struct HistoryPage {
    /// The rows and the rejected records within the requested range.
    pub batch: Batch,
    /// The position or the time of each record.
    pub points: Vec<String>,
    /// The feed's position in each row, if all records within the range have a row with such a number.
    pub numbers: Option<Vec<u64>>,
}

/// Returns the finite flow that reads the requested page, if `flow` has `backfill`.
pub fn history_request(flow: &Spec, request: &PageRequest) -> Option<Spec> {
    let unit = flow.backfill.as_ref()?.by.unit_millis();
    let value = |text| GapValue {
        text,
        unix_millis: unit.map_or_else(|| time_of(text), |unit| text.parse::<i64>().ok()?.checked_mul(unit)),
    };
    flow.history_request(value(&request.position), value(&request.end))
}

/// Reads a page of the history of `flow`.
///
/// # Errors
/// Fails if the request fails, or if the response is not a page of records that the table can recognise.
pub async fn read_page(
    flow: &Spec,
    request: &PageRequest,
    opener: &dyn Opener,
    world: &dyn World,
) -> Result<HistoryPage, Reason> {
    let failed = |detail: String| Reason::new(Code::SourceFailed, detail);
    let history =
        Arc::new(history_request(flow, request).ok_or_else(|| failed("the flow has no `backfill`".to_owned()))?);
    let mut source = opener.open(&history, None).await?;
    let (secrets, mut decoder) = (source.secrets().unwrap_or_default(), Decoder::new(&history, None));
    decoder.reconnect(source.charset());
    let Decoder { splitter, frames } = &mut decoder;
    splitter.convert_with(source.converter());
    secrets.redaction_key().into_iter().for_each(|key| splitter.hash_with(key));
    frames.arrive(Arrival { unix_micros: world.unix_micros(), metadata: None });
    frames.select_range(Some(SelectedRange::new(flow, request.kept.clone())));

    let (mut batch, mut decoded) = (Batch { is_backfill: true, ..Batch::default() }, Decoded::default());
    let (mut start, mut bytes) = (Vec::new(), 0);
    let body = async {
        while bytes.max(batch.rows.weight()) <= MAX_PAGE_BYTES {
            let read = poll_fn(|cx| {
                source.poll_next(cx, &mut |chunk| {
                    bytes += chunk.bytes.len();
                    split(splitter, chunk, |entry| {
                        let FeedEntry::Frame(frame) = entry else { return };
                        if start.is_empty() {
                            start = frame.bytes[..frame.bytes.len().min(1024)].to_vec();
                        }
                        decoded += frames.decode(&frame, &mut batch).unwrap_or_default();
                    });
                })
            });
            match read.await {
                Ok(()) => (),
                Err(reason) if reason.code == Code::SourceEnded => return Ok(()),
                Err(reason) => return Err(reason),
            }
        }
        Err(failed(format!("the page is larger than {} MiB; request smaller pages", MAX_PAGE_BYTES >> 20)))
    };
    let timed_out = || Err(Reason::new(Code::SourceUnreachable, "reading the page timed out"));
    world.timeout(BODY_TIMEOUT, body).await.unwrap_or_else(timed_out)?;
    drop(source);

    let (points, unreadable) =
        frames.select_range(None).map(|range| (range.found, range.unreadable)).unwrap_or_default();
    let problem = match unreadable {
        Some(value) => Some(format!("has the position {value:?}, which does not fit `backfill.by`")),
        None if points.is_empty() && decoded.records() > 0 => {
            Some("has no record with a position; check `each` and `position` in `backfill.codec`".to_owned())
        }
        None => empty_key(flow, &batch)
            .map(|name| format!("has no value for the key column {name}; set it in `backfill.columns`")),
    };
    if let Some(problem) = problem {
        return Err(secrets.redact_reason(failed(format!("the page {problem}; it starts with: {}", sample(&start)))));
    }
    guard(&mut batch, secrets, opener);
    // Only the feed's own records move the flow's position.
    batch.position = None;
    let is_whole = batch.rejected.is_empty() && !history.codec.filters();
    Ok(HistoryPage { numbers: numbers(flow, &batch).filter(|_| is_whole), batch, points })
}

/// Returns the values of the column that stores the feed's position.
fn numbers(flow: &Spec, batch: &Batch) -> Option<Vec<u64>> {
    let pointer = flow.codec.position()?.pointer();
    let column = flow.sink.table()?.columns.values().position(|column| column.pointer() == Some(pointer))?;
    let number = |cell| if let Cell::Number(text) | Cell::Text(text) = cell { text.parse().ok() } else { None };
    batch.rows.iter().map(|row| number(row.cell(column))).collect()
}

/// Returns a column of the declared key that is NULL in all rows. The table would reject each of them.
fn empty_key<'f>(flow: &'f Spec, batch: &Batch) -> Option<&'f str> {
    let (columns, keys) = (flow.sink.table()?.columns, flow.declared_keys());
    let is_empty = |name: &&str| {
        columns.get_index_of(*name).is_some_and(|at| batch.rows.iter().all(|row| row.cell(at) == Cell::Null))
    };
    let mut empty = keys.iter().map(|key| key.iter().copied().find(is_empty)).collect::<Option<Vec<_>>>()?;
    empty.pop().filter(|_| !batch.rows.is_empty())
}

/// Marks the records that the codec has rejected or the table will reject, and hides their secrets.
fn guard(batch: &mut Batch, secrets: SourceSecrets, opener: &dyn Opener) {
    let hide = sealed_records::guard(secrets, opener.keys().and_then(|keys| keys.record_keys()));
    let guard = sealed_records::guard_of_backfill(hide);
    batch.rejected.iter_mut().for_each(|record| guard(record));
    batch.rows.guard_rejections(guard);
}
