//! Reads a [`MessageSource`], and acknowledges its messages once they are committed.
//!
//! Messages are decoded, written and acknowledged in order, so three counts describe the state of all of them.

use std::{
    sync::atomic::Ordering,
    task::{Context, Poll},
};

use tenure_codec::{decoder::FrameSplitter, record::Position};
use tenure_connector::source::{Chunk, MessageContent, MessageSource, Source, SourceMessage};
use tenure_document::flow::Reason;

use super::direct::DirectLog;
use crate::pipeline::{
    Parts,
    reader::{MAX_MESSAGES_PER_STEP, end_of_records},
    writer::Writer,
};

/// The progress of a source's messages. `acknowledged <= submitted <= read` always holds.
#[derive(Default)]
pub(super) struct MessageProgress {
    /// The number of messages that the source has delivered. The last one may be only partly decoded.
    read: u64,
    /// The number of messages whose records are all committed or in the write in flight.
    submitted: u64,
    acknowledged: u64,
    /// The latest position that the source has reported, if it keeps its own.
    position: Option<Position>,
    /// Whether the source has reported that its feed has ended.
    has_ended: bool,
    /// Whether the upstream waits for acknowledgements.
    acknowledges: bool,
}

impl MessageProgress {
    /// Returns `None` for a source of bytes.
    pub(super) fn of(source: &mut dyn Source, stored: Option<&Position>, parts: &Parts) -> Option<Box<Self>> {
        let position = source.messages()?.position().map(|_| stored.cloned().unwrap_or_default());
        let acknowledges = parts.spec.source.capabilities().acknowledges;
        Some(Box::new(MessageProgress { position, acknowledges, ..MessageProgress::default() }))
    }

    /// Reads messages until the next batch is full. Is ready if anything was read, or if the source has ended.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut dyn MessageSource,
        (splitter, log): (&mut FrameSplitter, &mut DirectLog),
        writer: &mut Writer,
        parts: &Parts,
    ) -> Poll<Result<(), Reason>> {
        let (read_before, rows_before) = (self.read, writer.next_batch().rows);
        let mut result = if has_room(log, writer) { Ok(()) } else { source.keep_alive(cx) };
        for _ in 0..MAX_MESSAGES_PER_STEP {
            if result.is_err() || !has_room(log, writer) {
                break;
            }
            let Poll::Ready(message) = source.poll_message(cx) else { break };
            // A source's position cannot point into a message, so such a source's messages are not split.
            result =
                message.map(|message| take_message(&message, self.position.is_none(), (splitter, log), writer, parts));
            self.read += u64::from(result.is_ok());
            // An upstream that waits for acknowledgements does not resume from the position. A loss is reported only
            // after its entire batch, so no earlier checkpoint may pass it.
            if self.position.is_some() && result.is_ok() && !self.acknowledges && !writer.has_losses() {
                writer.set_end_position(|| source.position());
            }
        }
        if let Some(unread) = source.lag() {
            parts.gauge.set_lag(unread.saturating_add(self.read - self.acknowledged));
        }
        let mut has_progressed = self.read > read_before;
        if let (Some(known), Some(position)) = (&mut self.position, source.position())
            && *known != position
        {
            known.clone_from(&position);
            let has_rows = writer.next_batch().rows > rows_before;
            writer.set_position(position, has_rows, parts);
            has_progressed = true;
        }
        if let Err(reason) = result {
            self.has_ended = true;
            return Poll::Ready(Err(reason.map_detail(|detail| writer.without_secrets(detail))));
        }
        if has_progressed { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Notes that the messages which are completely decoded have no records outside the write in flight.
    pub(super) fn note_submitted(&mut self, log: &DirectLog) {
        self.submitted = self.read - u64::from(!log.is_decoded());
    }

    /// Acknowledges the submitted messages. Call this only while no write is in flight.
    pub(super) fn acknowledge(&mut self, source: &mut dyn MessageSource) {
        if let count @ 1.. = self.submitted - self.acknowledged {
            self.acknowledged += count;
            source.acknowledge(count);
        }
    }

    /// Makes sure that the messages which have not been passed to the sink are never acknowledged.
    pub(super) fn forget_unsubmitted(&mut self) {
        self.read = self.submitted;
    }

    /// Keeps a closing source alive until all its messages are acknowledged.
    pub(super) fn poll_acknowledged(&mut self, cx: &mut Context<'_>, source: &mut dyn MessageSource) -> Poll<()> {
        if self.acknowledged >= self.read {
            return Poll::Ready(());
        }
        // The pipeline is already ending for another reason, which is the one to report.
        self.has_ended = self.has_ended || source.keep_alive(cx).is_err();
        Poll::Pending
    }
}

fn has_room(log: &DirectLog, writer: &Writer) -> bool {
    log.is_decoded() && !writer.is_full()
}

/// Decodes a message. Unless `may_split` is true, all of its records go into the next batch.
fn take_message(
    message: &SourceMessage<'_>,
    may_split: bool,
    (splitter, log): (&mut FrameSplitter, &mut DirectLog),
    writer: &mut Writer,
    parts: &Parts,
) {
    parts.gauge.bytes.fetch_add(message.bytes.len() as u64, Ordering::Relaxed);
    writer.start_message(message.metadata, || parts.world.unix_micros());
    match (end_of_records(message, splitter), message.content) {
        (Some(end), _) => {
            log.append(splitter, Chunk { bytes: message.bytes, end }, None, false);
            log.decode(may_split, writer, parts);
        }
        (None, MessageContent::Tombstone) => writer.add_tombstone(parts),
        (None, MessageContent::Loss(loss)) => writer.add_loss(loss, parts),
        (None, _) => writer.filter_message(message.bytes, parts),
    }
}
