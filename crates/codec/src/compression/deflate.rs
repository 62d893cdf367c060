//! The deflate format, with the zlib wrapper (RFC 1950) or without it (RFC 1951). Senders use the name for both.

use flate2::{Decompress, FlushDecompress, Status};

use super::{Cause, FormatDecoder};

/// The amount of output that one step makes room for.
const STEP_OUTPUT_BYTES: usize = 32 * 1024;

/// Decodes a series of deflate streams.
#[derive(Default)]
pub(super) struct Streams {
    /// The decoder of the current stream, or `None` between streams.
    stream: Option<Decompress>,
}

impl FormatDecoder for Streams {
    fn decode(&mut self, input: &mut &[u8], output: &mut Vec<u8>) -> Result<(), Cause> {
        let stream = match (&mut self.stream, input.first()) {
            (Some(stream), _) => stream,
            (stream @ None, Some(first)) => stream.insert(Decompress::new(starts_zlib_header(*first))),
            (None, None) => return Ok(()),
        };
        output.reserve_exact(STEP_OUTPUT_BYTES);
        let before = stream.total_in();
        let status = stream.decompress_vec(input, output, FlushDecompress::None);
        *input = &input[(stream.total_in() - before) as usize..];
        if status.map_err(|_| Cause::Corrupt)? == Status::StreamEnd {
            self.stream = None;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), Cause> {
        if self.stream.is_some() { Err(Cause::Truncated) } else { Ok(()) }
    }
}

/// Whether a stream that starts with `byte` has the zlib wrapper. Without the wrapper, such a byte would start a stored
/// block whose padding bits are not zero, and encoders do not write that.
fn starts_zlib_header(byte: u8) -> bool {
    byte & 0x8f == 0x08
}
