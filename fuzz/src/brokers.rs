//! The decoders for message brokers: any bytes give the same frames in any chunks, and use little memory.

use std::{fmt::Debug, io::Write};

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        ApiVersionsResponse, FetchResponse, ListOffsetsResponse, MetadataResponse, OffsetForLeaderEpochResponse,
        SaslAuthenticateResponse, SaslHandshakeResponse,
    },
    protocol::{Decodable, HeaderVersion},
};
use tenure_document::flow::spec::MqttVersion;
use tenure_sources::{
    broker_data::InvalidBrokerData,
    kafka::{batches::FetchedBatches, responses},
    mqtt::packets::MqttCodec,
    nats::frames::NatsDecoder,
    tunnel::WebSocketTunnel,
};

use crate::draw::Draw;

const MAX_MESSAGE_BYTES: usize = 100;
/// The message size limit, plus the room that the decoders allow for headers.
const MAX_BUFFERED_BYTES: usize = MAX_MESSAGE_BYTES + 256 * 1024;

/// Returns the frames up to and including the first error.
fn frames<T>(
    data: &[u8],
    chunk: usize,
    mut decode: impl FnMut(&mut BytesMut) -> Result<Option<T>, InvalidBrokerData>,
) -> Vec<Result<T, InvalidBrokerData>> {
    let (mut input, mut frames) = (BytesMut::new(), Vec::new());
    for bytes in data.chunks(chunk) {
        input.extend_from_slice(bytes);
        while let Some(frame) = decode(&mut input).transpose() {
            frames.push(frame);
            if frames.last().is_some_and(Result::is_err) {
                return frames;
            }
        }
        assert!(input.len() <= MAX_BUFFERED_BYTES);
    }
    frames
}

fn check<T: PartialEq + Debug, D>(
    mut draw: Draw<'_>,
    new: impl Fn() -> D,
    decode: fn(&mut D, &mut BytesMut) -> Result<Option<T>, InvalidBrokerData>,
) {
    let (chunk, data) = (usize::from(draw.byte()) + 1, draw.rest());
    let [whole, chunked] = [usize::MAX, chunk].map(|chunk| {
        let mut decoder = new();
        frames(data, chunk, |input| decode(&mut decoder, input))
    });
    assert_eq!(whole, chunked);
}

pub(crate) fn mqtt_packets(data: &[u8]) {
    for version in [MqttVersion::V5, MqttVersion::V311] {
        check(Draw::new(data), || MqttCodec::new(version, MAX_MESSAGE_BYTES), MqttCodec::decode);
    }
}

pub(crate) fn websocket_tunnel(data: &[u8]) {
    let mut draw = Draw::new(data);
    let (chunk, data) = (usize::from(draw.byte()) + 1, draw.rest());
    let [whole, chunked] = [usize::MAX, chunk].map(|chunk| {
        let (mut tunnel, mut input, mut output) = (WebSocketTunnel::default(), BytesMut::new(), Vec::new());
        let outcome = data.chunks(chunk).try_for_each(|bytes| tunnel.receive(bytes, &mut input, &mut output));
        assert!(input.len() <= data.len() && output.len() <= 3 * data.len());
        (outcome, input, output.len(), tunnel.has_closed())
    });
    assert_eq!(whole, chunked);
}

pub(crate) fn tunnel_seeds() -> Vec<Vec<u8>> {
    vec![b"\0\x02\x02ab\x89\x01p\x80\x7e\0\x01c\x8a\0\x88\x02\x03\xe8".into()]
}

pub(crate) fn nats_frames(data: &[u8]) {
    check(Draw::new(data), || NatsDecoder::new(MAX_MESSAGE_BYTES), NatsDecoder::decode);
}

/// Returns a batch at offset 0 that has a valid length and checksum, so that `body` reaches the decoder.
fn kafka_batch(body: &[u8]) -> Vec<u8> {
    let (length, checksum) = ((body.len() as u32 + 9).to_be_bytes(), crc32c::crc32c(body).to_be_bytes());
    [&[0; 8][..], &length, &[0, 0, 0, 0, 2], &checksum, body].concat()
}

/// Like [`kafka_batch`], for the formats 0 and 1. The first byte of `body` is the format.
fn old_kafka_batch(body: &[u8]) -> Vec<u8> {
    let mut checksum = flate2::Crc::new();
    checksum.update(body);
    [&[0; 8][..], &(body.len() as u32 + 4).to_be_bytes(), &checksum.sum().to_be_bytes(), body].concat()
}

/// Returns the number of committed messages, or `None` after an error.
fn kafka_messages(bytes: Vec<u8>) -> Option<usize> {
    let size = bytes.len();
    let (mut batches, mut count) = (FetchedBatches::new(0, bytes.into(), [(0, 0)].into()).ok()?, 0);
    while batches.next_batch(MAX_BUFFERED_BYTES).ok()? {
        while let Some(record) = batches.next_record().ok()? {
            assert!(record.headers().count() <= MAX_BUFFERED_BYTES.max(size));
            count += 1;
        }
    }
    Some(count)
}

