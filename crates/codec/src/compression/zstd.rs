//! The Zstandard format (RFC 8878).
//!
//! The library decodes only complete headers and blocks, so this module collects each of them first.
//!
//! The library also holds back a whole window of output, usually 2 MiB, until a frame ends. A live feed flushes small
//! blocks within one endless frame, so its records would be delayed for hours. [`Frame`] avoids the delay by presenting
//! every block as the last of its frame, and by copying the output without removing it from the window.

use std::{hash::Hasher as _, io};

use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder, errors::FrameDecoderError};
use twox_hash::XxHash64;

use super::{Cause, FormatDecoder};

/// Maximum size of a frame's window in a stream. This is the limit that RFC 9659 sets for HTTP, and it admits all
/// compression levels up to 19.
pub(super) const MAX_WINDOW_BYTES: u64 = 8 * 1024 * 1024;
/// Maximum size of a block, both compressed and decompressed.
const MAX_BLOCK_BYTES: usize = 128 * 1024;

const FRAME_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The offset of the descriptor in a frame's header. The descriptor determines which fields follow it.
const DESCRIPTOR_OFFSET: usize = 4;
const SINGLE_SEGMENT_FLAG: u8 = 0x20;
const CHECKSUM_FLAG: u8 = 0x04;
const SKIPPABLE_HEADER_BYTES: usize = 8;
const BLOCK_HEADER_BYTES: usize = 3;
const LAST_BLOCK_FLAG: u8 = 0x01;
/// The type of a block that consists of one byte, which is repeated.
const RUN_LENGTH_BLOCK: u32 = 1;
const CHECKSUM_BYTES: usize = 4;

/// Decodes a series of frames, and ignores skippable frames.
pub(super) struct Frames {
    /// Maximum size of a window, in bytes.
    max_window: u64,
    expected: Part,
    /// The bytes of the expected part that have arrived so far.
    buffer: Vec<u8>,
}

/// The parts of the format.
#[derive(Default)]
enum Part {
    #[default]
    Header,
    /// The remaining bytes of a skippable frame.
    Skipped(usize),
    Block(Box<Frame>),
    /// The checksum of a frame, with the value that it must have.
    Checksum(u32),
}

impl Frames {
    pub(super) fn new(max_window: u64) -> Frames {
        Frames { max_window, expected: Part::Header, buffer: Vec::new() }
    }
}

impl FormatDecoder for Frames {
    fn decode(&mut self, input: &mut &[u8], output: &mut Vec<u8>) -> Result<(), Cause> {
        if let Part::Skipped(remaining) = self.expected {
            let skipped = remaining.min(input.len());
            *input = &input[skipped..];
            self.expected = Part::skip(remaining - skipped);
            return Ok(());
        }
        while let missing @ 1.. = self.expected.length(&self.buffer)? - self.buffer.len() {
            if input.is_empty() {
                return Ok(());
            }
            let (more, rest) = input.split_at(missing.min(input.len()));
            self.buffer.extend_from_slice(more);
            *input = rest;
        }
        self.expected =
            std::mem::take(&mut self.expected).decode(std::mem::take(&mut self.buffer), self.max_window, output)?;
        Ok(())
    }

    fn finish(&mut self) -> Result<(), Cause> {
        if matches!(self.expected, Part::Header) && self.buffer.is_empty() { Ok(()) } else { Err(Cause::Truncated) }
    }
}

impl Part {
    fn skip(bytes: usize) -> Part {
        if bytes == 0 { Part::Header } else { Part::Skipped(bytes) }
    }

    /// Returns the length of this part, or a lower bound if `start` is too short to determine the length.
    fn length(&self, start: &[u8]) -> Result<usize, Cause> {
        match (self, start) {
            (Part::Header, [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]) => Ok(SKIPPABLE_HEADER_BYTES),
            (Part::Header, [_, _, _, _, ..]) if !start.starts_with(&FRAME_MAGIC) => Err(Cause::WrongFormat),
            (Part::Header, [_, _, _, _, descriptor, ..]) => {
                let window = usize::from(descriptor & SINGLE_SEGMENT_FLAG == 0);
                let dictionary = [0, 1, 2, 4][usize::from(descriptor & 3)];
                Ok(DESCRIPTOR_OFFSET + 1 + window + dictionary + content_size_bytes(*descriptor))
            }
            (Part::Header, _) => Ok(DESCRIPTOR_OFFSET + 1),
            (Part::Block(_), [a, b, c, ..]) => {
                let header = u32::from_le_bytes([*a, *b, *c, 0]);
                let size = if header >> 1 & 3 == RUN_LENGTH_BLOCK { 1 } else { (header >> 3) as usize };
                if size <= MAX_BLOCK_BYTES { Ok(BLOCK_HEADER_BYTES + size) } else { Err(Cause::Corrupt) }
            }
            (Part::Block(_), _) => Ok(BLOCK_HEADER_BYTES),
            (Part::Checksum(_), _) => Ok(CHECKSUM_BYTES),
            (Part::Skipped(remaining), _) => Ok(*remaining),
        }
    }

