//! Serves records to one reader, by running the ordinary pipeline with the reader's response as its sink.

use std::{
    future::ready,
    sync::{Arc, atomic::Ordering},
};

use futures_util::future::BoxFuture;
use hyper::{
    HeaderMap,
    header::{CONTENT_TYPE, HeaderValue},
};
use tenure_codec::record::{Batch, Position, text::readable};
use tenure_connector::{
    gauge::{Gauge, PipelinePhase},
    outlets::{Piece, Reader},
    sink::{ClaimError, Claimed, FlowSink, PendingWrite, Written, driver::DrivenFlow},
};
use tenure_document::flow::{Reason, reason::Code, spec::RecordForm};
use tenure_flow_rules::{
    grant::{Grant, Permit},
    supervisor::Exit,
};

use super::ServeSink;
use crate::rejected_file::WithRejectedFile;

/// Size at which the encoded records are passed on to the reader, even if their batch has more.
const PIECE_BYTES: usize = 64 * 1024;

impl ServeSink {
    /// Sends records until the feed ends. Succeeds only if the feed is finite and all of its records were sent.
    pub(super) async fn send_records(&self, flow: &DrivenFlow, reader: &Reader) -> Result<(), Reason> {
        let DrivenFlow { spec, gauge, run_pipeline, .. } = flow;
        let content_type = match spec.codec.capabilities().records {
            _ if reader.wants_events => "text/event-stream",
            RecordForm::Text => "text/plain; charset=utf-8",
            RecordForm::Json | RecordForm::Bytes => "application/x-ndjson",
        };
        let (status, waiting) = (Arc::clone(&self.status), reader.clone());
        let on_phase = move |phase: PipelinePhase| {
            if phase == PipelinePhase::Running {
                status.opened();
                waiting.begin(HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(content_type))]));
            }
        };
        let mut sink: Arc<dyn FlowSink> =
            Arc::new(ReaderSink { reader: reader.clone(), is_finite: spec.source.finite, gauge: Arc::clone(gauge) });
        if let Some(dir) = &self.rejected_dir {
            sink = Arc::new(WithRejectedFile::new(sink, dir, &spec.id));
        }
        let exit = run_pipeline(sink, Arc::new(on_phase));
        match exit.await {
            Exit::Finished => match gauge.warnings().iter().find(|it| it.code == Code::NextPageUnread) {
                Some(notice) => Err(Reason::new(
                    Code::Incomplete,
                    format!("the reader's response was aborted after the first page: {}", notice.detail),
                )),
                None => Ok(()),
            },
            Exit::Failed(reason) => Err(reason),
            Exit::Stopped | Exit::Fenced { .. } | Exit::Regressed { .. } => {
                Err(Reason::new(Code::SourceClosed, "the pipeline stopped unexpectedly, without being asked to"))
            }
        }
    }
}

/// The sink of one reader's pipeline. A batch counts as committed once it has been passed to the reader's connection.
#[derive(Clone)]
struct ReaderSink {
    reader: Reader,
    is_finite: bool,
    gauge: Arc<Gauge>,
}

impl FlowSink for ReaderSink {
    fn claim(&self, _: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        Box::pin(ready(Ok(Claimed { position: self.reader.position.clone(), ..Claimed::default() })))
    }

    fn fence(&self, _: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        Box::pin(ready(Ok(())))
    }

    fn write(&self, _: Permit<'_>, _: u64, batch: Batch) -> PendingWrite {
        let sink = self.clone();
        PendingWrite::running(async move {
            // A finite feed is not served beyond a rejected record. Otherwise the reader could resume after that record,
            // and get a response that looks complete.
            let gap = batch.rejected.first().filter(|_| sink.is_finite);
            let (rows, rejected) = (sink.send(&batch, gap.is_some()).await as u64, batch.rejected.len() as u64);
            let Some(gap) = gap else { return Written::Committed { rows, rejected } };
            sink.gauge.committed.fetch_add(rows, Ordering::Relaxed);
            sink.gauge.rejected.fetch_add(rejected, Ordering::Relaxed);
            let detail = format!(
                "a record of the finite feed cannot be delivered, so the reader's response was aborted there: {}",
                gap.error
            );
            Written::Failed(Reason::new(Code::Incomplete, detail))
        })
    }
}

impl ReaderSink {
    /// Sends the batch's rows, or only those before its first rejected record. Returns the number of rows sent.
    async fn send(&self, batch: &Batch, stops_at_rejected: bool) -> usize {
        let (mut piece, mut sent, mut last_id) = (Vec::new(), 0, None);
        for end in batch.message_ends() {
            if stops_at_rejected && end.follows_rejected {
                break;
            }
            while sent < end.rows {
                let record = readable(&[], batch.rows.row(sent).iter());
                sent += 1;
                if self.reader.wants_events {
                    // The upstream resumes after a message, so only the message's last record carries the position.
                    last_id = end.position.as_ref().filter(|_| sent == end.rows);
                    event(Some(&record), last_id, &mut piece);
                } else {
                    piece.extend(record.bytes().map(|byte| if byte == b'\n' { b' ' } else { byte }));
                    piece.push(b'\n');
                }
                if piece.len() >= PIECE_BYTES {
                    self.reader.send(Piece::Data(std::mem::take(&mut piece).into())).await;
                }
            }
        }
        // Records that were filtered out also advance the position.
        if self.reader.wants_events
            && !stops_at_rejected
            && batch.position.is_some()
            && batch.position.as_ref() != last_id
        {
            event(None, batch.position.as_ref(), &mut piece);
        }
        if !piece.is_empty() {
            self.reader.send(Piece::Data(piece.into())).await;
        }
        sent
    }
}

/// Appends a server-sent event. A line break in the record starts another `data` line, so it cannot start a field of
/// its own. A position that a reader could not send back in a header is left out.
fn event(record: Option<&str>, id: Option<&Position>, out: &mut Vec<u8>) {
    let id = id.map(|id| &*id.0).filter(|id| !id.is_empty() && !id.contains(char::is_control));
    let data = record.into_iter().flat_map(|record| record.split(['\r', '\n'])).map(|line| ("data: ", line));
    for (field, value) in id.map(|id| ("id: ", id)).into_iter().chain(data) {
        [field, value, "\n"].iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
    }
    out.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newline_in_a_record_or_position_cannot_inject_a_field_into_a_server_sent_event() {
        let encoded = |record, id: &str| {
            let mut out = Vec::new();
            event(Some(record), Some(&Position(id.into())), &mut out);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(encoded("a\rid: 9", "7"), "id: 7\ndata: a\ndata: id: 9\n\n");
        assert_eq!(encoded("a", "7\ndata: b"), "data: a\n\n");
    }
}
