//! Decompresses streams and messages, as a step between any source and its codec. Does no I/O.
//!
//! Compressed input is untrusted: a few bytes can stand for gigabytes. All work is therefore done in steps of bounded
//! size, and the caller decides when to take the next step.

use std::{
    fmt,
    task::{Context, Poll},
};

use tenure_document::flow::spec::{Codec, Compression};

use self::record_limit::RecordLimit;
use crate::record::MAX_REJECTED_BYTES;
pub use crate::record::max_message_bytes;

mod deflate;
mod gzip;
mod record_limit;
#[cfg(test)]
mod tests;
mod zstd;

/// Maximum number of compressed bytes that one step reads. Input such as empty blocks takes time but yields no output.
const MAX_STEP_INPUT_BYTES: usize = 16 * 1024;
/// Number of consecutive steps after which a task yields to the other tasks on its thread.
const STEPS_PER_POLL: u8 = 16;

/// Why data could not be decompressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DecompressError {
    format: Compression,
    cause: Cause,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cause {
    WrongFormat,
    Corrupt,
    WrongChecksum,
    Truncated,
    WindowTooLarge,
    NeedsDictionary,
    /// The message exceeds this limit, in bytes.
    TooLarge(u32),
    /// No record ended within this many MiB.
    EndlessRecord(u32),
}

impl DecompressError {
    /// True if the data may be valid, but exceeds a size limit once it is decompressed.
    pub fn is_too_large(&self) -> bool {
        matches!(self.cause, Cause::TooLarge(_) | Cause::EndlessRecord(_))
    }

    /// True if the data was valid as far as it went, but its end is missing.
    pub fn is_truncated(&self) -> bool {
        self.cause == Cause::Truncated
    }
}

impl fmt::Display for DecompressError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format = self.format;
        write!(f, "cannot decompress the {format} data: ")?;
        match self.cause {
            Cause::WrongFormat => write!(f, "a {format} header is missing; check which compression the sender uses"),
            Cause::Corrupt => f.write_str("it is corrupt, or in another format"),
            Cause::WrongChecksum => f.write_str("it is corrupt, because its checksum or length does not match"),
            Cause::Truncated => f.write_str("it is truncated"),
            Cause::WindowTooLarge => write!(
                f,
                "it needs a window of more than {} MiB; the sender must compress without --long or --ultra",
                zstd::MAX_WINDOW_BYTES >> 20
            ),
            Cause::NeedsDictionary => f.write_str("it needs a dictionary, and dictionaries are not supported"),
            Cause::TooLarge(limit) => write!(f, "it expands to more than {limit} bytes, the limit for one message"),
            Cause::EndlessRecord(limit) => write!(
                f,
                "it expands to more than {limit} MiB without the end of a record; check the codec's `framing` and \
                 `max_line`"
            ),
        }
    }
}

impl std::error::Error for DecompressError {}

/// The decoder of one compression format.
trait FormatDecoder: Send {
    /// Consumes some of `input`, and appends at most about 128 KiB to `output`. Does at least one of the two, unless
    /// `input` is empty and all output has been returned.
    fn decode(&mut self, input: &mut &[u8], output: &mut Vec<u8>) -> Result<(), Cause>;

    /// Checks that the data may end here.
    fn finish(&mut self) -> Result<(), Cause>;
}

/// Decompresses a stream. Its memory use does not depend on the compression ratio, and everything that the sender has
/// flushed is available without further input.
pub struct Decompressor {
    format: Compression,
    decoder: Box<dyn FormatDecoder>,
    input: Vec<u8>,
    /// The number of bytes of `input` that have been decoded.
    consumed: usize,
    /// The output of the latest step.
    output: Vec<u8>,
    /// The error that ended the stream. It is reported after the output that preceded it.
    failure: Option<Cause>,
    record_limit: Option<RecordLimit>,
    /// The number of steps since the task last yielded or needed input.
    steps: u8,
}

impl Decompressor {
    /// Creates a decompressor whose output may have any length.
    pub fn new(format: Compression) -> Decompressor {
        Decompressor::with_max_output(format, None)
    }

    /// Creates a decompressor for a caller that stops once the output exceeds `limit` bytes. It accepts a zstd window
    /// of any size, because a window never holds more than the output so far.
    pub fn for_limited_output(format: Compression, limit: u32) -> Decompressor {
        Decompressor::with_max_output(format, Some(limit))
    }

    fn with_max_output(format: Compression, max_output: Option<u32>) -> Decompressor {
        let decoder: Box<dyn FormatDecoder> = match format {
            Compression::Gzip => Box::<gzip::Members>::default(),
            Compression::Deflate => Box::<deflate::Streams>::default(),
            Compression::Zstd => Box::new(zstd::Frames::new(max_output)),
        };
        let (input, output) = (Vec::new(), Vec::new());
        Decompressor { format, decoder, input, consumed: 0, output, failure: None, record_limit: None, steps: 0 }
    }

    /// Creates a decompressor for a feed that `codec` reads. It fails if a record seems never to end, because skipping
    /// such a record would cost the sender almost nothing and keep this node busy indefinitely.
    pub fn for_feed(format: Compression, codec: &Codec) -> Decompressor {
        Decompressor { record_limit: Some(RecordLimit::new(codec)), ..Decompressor::new(format) }
    }