pub(crate) fn kafka_batches(data: &[u8]) {
    kafka_messages(data.to_vec());
    kafka_messages(old_kafka_batch(data));
    let batch = kafka_batch(data);
    let with_partial = [&batch[..], &batch[..batch.len() - 1]].concat();
    assert_eq!(kafka_messages(batch), kafka_messages(with_partial), "a partial batch at the end changes nothing");
}

pub(crate) fn kafka_seeds() -> Vec<Vec<u8>> {
    let record = b"\x1a\0\0\0\x02k\x04{}\x02\x02h\x02v";
    let body = |attributes: u8, records: &[u8]| [&[0, attributes][..], &[0; 37], &[1], records].concat();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(record).expect("memory");
    let zstd = zstd::encode_all(&record[..], 1).expect("memory");
    let snappy = [&b"\x0e\x34"[..], record].concat();
    let seeds = vec![body(0, record), body(1, &gzip.finish().expect("memory")), body(2, &snappy), body(4, &zstd)];
    assert!(seeds.iter().all(|seed| kafka_messages(kafka_batch(seed)) == Some(1)), "the seeds are valid");
    seeds
}

/// The first byte chooses the request, and the second its version. The fuzzer limits the size of each allocation.
pub(crate) fn kafka_responses(data: &[u8]) {
    is_kafka_response(data);
}

fn is_kafka_response(data: &[u8]) -> bool {
    fn decodes<R: Decodable + HeaderVersion>(body: &[u8], version: i16) -> bool {
        let decode = |correlation_id: i32| {
            let bytes = Bytes::from([&[0, 0, 0, 7], body].concat());
            responses::decode::<R>(bytes, version, correlation_id).is_ok()
        };
        assert!(!decode(8), "a response belongs to one request");
        decode(7)
    }
    let [request, version, body @ ..] = data else { return false };
    let decoders = [
        decodes::<ApiVersionsResponse>,
        decodes::<FetchResponse>,
        decodes::<ListOffsetsResponse>,
        decodes::<MetadataResponse>,
        decodes::<OffsetForLeaderEpochResponse>,
        decodes::<SaslAuthenticateResponse>,
        decodes::<SaslHandshakeResponse>,
    ];
    decoders[usize::from(*request) % decoders.len()](body, (version % 14).into())
}

pub(crate) fn kafka_response_seeds() -> Vec<Vec<u8>> {
    // Zeros are a response without errors or elements. In the newer versions, 1 is the length of an empty array.
    let seeds = vec![
        [&[0, 0][..], &[0; 6]].concat(),
        [&[1, 4][..], b"\0\0\0\0\0\0\0\x01\0\x01t\0\0\0\x01", &[0; 30]].concat(),
        [&[1, 13][..], &[0; 11], &[2], &[7; 16], &[2], &[0; 30], &[1, 0, 0, 0, 0, 1, 0, 0, 0]].concat(),
        [&[2, 2][..], &[0; 8]].concat(),
        [&[3, 4][..], &[0; 18]].concat(),
        [&[3, 12][..], &[0; 5], &[1, 0, 0, 0, 0, 0, 1, 0]].concat(),
        [&[4, 3][..], &[0; 8]].concat(),
        [&[5, 1][..], &[0; 16]].concat(),
        [&[6, 1][..], &[0; 6]].concat(),
    ];
    assert_eq!(seeds.iter().position(|seed| !is_kafka_response(seed)), None, "the seeds are valid");
    seeds
}

pub(crate) fn mqtt_seeds() -> Vec<Vec<u8>> {
    vec![
        b"\0\x20\x06\x01\0\x03\x13\0\x0a\x90\x04\0\x01\0\x01\x32\x0f\0\x01t\0\x07\x07\x26\0\x01a\0\x01b{}\xd0\0\xe0\x01\x8e".into(),
        b"\x02\x20\x02\0\0\x90\x03\0\x01\x80\x33\x07\0\x01t\0\x07{}\x30\xff\xff\xff\x7f".into(),
    ]
}

pub(crate) fn nats_seeds() -> Vec<Vec<u8>> {
    vec![
        b"\0INFO {\"nonce\":\"n\"}\r\n+OK\r\nPING\r\nMSG a.b 2 $JS.ACK.S.c.1.2.3.4.5 2\r\n{}\r\n-ERR 'Slow Consumer'\r\n".into(),
        b"\x04HMSG a 2 22 24\r\nNATS/1.0 100\r\nA: \xf6\r\n\r\n{}\r\nPONG\r\nMSG a 1 4000000000\r\n".into(),
    ]
}
