//! Releases a source's [`HeldReplies`](tenure_connector::source::HeldReplies) once their messages are committed.

use std::{collections::VecDeque, ops::Range};

use super::{Reader, connection::Connection};

/// The held replies of the current connection.
#[derive(Default)]
pub(super) struct HeldMarks {
    /// Offsets in the flow's log, each with the total number of replies to the messages before it.
    waiting: VecDeque<(u64, u64)>,
    /// The total of the latest mark.
    total: u64,
}

impl Reader {
    /// Releases the replies to the messages before the `uncommitted` entries, and returns true if others remain.
    pub(in crate::pipeline) fn release_replies(&mut self, uncommitted: Option<Range<u64>>) -> bool {
        let Connection { source: Some(source), splitter, .. } = &mut self.connection else { return false };
        let Some((replies, uncommitted)) = source.held_replies().zip(uncommitted) else { return false };
        let marks = self.replies.get_or_insert_default();
        if replies.total() > marks.total && splitter.unfinished() == 0 {
            marks.total = replies.total();
            marks.waiting.push_back((uncommitted.end, marks.total));
        }
        let committed = marks.waiting.partition_point(|(offset, _)| *offset <= uncommitted.start);
        if let Some((_, total)) = marks.waiting.drain(..committed).next_back() {
            replies.release(total);
        }
        !marks.waiting.is_empty()
    }
}