    /// Adds compressed bytes. To keep memory bounded, call this only after [`Decompressor::step`] has returned `None`.
    pub fn push(&mut self, input: &[u8]) {
        self.input.extend_from_slice(input);
    }

    /// Returns the next piece of output, which may be empty, or `None` if more input is needed.
    ///
    /// # Errors
    /// Fails if the data is invalid. All later calls then fail in the same way.
    pub fn step(&mut self) -> Result<Option<&[u8]>, DecompressError> {
        if self.advance()? {
            return Ok(Some(&self.output));
        }
        // Free the buffers, because the feed may now be idle for a long time.
        (self.input, self.consumed, self.output, self.steps) = (Vec::new(), 0, Vec::new(), 0);
        Ok(None)
    }

    /// Like [`Decompressor::step`], but regularly yields to other tasks. The runtime cannot enforce that, because a
    /// long series of steps involves no I/O.
    pub fn poll_step(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<&[u8]>, DecompressError>> {
        if self.should_yield(cx) { Poll::Pending } else { Poll::Ready(self.step()) }
    }

    /// Checks that the stream is complete. Call this at the end of the input, once [`Decompressor::step`] has returned
    /// `None`. A stream without any bytes counts as complete.
    ///
    /// # Errors
    /// Fails if the stream is truncated, or if its last checksum is wrong.
    pub fn finish(&mut self) -> Result<(), DecompressError> {
        if self.failure.is_none() {
            self.failure = self.decoder.finish().err();
        }
        self.failure.map_or(Ok(()), |cause| Err(self.error(cause)))
    }

    /// Replaces `output` with the next piece. Returns false if more input is needed.
    fn advance(&mut self) -> Result<bool, DecompressError> {
        self.output.clear();
        if let Some(cause) = self.failure {
            return Err(self.error(cause));
        }
        let available = (self.input.len() - self.consumed).min(MAX_STEP_INPUT_BYTES);
        let mut input = &self.input[self.consumed..][..available];
        let decoded = self.decoder.decode(&mut input, &mut self.output);
        self.consumed += available - input.len();
        let within_limit = self.record_limit.as_mut().map_or(Ok(()), |limit| limit.count(&self.output));
        self.failure = decoded.and(within_limit).err();
        Ok(input.len() < available || !self.output.is_empty() || self.failure.is_some())
    }

    /// Counts a step. Returns true, after arranging for the task to be polled again, if the task should yield first.
    fn should_yield(&mut self, cx: &Context<'_>) -> bool {
        self.steps = (self.steps + 1) % (STEPS_PER_POLL + 1);
        if self.steps == 0 {
            cx.waker().wake_by_ref();
        }
        self.steps == 0
    }

    fn error(&self, cause: Cause) -> DecompressError {
        DecompressError { format: self.format, cause }
    }
}

/// A message that could not be decompressed.
#[derive(PartialEq, Eq, Debug)]
pub struct RejectedMessage {
    /// Why the message was rejected.
    pub error: DecompressError,
    /// The start of the decompressed message, or of the message as it arrived if nothing could be decompressed.
    pub start: Vec<u8>,
}

/// Decompresses one complete message, and stops as soon as the message exceeds a limit.
pub struct MessageDecompressor {
    stream: Decompressor,
    output: Vec<u8>,
    limit: u32,
}

impl MessageDecompressor {
    /// Starts to decompress one message.
    pub fn new(format: Compression, message: &[u8], limit: u32) -> MessageDecompressor {
        let mut stream = Decompressor::for_limited_output(format, limit);
        stream.push(message);
        MessageDecompressor { stream, output: Vec::new(), limit }
    }

    /// Returns the decompressed message, and yields to other tasks while a large message is being decompressed.
    pub fn poll(&mut self, cx: &Context<'_>) -> Poll<Result<Vec<u8>, RejectedMessage>> {
        while !self.stream.should_yield(cx) {
            if let Some(result) = self.step() {
                return Poll::Ready(result);
            }
        }
        Poll::Pending
    }

    /// Takes one step, and returns the result if it was the last.
    fn step(&mut self) -> Option<Result<Vec<u8>, RejectedMessage>> {
        let ended = match self.stream.advance() {
            Ok(true) => {
                let (piece, room) = (&self.stream.output, self.limit as usize - self.output.len());
                self.output.extend_from_slice(&piece[..piece.len().min(room)]);
                if piece.len() <= room {
                    return None;
                }
                Err(self.stream.error(Cause::TooLarge(self.limit)))
            }
            Ok(false) => self.stream.finish(),
            Err(error) => Err(error),
        };
        let output = std::mem::take(&mut self.output);
        Some(match ended {
            Ok(()) => Ok(output),
            Err(error) => {
                // Prefer the decompressed bytes: an operator can read them, and secrets in them can be redacted.
                let kept = if output.is_empty() { &self.stream.input } else { &output };
                Err(RejectedMessage { error, start: kept[..kept.len().min(MAX_REJECTED_BYTES)].to_vec() })
            }
        })
    }
}

/// Decompresses a complete message to at most `limit` bytes. This can take a while, so call it on a blocking thread.
///
/// # Errors
/// Fails if the message is invalid or too large. The rest of the message is then not decompressed.
pub fn decompress_message(format: Compression, message: &[u8], limit: u32) -> Result<Vec<u8>, RejectedMessage> {
    let mut decompressor = MessageDecompressor::new(format, message, limit);
    loop {
        if let Some(result) = decompressor.step() {
            return result;
        }
    }
}