    /// Decodes the complete `bytes` of this part, and returns the part that follows.
    fn decode(self, bytes: Vec<u8>, max_window: u64, output: &mut Vec<u8>) -> Result<Part, Cause> {
        match (self, &bytes[..]) {
            (Part::Header, &[0x50..=0x5f, _, _, _, a, b, c, d]) => {
                Ok(Part::skip(u32::from_le_bytes([a, b, c, d]) as usize))
            }
            (Part::Header, _) => Ok(Part::Block(Box::new(Frame::new(bytes, max_window)?))),
            (Part::Block(mut frame), _) => {
                let is_last = bytes[0] & LAST_BLOCK_FLAG != 0;
                frame.read_block(bytes, output)?;
                if is_last { frame.end() } else { Ok(Part::Block(frame)) }
            }
            (Part::Checksum(expected), bytes) if bytes != expected.to_le_bytes() => Err(Cause::WrongChecksum),
            (Part::Checksum(_) | Part::Skipped(_), _) => Ok(Part::Header),
        }
    }
}

/// Returns the length of the header field that declares the size of a frame's content.
fn content_size_bytes(descriptor: u8) -> usize {
    [usize::from(descriptor & SINGLE_SEGMENT_FLAG != 0), 2, 4, 8][usize::from(descriptor >> 6)]
}

/// The state of one frame between its blocks.
struct Frame {
    decoder: FrameDecoder,
    window: usize,
    /// The hash of the output so far, if the frame ends with a checksum.
    hash: Option<XxHash64>,
    /// The length of the output so far.
    length: u64,
    declared_length: Option<u64>,
}

impl Frame {
    fn new(mut header: Vec<u8>, max_window: u64) -> Result<Frame, Cause> {
        let descriptor = header[DESCRIPTOR_OFFSET];
        // The library would expect a checksum after each block that is marked as the last.
        header[DESCRIPTOR_OFFSET] &= !CHECKSUM_FLAG;
        // A new decoder allocates memory as its output grows. A reused one would allocate the entire window at once.
        let mut decoder = FrameDecoder::new();
        decoder.set_max_window_size(max_window);
        decoder.init(&header[..]).map_err(|error| match error {
            FrameDecoderError::WindowSizeTooBig { .. } => Cause::WindowTooLarge,
            FrameDecoderError::DictNotProvided { .. } => Cause::NeedsDictionary,
            _ => Cause::Corrupt,
        })?;
        let window = if descriptor & SINGLE_SEGMENT_FLAG != 0 {
            decoder.content_size() as usize
        } else {
            let (exponent, eighths) = (header[DESCRIPTOR_OFFSET + 1] >> 3, header[DESCRIPTOR_OFFSET + 1] & 7);
            (8 + usize::from(eighths)) << (7 + exponent)
        };
        let hash = (descriptor & CHECKSUM_FLAG != 0).then(|| XxHash64::with_seed(0));
        let declared_length = (content_size_bytes(descriptor) > 0).then(|| decoder.content_size());
        Ok(Frame { decoder, window, hash, length: 0, declared_length })
    }

    fn read_block(&mut self, mut block: Vec<u8>, output: &mut Vec<u8>) -> Result<(), Cause> {
        self.trim_history()?;
        let (history, start) = (self.decoder.can_collect(), output.len());
        block[0] |= LAST_BLOCK_FLAG;
        self.decode(&block[..])?;
        self.decoder.collect_to_writer(Peek { from: history, output }).map_err(|_| Cause::Corrupt)?;
        let new = &output[start..];
        if history + new.len() != self.decoder.can_collect() || new.len() > MAX_BLOCK_BYTES {
            output.truncate(start);
            return Err(Cause::Corrupt);
        }
        self.hash.iter_mut().for_each(|hash| hash.write(new));
        self.length += new.len() as u64;
        if self.declared_length.is_some_and(|declared| self.length > declared) { Err(Cause::Corrupt) } else { Ok(()) }
    }

    /// Drops the output that later blocks can no longer refer to, once enough of it has accumulated.
    ///
    /// The library keeps its output in a ring buffer, and [`Peek`] can see only the part before the wrap-around. The
    /// buffer is therefore emptied completely, and the window is restored in the form of uncompressed blocks. Such
    /// blocks do not affect the entropy tables or the recent offsets.
    fn trim_history(&mut self) -> Result<(), Cause> {
        if self.decoder.can_collect() < self.window + (self.window / 2).max(MAX_BLOCK_BYTES) {
            return Ok(());
        }
        let history = self.decoder.collect().unwrap_or_default();
        for block in history[history.len().saturating_sub(self.window)..].chunks(MAX_BLOCK_BYTES) {
            let header = ((block.len() as u32) << 3 | u32::from(LAST_BLOCK_FLAG)).to_le_bytes();
            self.decode(io::Read::chain(&header[..BLOCK_HEADER_BYTES], block))?;
        }
        Ok(())
    }

    fn decode(&mut self, block: impl io::Read) -> Result<(), Cause> {
        self.decoder.decode_blocks(block, BlockDecodingStrategy::UptoBlocks(1)).map(drop).map_err(|_| Cause::Corrupt)
    }

    /// Returns the part that follows the frame's last block.
    fn end(&self) -> Result<Part, Cause> {
        if self.declared_length.is_some_and(|declared| self.length != declared) {
            return Err(Cause::WrongChecksum);
        }
        Ok(self.hash.as_ref().map_or(Part::Header, |hash| Part::Checksum(hash.finish() as u32)))
    }
}

/// A writer that copies the bytes from an offset onwards, but accepts none, so that they stay in the library's buffer.
struct Peek<'o> {
    from: usize,
    output: &'o mut Vec<u8>,
}

impl io::Write for Peek<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.extend_from_slice(bytes.get(self.from..).unwrap_or_default());
        Ok(0)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
