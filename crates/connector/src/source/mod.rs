//! The contract of a source, which reads the bytes of a feed from its upstream.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use encoding_rs::Encoding;
use futures_util::future::BoxFuture;
use tenure_codec::{conversion::Converter, record::Position};
use tenure_document::{
    flow::{Reason, Spec, reason::Code, spec::Document},
    id::FlowId,
};
pub use tenure_net::oauth2::{ROTATION_TIMEOUT, RefreshTokenStore, RotationOutcome, TokenRotation};
use tenure_net::{download::Download, socket::FeedSocket};
use tenure_system::keyring::KeySource;

pub use self::{
    messages::{MessageContent, MessageSource, SourceMessage},
    report::{ProblemChange, SourceReport},
    secrets::{SourceSecrets, with_converter},
};

mod messages;
mod report;
pub mod sealed_records;
pub mod secrets;

/// Timeout for opening a source, including name resolution and handshakes. It is also the default for `hello_timeout`.
pub const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The text encoding that [`Source::charset`] returns.
pub type SourceCharset = Encoding;

/// An open feed. It is polled rather than awaited, so that an idle feed needs neither a future nor a read buffer.
pub trait Source: Send {
    /// Passes the available data to `take`.
    ///
    /// `Ready(Ok)` means that more data may be available immediately. `Pending` means that the task of `cx` will be
    /// woken when there is more. After an error the feed has ended, and the source must not be polled again. No data is
    /// lost if the source is not polled for a while.
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>>;

    /// Like [`Source::poll_next`], but also passes each message that an `answers` rule consumes to `answered`. A type
    /// that wraps another source must forward this method.
    fn poll_with_answered(
        &mut self,
        cx: &mut Context<'_>,
        take: &mut dyn FnMut(Chunk<'_>),
        _answered: &mut dyn FnMut(&[u8]),
    ) -> Poll<Result<(), Reason>> {
        self.poll_next(cx, take)
    }

    /// Closes the source gracefully. Returns `Ready` once the upstream has had time to react. Dropping a source instead
    /// closes it immediately.
    fn poll_close(&mut self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// Returns the source's message interface, if it has one. The pipeline then uses that interface instead of
    /// [`Source::poll_next`]. A type that wraps another source must forward this method.
    fn messages(&mut self) -> Option<&mut dyn MessageSource> {
        None
    }

    /// Returns the replies that wait for a commit, if the source can have any. A type that wraps another source must
    /// forward this method, unless the records are not going to be stored.
    fn held_replies(&mut self) -> Option<&mut dyn HeldReplies> {
        None
    }

    /// Receives the position that the sink now holds, for keepalives and replies that contain it. A type that wraps
    /// another source must forward this method.
    fn position_committed(&mut self, _position: Option<&Position>) {}

    /// Returns what the source has observed since the previous call. A type that wraps another source must forward this
    /// method.
    fn take_report(&mut self) -> SourceReport {
        SourceReport::default()
    }

    /// Returns how the response ended, which affects the next request. Call this after the source has ended.
    fn ending(&self) -> Ending {
        Ending::default()
    }

    /// Returns the text encoding that the source declared, unless it is UTF-8.
    fn charset(&self) -> Option<&'static Encoding> {
        None
    }

    /// Returns the converter for the source's binary messages. See [`with_converter`].
    fn converter(&self) -> Option<Arc<dyn Converter>> {
        None
    }

    /// Returns the secrets that the source was opened with. Upstreams may echo them in error messages.
    fn secrets(&self) -> Option<SourceSecrets> {
        None
    }

    /// True if the upstream expects replies or keepalives, which are sent only while the source is polled.
    fn needs_polling(&self) -> bool {
        false
    }

    /// Returns the source's socket, if a poller can watch it in place of the runtime. A type that wraps another source
    /// must forward this method.
    fn socket(&mut self) -> Option<&mut FeedSocket> {
        None
    }
}

/// The replies with which a source of bytes acknowledges messages once their records are committed.
pub trait HeldReplies {
    /// Returns the number of replies to the messages that the source has delivered, including the released replies.
    fn total(&self) -> u64;

    /// Lets the source send the first `total` replies, when it is next polled or closed.
    fn release(&mut self, total: u64);
}

/// How an HTTP response ended.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ending {
    /// True if the response was complete. The next request can then be made without restarting the flow.
    pub is_complete: bool,
    /// The server reported that nothing has changed since the previous response (304).
    pub is_unchanged: bool,
    /// The server refused the requested page, so the response is the first page.
    pub has_started_over: bool,
    /// The delay that an event stream asked clients to wait before each reconnect.
    pub retry: Option<Duration>,
    /// The `ETag` of a complete response to a poll.
    pub etag: Option<Box<str>>,
}

