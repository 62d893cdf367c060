//! Releases a live reader's [`HeldReplies`](tenure_connector::source::HeldReplies) once their messages have left the backlog.

use std::collections::VecDeque;

use super::LiveReader;
use crate::pipeline::reader::{connection::Connection, destination::Destination};

/// The held replies of the current connection.
#[derive(Default)]
pub(super) struct ReplyMarks {
    /// Offsets in the backlog, each with the total number of replies to the messages before it.
    waiting: VecDeque<(u64, u64)>,
    /// The total of the latest mark.
    total: u64,
}

impl LiveReader {
    /// Releases the replies to the committed messages, and returns true if others remain. Those to the messages of a warm
    /// reader wait until it is adopted.
    pub(in crate::pipeline::reader) fn release_replies(&mut self) -> bool {
        let Connection { source: Some(source), splitter, .. } = &mut self.connection else { return false };
        let (Some(replies), Destination::Backlog(appender)) = (source.held_replies(), &self.appender) else {
            return false;
        };
        let Some(uncommitted) = appender.uncommitted() else { return false };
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
