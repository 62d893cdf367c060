//! Decompresses the messages of a Kafka batch, up to a limit.

use std::io::Read;

use bytes::Bytes;
use tenure_codec::compression::decompress_message;
use tenure_document::flow::spec::Compression;

/// Java clients write this header, two version numbers, and then Snappy blocks that each start with their length.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_HEADER_BYTES: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchCompression {
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl BatchCompression {
    /// Reads the low three bits of a batch's attributes.
    pub(super) fn of(attributes: u8) -> Result<BatchCompression, &'static str> {
        use BatchCompression::{Gzip, Lz4, None, Snappy, Zstd};
        [None, Gzip, Snappy, Lz4, Zstd].get(usize::from(attributes & 7)).copied().ok_or("it has an unknown compression")
    }
}

/// Returns the decompressed bytes, or an error if they are invalid or longer than `limit`.
pub(super) fn decompress(format: BatchCompression, bytes: Bytes, limit: usize) -> Result<Bytes, String> {
    let out = match format {
        BatchCompression::None => return Ok(bytes),
        BatchCompression::Gzip => message(Compression::Gzip, &bytes, limit),
        BatchCompression::Zstd => message(Compression::Zstd, &bytes, limit),
        BatchCompression::Lz4 => lz4(&bytes, limit),
        BatchCompression::Snappy => snappy(&bytes, limit),
    };
    out.map(Bytes::from).map_err(|why| format!("{why}; if it is too large, raise the codec's `max_line`"))
}

/// Accepts a zstd window of any size, unlike the decoder for streams. From level 20, even a tiny batch declares a
/// window of 32 MiB or more.
fn message(format: Compression, bytes: &[u8], limit: usize) -> Result<Vec<u8>, String> {
    decompress_message(format, bytes, limit.try_into().unwrap_or(u32::MAX)).map_err(|it| it.error.to_string())
}

fn lz4(bytes: &[u8], limit: usize) -> Result<Vec<u8>, String> {
    let (mut out, mut decoder) = (Vec::new(), lz4_flex::frame::FrameDecoder::new(bytes).take(limit as u64 + 1));
    check_size(decoder.read_to_end(&mut out).map_err(|error| error.to_string())?, limit)?;
    Ok(out)
}

fn snappy(bytes: &[u8], limit: usize) -> Result<Vec<u8>, String> {
    let mut out = Vec::new();
    let mut add = |block: &[u8]| {
        let (start, length) = (out.len(), snap::raw::decompress_len(block).map_err(|error| error.to_string())?);
        out.resize(check_size(start + length, limit)?, 0);
        snap::raw::Decoder::new().decompress(block, &mut out[start..]).map_err(|error| error.to_string())
    };
    let Some(mut rest) = bytes.get(XERIAL_HEADER_BYTES..).filter(|_| bytes.starts_with(XERIAL_MAGIC)) else {
        return add(bytes).map(|_| out);
    };
    while let Some((length, blocks)) = rest.split_first_chunk() {
        let split =
            blocks.split_at_checked(u32::from_be_bytes(*length) as usize).ok_or("a Snappy block is incomplete")?;
        add(split.0)?;
        rest = split.1;
    }
    Ok(out)
}

fn check_size(size: usize, limit: usize) -> Result<usize, String> {
    if size <= limit { Ok(size) } else { Err(format!("it decompresses to more than {limit} bytes")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK_BYTES: usize = 128 * 1024;

    /// Returns a zstd frame that declares a window of 1 TiB. Each of its `blocks` repeats `x` 128 Ki times.
    fn frame(blocks: usize) -> Vec<u8> {
        [&b"\x28\xb5\x2f\xfd\0\xf0"[..], &b"\x02\0\x10x".repeat(blocks), b"\x01\0\0"].concat()
    }

    #[test]
    fn the_zstd_size_limit_applies_to_the_decompressed_output() {
        let zstd = |bytes: &[u8], limit| decompress(BatchCompression::Zstd, Bytes::copy_from_slice(bytes), limit);
        let frames = [frame(1), b"\x50\x2a\x4d\x18\x03\0\0\0abc".to_vec(), frame(2)].concat();
        assert!(zstd(&frames, 3 * BLOCK_BYTES) == Ok(vec![b'x'; 3 * BLOCK_BYTES].into()));
        for (bytes, limit) in [(&frames, 3 * BLOCK_BYTES - 1), (&frame(1_000_000), 100)] {
            let error = zstd(bytes, limit).err().unwrap_or_default();
            assert!(error.contains(&format!("more than {limit} bytes")), "{error}");
        }
        assert!(zstd(&frames[..frames.len() - 1], 3 * BLOCK_BYTES).is_err());
    }
}
