//! Wraps a broker's source, so that the recorder sees each message and the columns get its metadata.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
};

use tenure_codec::record::Position;
use tenure_connector::source::{Chunk, End, MessageSource, Source, SourceMessage};
use tenure_document::flow::Reason;

use super::recorder::{Recorder, TrialEnd};

/// Delivers one message at a time, so that the recorder can attribute the codec's decisions to it.
pub(super) struct RecordingMessages {
    source: Box<dyn Source>,
    recorder: Arc<Recorder>,
    position: Option<Position>,
    /// Whether the pipeline has not had the chance to write the previous message yet.
    has_delivered: bool,
}

impl RecordingMessages {
    pub(super) fn new(mut source: Box<dyn Source>, recorder: Arc<Recorder>) -> RecordingMessages {
        let position = source.messages().and_then(|source| source.position());
        RecordingMessages { source, recorder, position, has_delivered: false }
    }
}

impl MessageSource for RecordingMessages {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<SourceMessage<'_>, Reason>> {
        let source = self.source.messages().expect("only a source of messages is wrapped");
        self.position = source.position();
        if std::mem::take(&mut self.has_delivered) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.recorder.note_outcome();
        if self.recorder.has_enough() {
            // Raising the stop signal wakes the pipeline.
            self.recorder.end(TrialEnd::Records);
            return Poll::Pending;
        }
        let message = ready!(source.poll_message(cx))?;
        self.recorder.piece(Chunk { bytes: message.bytes, end: End::Record });
        self.has_delivered = true;
        Poll::Ready(Ok(message))
    }

    fn position(&self) -> Option<Position> {
        self.position.clone()
    }

    fn acknowledge(&mut self, count: u64) {
        self.source.messages().into_iter().for_each(|source| source.acknowledge(count));
    }

    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.source.poll_close(cx)
    }
}
