//! Decompresses the messages of a Kafka batch. `krafka` does this only together with decoding all of them, which can
//! take 32 times as much memory.

use std::io::Read;

use bytes::Bytes;
use krafka::Compression as BatchCompression;
use tenure_codec::compression::decompress_message;
use tenure_core::flow::spec::Compression;

/// Java clients write this header, two version numbers, and then Snappy blocks that each start with their length.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_HEADER_BYTES: usize = 16;

/// Returns the decompressed bytes, or an error if they are invalid or longer than `limit`.
pub(super) fn decompress(format: BatchCompression, bytes: Bytes, limit: usize) -> Result<Bytes, String> {
    let as_message = |format| {
        decompress_message(format, &bytes, limit.try_into().unwrap_or(u32::MAX)).map_err(|it| it.error.to_string())
    };
    Ok(Bytes::from(match format {
        BatchCompression::None => return Ok(bytes),
        BatchCompression::Gzip => as_message(Compression::Gzip)?,
        BatchCompression::Zstd => as_message(Compression::Zstd)?,
        BatchCompression::Lz4 => lz4(&bytes, limit)?,
        BatchCompression::Snappy => snappy(&bytes, limit)?,
        other => return Err(format!("the compression {other:?} is not supported")),
    }))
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
