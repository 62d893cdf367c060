//! Takes the place of a flow's sink. It checks each row as far as that is possible without the database, and passes the
//! row to the recorder.

use std::{future::ready, sync::Arc};

use futures_util::future::BoxFuture;
use tenure_codec::record::{Batch, Position, text::readable};
use tenure_connector::sink::{ClaimError, Claimed, FlowSink, PendingWrite, Written};
use tenure_flow_rules::grant::{Grant, Permit};
use tenure_sinks::built;

use super::recorder::Recorder;

pub(super) struct RecordingSink {
    pub(super) recorder: Arc<Recorder>,
    /// The position that the flow resumes from.
    pub(super) position: Option<Position>,
}

impl FlowSink for RecordingSink {
    fn claim(&self, _: &Grant) -> BoxFuture<'static, Result<Claimed, ClaimError>> {
        Box::pin(ready(Ok(Claimed { position: self.position.clone(), ..Claimed::default() })))
    }

    fn fence(&self, _: &Grant) -> BoxFuture<'static, Result<(), ClaimError>> {
        Box::pin(ready(Ok(())))
    }

    fn write(&self, _: Permit<'_>, _: u64, batch: Batch) -> PendingWrite {
        if let Some(position) = batch.position.as_ref().filter(|position| !position.0.is_empty()) {
            self.recorder.first_position.get_or_init(|| position.clone());
        }
        let rows = record_batch(&self.recorder, &batch);
        let rejected = (batch.rejected.len() + batch.rows.len()) as u64 - rows;
        PendingWrite::running(ready(Written::Committed { rows, rejected }))
    }
}

/// Passes the rows and the rejected records of a batch to the recorder. Returns the number of rows that would be stored.
pub(super) fn record_batch(recorder: &Recorder, batch: &Batch) -> u64 {
    batch.rejected.iter().for_each(|rejected| recorder.rejected(&rejected.raw, &rejected.error));
    let mut rows = 0;
    for row in batch.rows.iter() {
        let checked = match &recorder.routes {
            Some(routes) => routes.check(row).map_err(|error| (routes.routing.readable(row), error)),
            None => built::check_row(&recorder.spec.sink, row)
                .map_err(|error| (readable(&recorder.columns, row.iter()), error.0)),
        };
        match checked {
            Ok(()) => {
                recorder.row(row);
                rows += 1;
            }
            Err((text, error)) => recorder.rejected(text.as_bytes(), &error),
        }
    }
    rows
}
