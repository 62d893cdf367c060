//! The first half of a pipeline, which reads the feed and splits it into entries for the writer.

mod connection;
mod inlet;
mod messages;
mod paced;
mod requests;

use std::task::{Context, Poll};

use tenure_core::flow::{Exit, Reason};

pub(super) use self::paced::PacedReader;
use super::{
    Parts,
    writer::{ReaderState, Writer},
};

/// The contract between a pipeline and the code that supplies its writer.
pub(super) trait FeedReader: Send {
    /// Returns what the writer needs to know to schedule its batches.
    fn state(&self) -> ReaderState;

    /// Passes entries that are waiting in the reader to the writer. Returns true if there were any.
    fn pass_queued(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> bool;

    /// Reads from the upstream. An error means that the feed has ended or failed.
    fn poll_read(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> Poll<Result<(), Reason>>;

    /// Notes that the writer is about to write all the entries that it has received.
    fn submitting(&mut self, writer: &mut Writer, parts: &Parts);

    /// Notes that the write after the last call of [`FeedReader::submitting`] is committed.
    fn committed(&mut self, writer: &mut Writer, parts: &Parts);

    /// Releases the entries that the writer has finished with, including those that needed no write.
    fn acknowledge(&mut self, writer: &mut Writer, parts: &Parts);

    /// Notes that the pipeline is ending. This is called repeatedly.
    fn stop(&mut self, writer: &mut Writer, parts: &Parts);

    /// Passes no further entries to the writer, which is about to discard its next batch. If `is_urgent` is true, does
    /// not wait for the upstream either.
    fn abandon(&mut self, writer: &mut Writer, is_urgent: bool);

    /// Is ready once a stopped reader has nothing more to do.
    fn poll_stopped(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    /// Decides how the pipeline continues after `exit`. Returns the final result, or `None` if there is more to read.
    fn finish(&mut self, exit: Exit, writer: &mut Writer, parts: &Parts) -> impl Future<Output = Option<Exit>> + Send;

    /// Returns the start of the record that has not arrived completely, and the number of its bytes that have.
    fn unfinished(&self) -> (&[u8], u64);
}
