//! Releases a source's [`HeldReplies`] once the records of their messages are committed.

use tenure_connector::source::HeldReplies;

use crate::pipeline::writer::Writer;

/// Counts replies by the progress of their messages. `released <= submitted <= decoded <= queued` always holds.
#[derive(Default)]
pub(super) struct ReplyProgress {
    /// The messages that are decoded once another `queued_bytes` have left the reader's queue.
    queued: u64,
    queued_bytes: usize,
    decoded: u64,
    /// The messages whose records are all committed or in the write in flight.
    submitted: u64,
    released: u64,
    /// Whether a write that has not ended yet may release further replies.
    pub(super) awaits_commit: bool,
}

impl ReplyProgress {
    /// Notes that the messages of `total` replies are decoded, or are among the `queued_bytes` of the reader's queue.
    pub(super) fn note_read(&mut self, total: u64, queued_bytes: usize) {
        if self.queued_bytes == 0 {
            (self.queued, self.queued_bytes) = (total, queued_bytes);
            self.note_dequeued(0);
        }
    }

    /// Notes that this many bytes of the reader's queue have been decoded.
    pub(super) fn note_dequeued(&mut self, bytes: usize) {
        self.queued_bytes = self.queued_bytes.saturating_sub(bytes);
        if self.queued_bytes == 0 {
            self.decoded = self.queued;
        }
    }

    /// Notes that the decoded messages have no records outside the write in flight.
    pub(super) fn note_submitted(&mut self) {
        self.submitted = self.decoded;
    }

    /// Releases the replies to the committed messages. A write that does not commit counts as discarded.
    pub(super) fn release(&mut self, replies: &mut dyn HeldReplies, writer: &Writer) {
        if writer.has_discarded() {
            self.awaits_commit = false;
            return;
        }
        if writer.has_submitted_all() {
            self.note_submitted();
        }
        if !writer.is_writing() && self.submitted > self.released {
            self.released = self.submitted;
            replies.release(self.released);
        }
        self.awaits_commit = !writer.is_idle() && self.released < replies.total();
    }
}
