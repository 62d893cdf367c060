//! Compressed streams and messages, in any chunks.

use std::io::Read as _;

use flate2::read::{DeflateEncoder, GzEncoder, ZlibEncoder};
use tenure_codec::compression::{DecompressError, Decompressor, decompress_message};
use tenure_document::flow::spec::Compression;

use crate::draw::Draw;

/// The encodings that the first byte of an input selects. Deflate occurs with and without the zlib wrapper.
const FORMATS: [Compression; 4] = [Compression::Gzip, Compression::Deflate, Compression::Deflate, Compression::Zstd];
/// The amount of output after which a stream is abandoned. It is several times the size of a zstd block.
const MAX_OUTPUT_BYTES: usize = 512 * 1024;
const MAX_STEP_BYTES: usize = 128 * 1024;

/// The input is an encoding, a flag, four chunk sizes and the data. With the flag, the data is compressed first and
/// must come back unchanged. Without it, the data is decompressed as it is.
pub(crate) fn decompression(data: &[u8]) {
    let mut draw = Draw::new(data);
    let (encoding, is_round_trip) = (draw.below(FORMATS.len()), draw.chance(32));
    let sizes = draw.u32().to_le_bytes().map(|size| usize::from(size) + 1);
    let (format, data) = (FORMATS[encoding], draw.rest());
    if !is_round_trip {
        compare(format, data, &sizes);
        return;
    }
    let (first, second) = data[..data.len().min(MAX_OUTPUT_BYTES)].split_at(sizes[0].min(data.len()));
    let input = [compress(encoding, first), compress(encoding, second)].concat();
    assert_eq!(compare(format, &input, &sizes), Some([first, second].concat()), "a round trip changes nothing");
}

/// Checks that neither the chunk sizes nor the mode affect the result. Returns the output if the input is valid.
fn compare(format: Compression, input: &[u8], sizes: &[usize]) -> Option<Vec<u8>> {
    let (whole, whole_end) = stream(format, input, &[usize::MAX]);
    let (pieces, pieces_end) = stream(format, input, sizes);
    let common = whole.len().min(pieces.len());
    assert!(whole[..common] == pieces[..common], "chunk boundaries do not change the output");
    let message = decompress_message(format, input, MAX_OUTPUT_BYTES as u32);
    if whole.len().max(pieces.len()) > MAX_OUTPUT_BYTES {
        assert!(message.is_err(), "a message above the limit is rejected");
        return None;
    }
    assert_eq!(whole_end, pieces_end, "chunk boundaries do not change the outcome");
    assert_eq!(whole_end.err(), message.as_ref().err().map(|rejected| rejected.error), "a message is a short stream");
    let message = message.ok()?;
    assert!(message == whole && message == pieces, "valid input has one output");
    Some(message)
}

fn stream(format: Compression, mut input: &[u8], sizes: &[usize]) -> (Vec<u8>, Result<(), DecompressError>) {
    let (mut decompressor, mut output, mut sizes) =
        (Decompressor::for_limited_output(format, MAX_OUTPUT_BYTES as u32), Vec::new(), sizes.iter().cycle());
    let end = loop {
        match decompressor.step() {
            Ok(Some(_)) if output.len() > MAX_OUTPUT_BYTES => break Ok(()),
            Ok(Some(piece)) => {
                assert!(piece.len() <= MAX_STEP_BYTES, "a step returned {} bytes", piece.len());
                output.extend_from_slice(piece);
            }
            Ok(None) if input.is_empty() => break decompressor.finish(),
            Ok(None) => {
                let (chunk, rest) = input.split_at(sizes.next().map_or(1, |size| input.len().min(*size)));
                decompressor.push(chunk);
                input = rest;
            }
            Err(error) => break Err(error),
        }
    };
    (output, end)
}

fn compress(encoding: usize, data: &[u8]) -> Vec<u8> {
    let (mut output, level) = (Vec::new(), flate2::Compression::fast());
    let written = match encoding {
        0 => GzEncoder::new(data, level).read_to_end(&mut output),
        1 => ZlibEncoder::new(data, level).read_to_end(&mut output),
        2 => DeflateEncoder::new(data, level).read_to_end(&mut output),
        _ => return zstd::encode_all(data, 1).expect("compressing into memory cannot fail"),
    };
    written.expect("compressing into memory cannot fail");
    output
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let seed = |encoding: usize, flag: u8, data: &[u8]| [&[encoding as u8, flag, 0, 6, 90, 255], data].concat();
    let text: String = (0..40).map(|seq| format!("{{\"seq\":{seq},\"name\":\"sensor-{}\"}}\n", seq % 7)).collect();
    let mut seeds = Vec::new();
    for encoding in 0..FORMATS.len() {
        seeds.push(seed(encoding, 0, text.as_bytes()));
        seeds.push(seed(encoding, 255, &compress(encoding, text.as_bytes()).repeat(2)));
        seeds.push(seed(encoding, 255, &compress(encoding, &vec![b'x'; 2 * MAX_OUTPUT_BYTES])));
    }
    // A skippable frame and a frame with a single segment, and a frame of the reference encoder with a small window.
    seeds.push(seed(3, 255, b"\x50\x2a\x4d\x18\x01\0\0\0x\x28\xb5\x2f\xfd\x20\x01\x09\0\0a"));
    seeds.push(seed(3, 255, include_bytes!("../../crates/codec/src/compression/small_window.zst")));
    seeds
}
