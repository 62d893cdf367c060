//! Tests of the three formats, as streams and as messages.

use std::{
    io::{Read as _, Write},
    task::Waker,
};

use ::zstd::{Encoder, bulk};
use flate2::{
    GzBuilder, read,
    write::{DeflateEncoder, GzEncoder, ZlibEncoder},
};
use serde_json::json;

use super::*;

const LEVEL: flate2::Compression = flate2::Compression::fast();
/// The header of a zstd frame with a window of 128 KiB and no checksum.
const ZSTD_HEADER: [u8; 6] = [0x28, 0xb5, 0x2f, 0xfd, 0, 7 << 3];

/// Returns `data` in every supported encoding.
fn encodings(data: &[u8]) -> [(Compression, Vec<u8>); 4] {
    let (mut gzip, mut zlib, mut raw) = (Vec::new(), Vec::new(), Vec::new());
    GzBuilder::new().filename("feed").extra(*b"extra").read(data, LEVEL).read_to_end(&mut gzip).unwrap();
    read::ZlibEncoder::new(data, LEVEL).read_to_end(&mut zlib).unwrap();
    read::DeflateEncoder::new(data, LEVEL).read_to_end(&mut raw).unwrap();
    let mut zstd = Encoder::new(Vec::new(), 1).unwrap();
    zstd.include_checksum(true).and_then(|()| zstd.write_all(data)).unwrap();
    let zstd = zstd.finish().unwrap();
    [(Compression::Gzip, gzip), (Compression::Deflate, zlib), (Compression::Deflate, raw), (Compression::Zstd, zstd)]
}

fn lines(count: usize) -> Vec<u8> {
    (0..count).flat_map(|n| format!("{{\"seq\":{},\"page\":{}}}\n", n % 150, n / 3000).into_bytes()).collect()
}

/// Returns a zstd block that repeats `byte` 128 Ki times.
fn zstd_run(byte: u8) -> [u8; 4] {
    [0x02, 0x00, 0x10, byte]
}

/// Returns everything that `input` makes available.
fn feed(decompressor: &mut Decompressor, input: &[u8]) -> Result<Vec<u8>, Cause> {
    let mut output = Vec::new();
    decompressor.push(input);
    while let Some(piece) = decompressor.step().map_err(|error| error.cause)? {
        assert!(piece.len() <= 128 * 1024, "a step returned {} bytes", piece.len());
        output.extend_from_slice(piece);
    }
    Ok(output)
}

fn stream(format: Compression, input: &[u8], chunk: usize) -> Result<Vec<u8>, Cause> {
    let mut decompressor = Decompressor::new(format);
    let pieces: Result<Vec<_>, _> = input.chunks(chunk).map(|chunk| feed(&mut decompressor, chunk)).collect();
    let output = pieces?.concat();
    decompressor.finish().map(|()| output).map_err(|error| error.cause)
}

#[test]
fn concatenated_compressed_streams_are_decompressed_as_one_stream() {
    let data = lines(8000);
    for ((format, one), (_, empty)) in encodings(&data).into_iter().zip(encodings(b"")) {
        let input = [&one[..], &empty, &one].concat();
        for chunk in [1, 7, 1000, usize::MAX] {
            assert!(stream(format, &input, chunk) == Ok(data.repeat(2)), "{format} in chunks of {chunk}");
        }
    }
}

#[test]
fn padding_and_skippable_frames_are_ignored() {
    let [(_, gzip), .., (_, zstd)] = encodings(b"a");
    let skippable = b"\x5f\x2a\x4d\x18\x03\0\0\0abc\x50\x2a\x4d\x18\0\0\0\0";
    for chunk in [1, 100] {
        assert_eq!(stream(Compression::Gzip, &[&gzip[..], &[0; 512]].concat(), chunk).unwrap(), b"a");
        assert_eq!(stream(Compression::Zstd, &[skippable, &zstd[..], skippable].concat(), chunk).unwrap(), b"a");
    }
}

