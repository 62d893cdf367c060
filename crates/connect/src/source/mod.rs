//! Where bytes come from.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use encoding_rs::Encoding;
use futures_util::future::BoxFuture;
use tenure_core::flow::{Reason, Spec, spec::Document};

pub use self::secrets::SourceSecrets;
use crate::record::Position;

mod admission;
mod bytes;
mod conversation;
pub(crate) mod dial;
mod read_ahead;
mod events;
mod frame_limit;
pub mod exec;
mod handshake;
mod http;
pub mod ingest;
mod names;
pub mod opener;
pub(crate) mod refusal;
mod request;
mod secrets;
mod spawner;
mod tcp;
pub(crate) mod tls;
mod upstreams;
mod websocket;

/// How long a source may take to be opened, name resolution, handshakes and hello included.
pub const OPEN_WITHIN: Duration = Duration::from_secs(10);

/// An open feed. Polled rather than awaited, so that a feed that says nothing costs no memory but
/// its own: there is no future and no buffer while there is nothing to read.
pub trait Source: Send {
    /// Hands what has come to `take`. `Ready(Ok)` means that there may be more at
    /// once; `Pending` that the task of `cx` will be woken. An error is the end of the feed, which
    /// must not be polled after it. Nothing is lost by not polling for a while.
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>>;

    /// Tells the other end that this is the end; ready when it has had the time for it. Dropping a source ends it
    /// at once.
    fn poll_close(&mut self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// All that it has handed over so far is durable.
    fn settled(&mut self) {}

    /// After its end: what that means for the next request.
    fn ending(&self) -> Ending {
        Ending::default()
    }

    /// The encoding of its text, if it names one other than UTF-8.
    fn charset(&self) -> Option<&'static Encoding> {
        None
    }

    /// The secrets that it was opened with. Upstreams repeat them in error messages.
    fn secrets(&self) -> Option<SourceSecrets> {
        None
    }

    /// True if the other end waits for answers or signs of life, which come with polling only.
    fn is_waited_for(&self) -> bool {
        false
    }
}

/// How an HTTP response ended.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ending {
    /// It was complete, so the source may be opened again within the same attempt.
    pub is_complete: bool,
    /// It said that nothing has changed since the previous response.
    pub is_unchanged: bool,
    /// The pause that an event stream asked for before each further request.
    pub retry: Option<Duration>,
    /// The `ETag` of a complete response to a poll.
    pub etag: Option<Box<str>>,
}

/// Some bytes of a feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Chunk<'a> {
    /// The bytes; their borders mean nothing.
    pub bytes: &'a [u8],
    /// What their end means.
    pub end: End,
}

/// What the end of a chunk means.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// Nothing.
    Open,
    /// A record ends here even without a line break: a message is over, or a feed that said so.
    Record,
    /// The feed is over, and nobody said that this was meant: so closes an upstream that is done, and one that
    /// was killed. A record counts if it cannot have been meant to go on.
    Closed,
    /// The feed is over, and will not send the record under way again.
    Broken,
    /// The bytes are the start of a message that was too long to receive. It had so many bytes.
    Oversized(u64),
    /// The bytes are no data, but a position that came without a record.
    Position,
}

/// Opens sources: the real ones, or a simulator's.
pub trait Opener: Send + Sync {
    /// Whether there is room here for one more flow. Asked before anything is opened for it, its sink
    /// included.
    ///
    /// # Errors
    /// What it waits for.
    fn room(&self) -> Result<(), Reason> {
        Ok(())
    }

    /// Checks that this node has the secrets, files and command that the flow's source needs. Connects to nothing.
    fn check(&self, _spec: &Arc<Spec>) -> BoxFuture<'static, Result<(), Reason>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// What a flow waits for that is being opened, besides its upstream's answer.
    fn hurdle(&self, _document: &Document) -> Option<Reason> {
        None
    }

    /// Connects, shakes hands, and says the flow's hello with `position` in it. The future is
    /// short-lived: whatever it needs is gone once the source is open.
    fn open(
        &self,
        spec: &Arc<Spec>,
        position: Option<&Position>,
    ) -> BoxFuture<'static, Result<Box<dyn Source>, Reason>>;

    /// As [`Opener::open`], but the feed is empty if it still has that `ETag`.
    fn open_if_changed(
        &self,
        spec: &Arc<Spec>,
        position: Option<&Position>,
        _etag: Option<&str>,
    ) -> BoxFuture<'static, Result<Box<dyn Source>, Reason>> {
        self.open(spec, position)
    }
}
