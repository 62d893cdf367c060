//! Decompresses what a connection delivers, before the `hello` steps, the automatic replies and the codec see it.

use std::task::{Context, Poll, ready};

use tenure_codec::compression::{Decompressor, MessageDecompressor, RejectedMessage, max_message_bytes};
use tenure_connector::source::{Chunk, End, Source};
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{Codec, Compression},
};
use tenure_net::socket::FeedSocket;

use crate::duplex::{DuplexSource, Outgoing};

/// Wraps a connection whose upstream compresses its data. The connection is read only once everything that it has
/// delivered has been decompressed, so backpressure reaches the upstream.
pub(crate) struct Decompressed {
    line: Box<dyn DuplexSource>,
    unit: Unit,
    /// How and why the connection ended. This is reported after the data that arrived before the end.
    ending: Option<(End, Reason)>,
}

/// What the upstream compresses as a unit.
enum Unit {
    Stream(Decompressor),
    Message { format: Compression, limit: u32, current: Option<MessageDecompressor> },
}

impl Decompressed {
    pub(crate) fn new(line: Box<dyn DuplexSource>, format: Compression, codec: &Codec) -> Decompressed {
        let unit = if line.has_messages() {
            Unit::Message { format, limit: max_message_bytes(codec), current: None }
        } else {
            Unit::Stream(Decompressor::for_feed(format, codec))
        };
        Decompressed { line, unit, ending: None }
    }

    /// Passes on the next piece of decompressed data. Returns false if there is none without reading the connection.
    fn poll_deliver(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<bool, Reason>> {
        match &mut self.unit {
            Unit::Stream(stream) => match ready!(stream.poll_step(cx)) {
                Ok(Some([])) => {}
                Ok(Some(bytes)) => take(Chunk { bytes, end: End::Open }),
                Ok(None) => return Poll::Ready(Ok(false)),
                Err(error) => return Poll::Ready(Err(Reason::new(Code::SourceFailed, error.to_string()))),
            },
            Unit::Message { current, .. } => {
                let Some(message) = current else { return Poll::Ready(Ok(false)) };
                let decompressed = ready!(message.poll(cx));
                *current = None;
                take(match &decompressed {
                    Ok(bytes) => Chunk { bytes, end: End::Record },
                    Err(RejectedMessage { error, start }) => Chunk { bytes: start, end: End::Undecodable(*error) },
                });
            }
        }
        Poll::Ready(Ok(true))
    }

    /// Reads from the connection once.
    fn poll_read(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<()> {
        let (unit, mut end) = (&mut self.unit, End::Open);
        let read = ready!(self.line.poll_next(cx, &mut |chunk| match unit {
            Unit::Stream(stream) => {
                stream.push(chunk.bytes);
                end = chunk.end;
            }
            Unit::Message { format, limit, current } => {
                if chunk.end == End::Record && !is_plain_text(chunk.bytes, *format) {
                    *current = Some(MessageDecompressor::new(*format, chunk.bytes, *limit));
                } else {
                    take(chunk);
                }
            }
        }));
        self.ending = read.err().map(|reason| (end, reason));
        Poll::Ready(())
    }

    /// Returns the reason for the end of the connection, taking into account whether the compressed stream is complete.
    fn finish(&mut self, end: End, reason: Reason, take: &mut dyn FnMut(Chunk<'_>)) -> Reason {
        let Unit::Stream(stream) = &mut self.unit else { return reason };
        let Err(error) = stream.finish() else {
            take(Chunk { bytes: &[], end });
            return reason;
        };
        if error.is_truncated() && end != End::Open {
            take(Chunk { bytes: &[], end: End::Closed });
        }
        // An endless stream is always truncated when its connection is lost. After a clean end, however, truncation is
        // an error of the upstream, and a finite flow must not count as completed.
        let code = if error.is_truncated() && end != End::Record { reason.code } else { Code::SourceFailed };
        Reason::new(code, format!("{}; {error}", reason.detail))
    }
}

impl Source for Decompressed {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        // Send replies and keepalives even while there is a backlog to decompress.
        if self.ending.is_none()
            && let Poll::Ready(Err(reason)) = self.line.poll_flush(cx)
        {
            self.ending = Some((End::Open, reason));
        }
        if ready!(self.poll_deliver(cx, take))? {
            return Poll::Ready(Ok(()));
        }
        if let Some((end, reason)) = self.ending.take() {
            return Poll::Ready(Err(self.finish(end, reason, take)));
        }
        ready!(self.poll_read(cx, take));
        self.poll_deliver(cx, take).map_ok(drop)
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.line.poll_close(cx)
    }

    fn needs_polling(&self) -> bool {
        self.line.needs_polling()
    }

    fn socket(&mut self) -> Option<&mut FeedSocket> {
        self.line.socket()
    }
}

impl DuplexSource for Decompressed {
    fn send(&mut self, outgoing: Outgoing) {
        self.line.send(outgoing);
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Reason>> {
        self.line.poll_flush(cx)
    }

    fn has_messages(&self) -> bool {
        self.line.has_messages()
    }
}

/// Whether a message is text that is not compressed. Many upstreams compress only their data, and send errors and pongs
/// as they are.
///
/// The headers of gzip and zstd are not valid UTF-8. A short deflate message can be, but it then contains a control
/// character.
fn is_plain_text(message: &[u8], format: Compression) -> bool {
    let is_control = |byte: &u8| *byte < b' ' && !b"\t\n\r\x1e".contains(byte);
    std::str::from_utf8(message).is_ok() && !(format == Compression::Deflate && message.iter().any(is_control))
}
