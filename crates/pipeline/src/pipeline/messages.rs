//! Reads a [`MessageSource`](crate::source::MessageSource), and acknowledges its messages once they are committed.
//!
//! Messages are decoded, written and acknowledged in order, so three counts describe the state of all of them.

use std::task::{Context, Poll};

use tenure_codec::record::Position;
use tenure_core::flow::{Exit, Reason, broker::BrokerLoss};

use super::RunningPipeline;
use crate::source::{MessageContent, Source};

/// Maximum number of messages that a pipeline reads in one step. Filtered messages do not fill the next batch, so
/// without this limit they could keep the pipeline from yielding.
const MAX_MESSAGES_PER_STEP: usize = 256;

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
    /// The losses that are not committed yet, each with the number of messages that were read before it.
    losses: Vec<(u64, BrokerLoss)>,
    /// Whether the source has reported that its feed has ended.
    has_ended: bool,
}

impl MessageProgress {
    /// Returns `None` for a source of bytes. `stored` is the position in the sink.
    pub(super) fn of(source: &mut dyn Source, stored: impl FnOnce() -> Option<Position>) -> Option<Box<Self>> {
        let position = source.messages()?.position().map(|_| stored().unwrap_or_default());
        Some(Box::new(MessageProgress { position, ..MessageProgress::default() }))
    }

    fn has_losses(&self) -> bool {
        !self.losses.is_empty()
    }

    /// Removes and returns the losses of the write that has just been committed.
    pub(super) fn take_committed_losses(&mut self) -> Vec<BrokerLoss> {
        self.losses.extract_if(.., |(before, _)| *before < self.submitted).map(|(_, loss)| loss).collect()
    }
}

impl RunningPipeline {
    /// True if the source has reported lost messages, and that report is not committed yet.
    pub(super) fn has_losses(&self) -> bool {
        self.messages.as_ref().is_some_and(|progress| progress.has_losses())
    }

    /// Reads messages until the next batch is full. Is ready if anything was read, or if the source has ended.
    pub(super) fn read_messages(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (intake, parts) = (&mut self.intake, &self.parts);
        let source = self.source.as_mut().and_then(|source| source.messages());
        let (Some(source), Some(progress)) = (source, &mut self.messages) else { return Poll::Pending };
        let (read_before, rows_before) = (progress.read, intake.pending.rows.len());
        let mut result = if intake.accepts_message() { Ok(()) } else { source.keep_alive(cx) };
        for _ in 0..MAX_MESSAGES_PER_STEP {
            if result.is_err() || !intake.accepts_message() {
                break;
            }
            let Poll::Ready(message) = source.poll_message(cx) else { break };
            if let Ok(MessageContent::Loss(loss)) = message.as_ref().map(|message| message.content) {
                progress.losses.push((progress.read, loss.clone()));
            }
            // A source's position cannot point into a message, so such a source's messages are not split.
            result = message.map(|message| intake.take_message(message, progress.position.is_none(), parts));
            progress.read += u64::from(result.is_ok());
            // An upstream that waits for acknowledgements does not resume from the position. A loss is reported only
            // after its entire batch, so no earlier checkpoint may pass it.
            if progress.position.is_some() && result.is_ok() && !self.settings.acknowledges && !progress.has_losses() {
                intake.set_end_position(|| source.position());
            }
        }
        if let Some(unread) = source.lag() {
            parts.gauge.set_lag(unread.saturating_add(progress.read - progress.acknowledged));
        }
        let mut has_progressed = progress.read > read_before;
        if let (Some(known), Some(position)) = (&mut progress.position, source.position())
            && *known != position
        {
            known.clone_from(&position);
            intake.set_position(position, intake.pending.rows.len() > rows_before, parts);
            has_progressed = true;
        }
        if let Err(Reason { code, detail }) = result {
            progress.has_ended = true;
            let reason = Reason::new(code, intake.without_secrets(detail));
            self.end(Exit::of_source(&self.parts.spec, reason));
        } else if !has_progressed {
            return Poll::Pending;
        }
        self.prepare();
        Poll::Ready(())
    }

    /// Notes that the messages which are completely decoded have no records outside the write in flight. Call this only
    /// when the next batch is empty.
    pub(super) fn note_submitted(&mut self) {
        if let Some(progress) = &mut self.messages {
            progress.submitted = progress.read - u64::from(self.intake.has_undecoded());
        }
    }

    /// Acknowledges the messages that are committed. A write that does not commit ends the pipeline, so the submitted
    /// messages are committed whenever no write is in flight.
    pub(super) fn acknowledge(&mut self) {
        if self.messages.is_some() && self.intake.pending.is_empty() {
            self.note_submitted();
        }
        let Some(progress) = self.messages.as_mut().filter(|_| self.writing.is_none()) else { return };
        let count = progress.submitted - progress.acknowledged;
        let source = self.source.as_mut().or(self.closing.as_mut()).and_then(|source| source.messages());
        if let Some(source) = source.filter(|_| count > 0) {
            progress.acknowledged += count;
            source.acknowledge(count);
        }
    }

    /// Discards the records that have not been passed to the sink. Their messages are never acknowledged. Call this
    /// only after reading has stopped.
    pub(super) fn discard(&mut self) {
        if let Some(progress) = self.messages.as_mut().filter(|_| !self.intake.is_empty()) {
            progress.read = progress.submitted;
        }
        self.warn_of_dropped_records(self.intake.waiting());
        self.intake.discard();
    }

    /// Returns true if the closing source must stay connected for further acknowledgements, and keeps it alive.
    pub(super) fn awaits_acknowledgements(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(progress) = self.messages.as_mut().filter(|it| it.acknowledged < it.read) else { return false };
        if let Some(source) = self.closing.as_mut().and_then(|source| source.messages())
            && !progress.has_ended
        {
            // The pipeline is already ending for another reason, which is the one to report.
            progress.has_ended = source.keep_alive(cx).is_err();
        }
        true
    }
}
