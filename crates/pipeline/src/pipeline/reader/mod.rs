//! The first half of a pipeline, which reads the feed and splits it into entries for the writer.
//!
//! A feed that can send its records again has a [`PacedReader`], which passes them straight to the writer. A live feed has
//! a reader that outlives its writers and fills a backlog, from which a [`BufferedReader`] supplies each of them. A stream
//! that resumes changes from the first kind to the second when a write fails, and back once its backlog is stored.
//!
//! The second kind also serves as the second connection of a flow with `continuity`. It is then a *warm reader*, and
//! fills a window in memory until the node adopts it.

mod announcements;
mod buffered;
mod connection;
mod destination;
mod events;
mod feeder;
mod headers;
mod inlet;
mod journal;
mod live;
mod messages;
mod paced;
mod renewal;
mod replies;
mod slots;
mod window;
mod window_pool;

use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use tenure_document::flow::Reason;
use tenure_flow_rules::supervisor::Exit;

pub use self::{
    announcements::Announcements,
    events::ReaderHook,
    live::WarmUp,
    slots::{LiveFeed, LiveFeeds},
    window_pool::WarmTotals,
};
pub(super) use self::{
    buffered::{BufferedReader, UnclaimedReader},
    paced::PacedReader,
};
use super::{
    Parts,
    writer::{ReaderState, Writer},
};

/// The contract between a pipeline and the code that supplies its writer.
pub(super) trait FeedReader: Send {
    /// Returns what the writer needs to know to schedule its batches.
    fn state(&self) -> ReaderState;

    /// True if the source is open, and [may be read late](tenure_connector::source::Source::may_delay_reads).
    fn may_delay_reads(&self) -> bool;

    /// Starts to load the reader's state into the processor's caches.
    fn prefetch(&self);

    /// Passes entries that are waiting in the reader to the writer. Returns true if there were any.
    fn pass_queued(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> bool;

    /// Reads from the upstream. An error means that the feed has ended or failed.
    fn poll_read(&mut self, cx: &mut Context<'_>, writer: &mut Writer, parts: &Parts) -> Poll<Result<(), Reason>>;

    /// Notes that the writer is about to write all the entries that it has received.
    fn submitting(&mut self, writer: &mut Writer, parts: &Parts);

    /// Returns what must be done before the next batch may reach the sink.
    fn before_write(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Notes that the write after the last call of [`FeedReader::submitting`] is committed.
    fn committed(&mut self, writer: &mut Writer, parts: &Parts);

    /// Releases the entries that the writer has finished with, including those that needed no write.
    fn acknowledge(&mut self, writer: &mut Writer, parts: &Parts);

    /// Notes that the pipeline is ending. This is called repeatedly.
    fn stop(&mut self, writer: &mut Writer, parts: &Parts);

    /// Passes no further entries to the writer, which is about to discard its next batch. If `is_urgent` is true, does
    /// not wait for the upstream either.
    fn abandon(&mut self, writer: &mut Writer, is_urgent: bool, parts: &Parts);

    /// Is ready once a stopped reader has nothing more to do.
    fn poll_stopped(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    /// Decides how the pipeline continues after `exit`. Returns the final result, or `None` if there is more to read.
    fn finish(&mut self, exit: Exit, writer: &mut Writer, parts: &Parts) -> impl Future<Output = Option<Exit>> + Send;

    /// Notes that the writer has ended, even if the pipeline was aborted.
    fn leave(&mut self, writer: &mut Writer, parts: &Parts);

    /// Returns the start of the record that has not arrived completely.
    fn unfinished(&self) -> &[u8];
}
