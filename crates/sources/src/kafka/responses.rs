//! Decodes a broker's responses with a limit on the memory that they take. It does no I/O.
//!
//! `kafka-protocol` reserves room for an array if the input has at least one byte left for each element. An element can
//! take 200 times as much memory, so a faulty broker could make a node reserve gigabytes. The library therefore reads
//! from a buffer that understates its length.

use std::ops::Range;

use bytes::{Buf, Bytes};
use kafka_protocol::{
    messages::ResponseHeader,
    protocol::{
        Decodable, HeaderVersion,
        buf::{ByteBuf, NotEnoughBytesError},
    },
};

use crate::broker_data::InvalidBrokerData;

/// Maximum number of elements in an array.
const MAX_ELEMENTS: usize = 65_536;
/// Maximum number of bytes that become numbers and arrays. Strings and record batches do not count, because they are
/// not copied. The metadata of a topic with 10,000 partitions has about a quarter of this size.
const MAX_STRUCTURE_BYTES: usize = 2 * 1024 * 1024;

/// Decodes the header and the body of the response to the request with `correlation_id`.
///
/// # Errors
/// Describes a response that is invalid, too large or for another request.
pub fn decode<R: Decodable + HeaderVersion>(
    bytes: Bytes,
    version: i16,
    correlation_id: i32,
) -> Result<R, InvalidBrokerData> {
    let mut input = LimitedInput { bytes, allowance: MAX_STRUCTURE_BYTES };
    match ResponseHeader::decode(&mut input, R::header_version(version)) {
        Ok(header) if header.correlation_id == correlation_id => {}
        Ok(_) | Err(_) => return Err(InvalidBrokerData("it does not belong to the request".into())),
    }
    R::decode(&mut input, version).map_err(|error| match input.allowance < MAX_ELEMENTS {
        true => InvalidBrokerData(format!("it has more than {MAX_STRUCTURE_BYTES} bytes besides the messages")),
        false => InvalidBrokerData(error.to_string().trim_end().to_owned()),
    })
}

struct LimitedInput {
    bytes: Bytes,
    /// What is left of [`MAX_STRUCTURE_BYTES`].
    allowance: usize,
}

impl Buf for LimitedInput {
    fn remaining(&self) -> usize {
        self.bytes.len().min(self.allowance).min(MAX_ELEMENTS)
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes[..self.remaining()]
    }

    fn advance(&mut self, count: usize) {
        self.allowance = self.allowance.saturating_sub(count);
        self.bytes.advance(count);
    }
}

impl ByteBuf for LimitedInput {
    fn peek_bytes(&mut self, range: Range<usize>) -> Bytes {
        self.bytes.slice(range)
    }

    fn get_bytes(&mut self, size: usize) -> Bytes {
        self.bytes.split_to(size)
    }

    fn try_get_bytes(&mut self, size: usize) -> Result<Bytes, NotEnoughBytesError> {
        self.bytes.try_get_bytes(size)
    }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::FetchResponse;

    use super::*;

    /// Decodes a response to Fetch version 4 that has one topic, and claims `count` partitions.
    fn fetch(count: usize, partitions: &[u8]) -> Result<FetchResponse, InvalidBrokerData> {
        let start = b"\0\0\0\x07\0\0\0\0\0\0\0\x01\0\x01t";
        decode([&start[..], &(count as u32).to_be_bytes(), partitions].concat().into(), 4, 7)
    }

    fn partition(aborted: usize, records: usize) -> Vec<u8> {
        let length = |count: usize| (count as u32).to_be_bytes();
        [&[0; 22][..], &length(aborted), &vec![0; 16 * aborted], &length(records), &vec![1; records]].concat()
    }

    #[test]
    fn record_batches_do_not_count_towards_the_limit() {
        let response = fetch(2, &partition(10_000, 2 * MAX_STRUCTURE_BYTES).repeat(2)).unwrap();
        let sizes = response.responses[0].partitions.iter().map(|it| it.records.as_ref().map(Bytes::len));
        assert_eq!(Vec::from_iter(sizes), [Some(2 * MAX_STRUCTURE_BYTES); 2]);
    }

    #[test]
    fn an_array_with_too_many_elements_is_refused_before_it_is_read() {
        let problem = fetch(MAX_ELEMENTS + 1, &partition(0, 0).repeat(MAX_ELEMENTS + 1)).unwrap_err().0;
        assert!(problem.contains("Array length (65537)"), "{problem}");
    }

    #[test]
    fn many_arrays_of_a_permitted_size_are_refused_together() {
        let problem = fetch(20, &partition(10_000, 0).repeat(20)).unwrap_err().0;
        assert_eq!(problem, "it has more than 2097152 bytes besides the messages");
    }

    #[test]
    fn a_response_to_another_request_is_refused() {
        let problem = decode::<FetchResponse>(Bytes::from_static(&[0; 12]), 4, 7).unwrap_err().0;
        assert_eq!(problem, "it does not belong to the request");
    }
}