#[test]
fn flushed_data_is_available_without_further_input() {
    fn check<E: Write>(format: Compression, mut encoder: E, written: fn(&mut E) -> &mut Vec<u8>) {
        let mut decompressor = Decompressor::new(format);
        for data in [lines(1), lines(9000), vec![b'x'; 64 * 1024], lines(2)] {
            encoder.write_all(&data).and_then(|()| encoder.flush()).unwrap();
            assert!(feed(&mut decompressor, &std::mem::take(written(&mut encoder))) == Ok(data), "{format}");
        }
    }
    check(Compression::Gzip, GzEncoder::new(Vec::new(), LEVEL), GzEncoder::get_mut);
    check(Compression::Deflate, ZlibEncoder::new(Vec::new(), LEVEL), ZlibEncoder::get_mut);
    check(Compression::Deflate, DeflateEncoder::new(Vec::new(), LEVEL), DeflateEncoder::get_mut);
    check(Compression::Zstd, Encoder::new(Vec::new(), 1).unwrap(), Encoder::get_mut);

    let mut decompressor = Decompressor::new(Compression::Zstd);
    assert_eq!(feed(&mut decompressor, &ZSTD_HEADER).unwrap(), b"");
    for _ in 0..5 {
        assert_eq!(feed(&mut decompressor, b"\x18\0\0ab\n").unwrap(), b"ab\n");
        assert_eq!(feed(&mut decompressor, &zstd_run(b'x')).unwrap().len(), 128 * 1024);
    }
}

/// The file is `lines(20_000)`, compressed with `zstd -19 --zstd=wlog=12`. Its blocks refer to earlier blocks, also
/// across the points at which the window wraps around, and the frame ends with a checksum.
#[test]
fn a_zstd_frame_that_is_much_longer_than_its_window_size_is_decompressed_correctly() {
    for chunk in [1, usize::MAX] {
        assert!(stream(Compression::Zstd, include_bytes!("small_window.zst"), chunk) == Ok(lines(20_000)));
    }
}

#[test]
fn compressed_input_that_is_truncated_at_any_byte_is_an_error() {
    for (format, input) in encodings(&lines(20)) {
        assert_eq!(stream(format, b"", 1), Ok(Vec::new()));
        for length in 1..input.len() {
            assert_eq!(stream(format, &input[..length], 5), Err(Cause::Truncated), "{format}, {length} bytes");
        }
    }
}

#[test]
fn a_decompression_error_names_its_cause() {
    let [(_, gzip), (_, zlib), _, (_, zstd)] = encodings(&lines(20));
    let flipped = |input: &[u8]| [&input[..input.len() - 1], &[!input[input.len() - 1]]].concat();
    for (format, input, cause) in [
        (Compression::Gzip, flipped(&gzip), Cause::WrongChecksum),
        (Compression::Gzip, [flipped(&gzip), gzip.clone()].concat(), Cause::WrongChecksum),
        (Compression::Gzip, zstd.clone(), Cause::WrongFormat),
        (Compression::Gzip, [&gzip[..], b"{}"].concat(), Cause::WrongFormat),
        (Compression::Deflate, flipped(&zlib), Cause::Corrupt),
        (Compression::Deflate, gzip.clone(), Cause::Corrupt),
        (Compression::Zstd, flipped(&zstd), Cause::WrongChecksum),
        (Compression::Zstd, gzip, Cause::WrongFormat),
        (Compression::Zstd, b"\x28\xb5\x2f\xfd\x00\x69".to_vec(), Cause::WindowTooLarge),
        (Compression::Zstd, b"\x28\xb5\x2f\xfd\x01\x00\x07".to_vec(), Cause::NeedsDictionary),
        (Compression::Zstd, b"\x28\xb5\x2f\xfd\x20\x02\x09\0\0a".to_vec(), Cause::Corrupt),
        (Compression::Zstd, [&ZSTD_HEADER[..], &[0xf8, 0xff, 0xff]].concat(), Cause::Corrupt),
    ] {
        assert_eq!(stream(format, &input, 3), Err(cause), "{format}: {}", input.escape_ascii());
    }
}