/// A piece of a feed's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Chunk<'a> {
    /// The data. Chunk boundaries are arbitrary unless `end` says otherwise.
    pub bytes: &'a [u8],
    /// Whether a record or the feed ends with this chunk.
    pub end: End,
}

/// Indicates whether a chunk is the end of a record, the end of the feed, or neither.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// The chunk ends at an arbitrary point, and more data may follow.
    Open,
    /// A record ends here even without a line break, because a message is complete or the feed ended cleanly.
    Record,
    /// The feed has ended, but it is unknown whether the upstream finished or was killed. The last record is accepted
    /// only if it is certainly complete.
    Closed,
    /// The feed has ended in the middle of a record, and the upstream will not send that record again.
    Broken,
    /// The bytes are the start of a message that was too long to receive. Contains the message's full length.
    Oversized(u64),
    /// The bytes are the start of a message that could not be decompressed.
    Undecodable(tenure_codec::compression::DecompressError),
    /// The bytes are not data, but a position that arrived without a record. For a source that follows links, they are
    /// the link of the page that comes next in the feed, which is stored only together with that page.
    Position,
    /// Like the link of [`End::Position`], but the page that follows is the last one, and the next poll starts at the
    /// link.
    PollStart,
}

/// The result of [`Opener::converter`].
pub type ConverterLoading = BoxFuture<'static, Result<Option<Arc<dyn Converter>>, Reason>>;

/// Opens sources. Implemented by the real connectors and by the simulator.
pub trait Opener: Send + Sync {
    /// Checks that this node has the resources for one more flow. Called before anything is opened for the flow,
    /// including its sink.
    ///
    /// # Errors
    /// Returns the reason why the flow has to wait.
    fn room(&self) -> Result<(), Reason> {
        Ok(())
    }

    /// Makes the flow's later requests use the [renewable token](Document::has_renewable_token) in `latest`, and
    /// [its protections](Spec::protected_like). `None` forgets the flow.
    fn replace_document(&self, _flow: &FlowId, _latest: Option<Arc<Spec>>) {}

    /// Checks that this node has the secrets, files and command that the flow's source needs. Connects to nothing.
    fn check(&self, _spec: &Arc<Spec>) -> BoxFuture<'static, Result<(), Reason>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Checks that this node can reach the flow's upstream, or its proxy. The upstream must not see a connection.
    fn probe(&self, _spec: &Arc<Spec>) -> BoxFuture<'static, Result<(), Reason>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns the secrets of the flow's source without opening it. Fails if [`Opener::check`] does.
    fn secrets(&self, spec: &Arc<Spec>) -> BoxFuture<'static, Result<SourceSecrets, Reason>> {
        let (check, spec) = (self.check(spec), Arc::clone(spec));
        Box::pin(async move {
            check.await?;
            SourceSecrets::of(&spec).await
        })
    }

    /// Returns the keys with which rejected records are sealed, if they contain secrets.
    fn keys(&self) -> Option<&dyn KeySource> {
        None
    }

    /// Returns the reason why opening the flow's source is delayed, such as a connection rate limit. Waiting for the
    /// upstream's response does not count as a delay.
    fn blocker(&self, _document: &Document) -> Option<Reason> {
        None
    }

    /// Connects, performs any handshake, and sends the flow's `hello` with `position` filled in. The future is
    /// short-lived, so its memory is freed once the source is open.
    fn open(
        &self,
        spec: &Arc<Spec>,
        position: Option<&Position>,
    ) -> BoxFuture<'static, Result<Box<dyn Source>, Reason>>;

    /// Like [`Opener::open`], but returns an empty feed if the resource still has the given `ETag`.
    fn open_if_changed(
        &self,
        spec: &Arc<Spec>,
        position: Option<&Position>,
        _etag: Option<&str>,
    ) -> BoxFuture<'static, Result<Box<dyn Source>, Reason>> {
        self.open(spec, position)
    }

    /// Returns the converter for the flow's messages if its codec needs one, without opening the source. The converter
    /// has the schemas of `messages`.
    fn converter(&self, _spec: &Arc<Spec>, _messages: Vec<Bytes>) -> ConverterLoading {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Sends the request of the flow's `http` source, and returns the response with its body unparsed. This is how a
    /// flow with the `bytes` codec opens its source.
    fn download(&self, _spec: &Arc<Spec>) -> BoxFuture<'static, Result<Download, Reason>> {
        let detail = "the codec bytes requires an http source";
        Box::pin(std::future::ready(Err(Reason::new(Code::SourceFailed, detail))))
    }
}
