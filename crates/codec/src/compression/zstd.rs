//! The Zstandard format (RFC 8878).

use zstd::zstd_safe::{
    BLOCKSIZE_MAX, DCtx, DParameter, ErrorCode, FrameHeaderStatus, InBuffer, OutBuffer, get_frame_header,
    is_error_kind, zstd_sys::ZSTD_ErrorCode,
};

use super::{Cause, FormatDecoder};

/// Maximum size of a frame's window in a stream. This is the limit that RFC 9659 sets for HTTP, and it admits all
/// compression levels up to 19.
pub(super) const MAX_WINDOW_BYTES: u64 = 8 * 1024 * 1024;
/// The binary logarithms of the smallest window of the format, and of the largest window of the library.
const MIN_WINDOW_LOG: u32 = 10;
const MAX_WINDOW_LOG: u32 = 31;

const FRAME_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The offset of the descriptor in a frame's header. The size of the window follows it.
const DESCRIPTOR_OFFSET: usize = 4;
const WINDOW_OFFSET: usize = 5;
/// Set in the descriptor if the header omits the size of the window, because it equals the size of the content.
const SINGLE_SEGMENT_FLAG: u8 = 0x20;

/// Decodes a series of frames, and ignores skippable frames.
pub(super) struct Frames {
    /// The binary logarithm of the largest window to allocate.
    window_log: u32,
    /// Whether a frame that declares a larger window is decoded with a smaller one, instead of being rejected.
    shrinks_windows: bool,
    /// The bytes of the next frame's header that have arrived so far.
    header: Vec<u8>,
    /// The decoder of the current frame. It is dropped with its window when the frame ends.
    frame: Option<DCtx<'static>>,
}

impl Frames {
    /// Without `max_output`, windows are limited to [`MAX_WINDOW_BYTES`]. With it, a frame may declare any window. The
    /// library would allocate all of it, but a block cannot refer to more than the output so far.
    pub(super) fn new(max_output: Option<u32>) -> Frames {
        // The caller notices the limit only after the block that exceeds it.
        let window = max_output.map_or(MAX_WINDOW_BYTES, |limit| u64::from(limit) + u64::from(BLOCKSIZE_MAX));
        let window_log = window.next_power_of_two().ilog2().min(MAX_WINDOW_LOG);
        Frames { window_log, shrinks_windows: max_output.is_some(), header: Vec::new(), frame: None }
    }

    /// Collects a frame's header, and starts to decode the frame once the header is complete.
    fn read_header(&mut self, input: &mut &[u8]) -> Result<(), Cause> {
        let largest_window = ((self.window_log - MIN_WINDOW_LOG) << 3) as u8;
        let window = loop {
            let missing = match get_frame_header(&self.header).map_err(cause)? {
                FrameHeaderStatus::Complete(header) => break header.windowSize,
                FrameHeaderStatus::Incomplete { .. } if input.is_empty() => return Ok(()),
                FrameHeaderStatus::Incomplete { src_size } => src_size - self.header.len(),
            };
            let (more, rest) = input.split_at(missing.min(input.len()));
            self.header.extend_from_slice(more);
            *input = rest;
            if self.shrinks_windows && self.declares_window() {
                self.header[WINDOW_OFFSET] = self.header[WINDOW_OFFSET].min(largest_window);
            }
        };
        if self.shrinks_windows && window > 1 << self.window_log {
            // Only a single segment can still be too large.
            self.header[DESCRIPTOR_OFFSET] &= !SINGLE_SEGMENT_FLAG;
            self.header.insert(WINDOW_OFFSET, largest_window);
        }
        let mut frame = DCtx::create();
        frame.set_parameter(DParameter::WindowLogMax(self.window_log)).map_err(cause)?;
        let has_ended = consume(&mut frame, &mut &std::mem::take(&mut self.header)[..])?;
        self.frame = (!has_ended).then_some(frame);
        Ok(())
    }

    /// True if the header so far includes the size of a window.
    fn declares_window(&self) -> bool {
        self.header.len() > WINDOW_OFFSET
            && self.header.starts_with(&FRAME_MAGIC)
            && self.header[DESCRIPTOR_OFFSET] & SINGLE_SEGMENT_FLAG == 0
    }
}

impl FormatDecoder for Frames {
    fn decode(&mut self, input: &mut &[u8], output: &mut Vec<u8>) -> Result<(), Cause> {
        // The library fails after several calls without progress.
        if input.is_empty() {
            return Ok(());
        }
        let Some(frame) = &mut self.frame else { return self.read_header(input) };
        // A call that fails reports none of its output. Reading and writing are therefore separate calls, so that an
        // error cannot discard the valid blocks before it.
        if consume(frame, input)? {
            self.frame = None;
            return Ok(());
        }
        output.reserve_exact(BLOCKSIZE_MAX as usize);
        let start = output.len();
        frame
            .decompress_stream(&mut OutBuffer::around_pos(output, start), &mut InBuffer::around(&[]))
            .map_err(cause)?;
        Ok(())
    }

    fn finish(&mut self) -> Result<(), Cause> {
        if self.frame.is_none() && self.header.is_empty() { Ok(()) } else { Err(Cause::Truncated) }
    }
}

/// Consumes `input` up to the end of the first block that has output, which stays in the decoder. Returns true if the
/// frame has ended instead. The library leaves a frame's last byte in `input` for as long as it holds output.
fn consume(frame: &mut DCtx<'_>, input: &mut &[u8]) -> Result<bool, Cause> {
    let mut buffer = InBuffer::around(input);
    let missing = frame.decompress_stream(&mut OutBuffer::around(&mut [0; 0][..]), &mut buffer).map_err(cause)?;
    *input = &input[buffer.pos()..];
    Ok(missing == 0)
}

fn cause(code: ErrorCode) -> Cause {
    let known = [
        (ZSTD_ErrorCode::ZSTD_error_prefix_unknown, Cause::WrongFormat),
        (ZSTD_ErrorCode::ZSTD_error_checksum_wrong, Cause::WrongChecksum),
        (ZSTD_ErrorCode::ZSTD_error_frameParameter_windowTooLarge, Cause::WindowTooLarge),
        (ZSTD_ErrorCode::ZSTD_error_dictionary_wrong, Cause::NeedsDictionary),
    ];
    known.into_iter().find(|(kind, _)| is_error_kind(code, *kind)).map_or(Cause::Corrupt, |(_, cause)| cause)
}