#[test]
fn a_message_is_rejected_if_its_decompressed_size_exceeds_the_limit() {
    let data = lines(5000);
    for (format, input) in encodings(&data) {
        assert!(decompress_message(format, &input, data.len() as u32).unwrap() == data, "{format}");
        // The invalid end shows that decompression stops at the limit.
        let input = [&input[..], &input, b"\xff\xff\xff\xff"].concat();
        let rejected = decompress_message(format, &input, data.len() as u32 - 1).unwrap_err();
        assert!(rejected.error.is_too_large() && rejected.start == data[..data.len() - 1], "{}", rejected.error);
        assert_eq!(decompress_message(format, b"\xff\xfe\xfd\xfc", 100).unwrap_err().start, b"\xff\xfe\xfd\xfc");
    }
}

#[test]
fn the_size_limit_of_a_zstd_message_applies_to_its_decompressed_size() {
    const BLOCK_BYTES: u32 = 128 * 1024;
    // The frames declare windows of 128 MiB and 1 TiB.
    for window in [0x88, 0xf0] {
        let frame = |blocks| [&ZSTD_HEADER[..5], &[window], &zstd_run(b'x').repeat(blocks), b"\x01\0\0"].concat();
        let message = decompress_message(Compression::Zstd, &[frame(1), frame(2)].concat(), 3 * BLOCK_BYTES);
        assert!(message == Ok(vec![b'x'; 3 * BLOCK_BYTES as usize]));
        let rejected = decompress_message(Compression::Zstd, &frame(100_000), BLOCK_BYTES).unwrap_err();
        assert_eq!(rejected.error.cause, Cause::TooLarge(BLOCK_BYTES));
        assert_eq!(stream(Compression::Zstd, &frame(1), 100), Err(Cause::WindowTooLarge));
    }
}

#[test]
fn a_zstd_message_that_declares_a_huge_content_size_is_rejected_with_its_start() {
    let frame = [&b"\x28\xb5\x2f\xfd\xe0"[..], &(1u64 << 40).to_le_bytes(), &zstd_run(b'x').repeat(9)].concat();
    let rejected = decompress_message(Compression::Zstd, &frame, 3).unwrap_err();
    assert_eq!((rejected.error.cause, &rejected.start[..]), (Cause::TooLarge(3), &b"xxx"[..]));
    assert_eq!(stream(Compression::Zstd, &frame, 100), Err(Cause::WindowTooLarge));
}

#[test]
fn a_zstd_message_with_a_large_window_can_refer_back_to_its_first_byte() {
    let start = lines(100);
    let data = [&start[..], &vec![b'x'; 1000 * 1024], &start].concat();
    let mut encoder = Encoder::new(Vec::new(), 1).unwrap();
    encoder.window_log(25).and_then(|()| encoder.long_distance_matching(true)).unwrap();
    encoder.write_all(&data).unwrap();
    let frame = encoder.finish().unwrap();
    assert_eq!(stream(Compression::Zstd, &frame, 100), Err(Cause::WindowTooLarge));
    assert!(decompress_message(Compression::Zstd, &frame, data.len() as u32) == Ok(data));
}

#[test]
fn the_zstd_blocks_before_an_error_are_returned() {
    let input = [&ZSTD_HEADER[..], b"\x18\0\0ab\n\x18\0\0cd\n\xff\xff\xff"].concat();
    let rejected = decompress_message(Compression::Zstd, &input, 100).unwrap_err();
    assert_eq!((rejected.error.cause, &rejected.start[..]), (Cause::Corrupt, &b"ab\ncd\n"[..]));
}

/// `zstdcat` has dropped the end of such frames: <https://github.com/facebook/zstd/issues/3602>.
#[test]
fn an_unfinished_zstd_frame_yields_all_of_its_blocks_and_counts_as_truncated() {
    let (data, mut encoder) = (lines(30_000), Encoder::new(Vec::new(), 1).unwrap());
    encoder.write_all(&data).and_then(|()| encoder.flush()).unwrap();
    let rejected = decompress_message(Compression::Zstd, encoder.get_ref(), u32::MAX).unwrap_err();
    assert!(rejected.error.is_truncated() && rejected.start == data, "{}", rejected.error);
}

/// Other decoders have failed on a skippable frame that is larger than their buffer, or that follows a large frame:
/// <https://github.com/facebook/zstd/issues/904> and <https://github.com/DataDog/zstd/issues/129>.
#[test]
fn a_large_skippable_frame_is_ignored_before_and_after_a_large_zstd_frame() {
    let skippable = [&b"\x5e\x2a\x4d\x18"[..], &300_000u32.to_le_bytes(), &vec![0xff; 300_000]].concat();
    let data = vec![0; 1_000_001];
    let input = [&skippable[..], &bulk::compress(&data, 1).unwrap(), &skippable].concat();
    assert_eq!(stream(Compression::Zstd, &skippable, 1000), Ok(Vec::new()));
    assert!(stream(Compression::Zstd, &input, 1000) == Ok(data.clone()));
    assert!(decompress_message(Compression::Zstd, &input, data.len() as u32) == Ok(data));
}

/// The frame declares 48 bytes, and its block has more: <https://github.com/facebook/zstd/issues/1606>.
#[test]
fn a_zstd_block_that_exceeds_the_declared_content_size_is_corrupt() {
    let frame = [&b"\x28\xb5\x2f\xfd\x20\x30"[..], &zstd_run(b'0')].concat();
    assert_eq!(stream(Compression::Zstd, &frame, 100), Err(Cause::Corrupt));
}

#[test]
fn an_idle_zstd_stream_can_be_polled_any_number_of_times() {
    let mut decompressor = Decompressor::new(Compression::Zstd);
    for input in [&ZSTD_HEADER[..]].into_iter().chain([&b""[..]; 100]) {
        assert_eq!(feed(&mut decompressor, input).unwrap(), b"");
    }
    assert_eq!(feed(&mut decompressor, b"\x18\0\0ab\n").unwrap(), b"ab\n");
}

#[test]
fn decompression_fails_if_a_single_record_grows_without_limit() {
    let outcome = |settings, round: &[[u8; 4]]| {
        let codec = serde_json::from_value(json!({ "ndjson": settings })).unwrap();
        let mut limit = RecordLimit::new(&codec);
        let pieces: Vec<_> = round.iter().map(|piece| piece.repeat(32 * 1024)).collect();
        pieces.iter().cycle().take(520).try_for_each(|piece| limit.count(piece))
    };
    assert_eq!(outcome(json!({}), &[*b"xxxx"]), Err(Cause::EndlessRecord(64)));
    assert_eq!(outcome(json!({}), &[*b"\r\n \0"]), Err(Cause::EndlessRecord(64)));
    assert_eq!(outcome(json!({}), &[*b"xxxx", *b"\n\n\n\n"]), Ok(()));
    assert_eq!(outcome(json!({ "max_line": 20 << 20 }), &[*b"xxxx"]), Ok(()));
    assert_eq!(outcome(json!({ "framing": { "delimiter": "|" } }), &[*b"xxx\n"]), Err(Cause::EndlessRecord(64)));
}

#[test]
fn a_long_decompression_yields_to_other_tasks() {
    let bomb = [&ZSTD_HEADER[..], &zstd_run(b'x').repeat(100)].concat();
    let mut cx = Context::from_waker(Waker::noop());
    assert!(MessageDecompressor::new(Compression::Zstd, &bomb, u32::MAX).poll(&cx).is_pending());
    let mut decompressor = Decompressor::new(Compression::Zstd);
    decompressor.push(&bomb);
    assert_eq!((0..100).position(|_| decompressor.poll_step(&mut cx).is_pending()), Some(STEPS_PER_POLL.into()));
}
