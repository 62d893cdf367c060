//! The parts of MongoDB's wire protocol and of BSON that the test servers need. Using the MongoDB driver instead would
//! add minutes to the build of every crate that depends on this one.

use std::io::{self, Read};

pub(super) const DOUBLE: u8 = 0x01;
pub(super) const STRING: u8 = 0x02;
pub(super) const DOCUMENT: u8 = 0x03;
pub(super) const ARRAY: u8 = 0x04;
pub(super) const BOOLEAN: u8 = 0x08;
pub(super) const INT32: u8 = 0x10;

const OP_MSG: u32 = 2013;
/// Size of a message header: the length, the request ID, the ID of the request being responded to, the opcode and the
/// flags.
const HEADER_BYTES: usize = 20;

/// A value in a BSON document. The default represents a missing value.
#[derive(Clone, Copy, Default)]
pub(super) struct Element<'b> {
    pub(super) kind: u8,
    bytes: &'b [u8],
}

impl<'b> Element<'b> {
    /// Returns the members of a document or array, or an empty list for any other value.
    pub(super) fn members(self) -> Vec<(&'b str, Element<'b>)> {
        let mut members = Vec::new();
        let mut rest = if matches!(self.kind, DOCUMENT | ARRAY) { &self.bytes[4..] } else { &[] };
        while let [kind @ 1..=u8::MAX, after_kind @ ..] = rest {
            let end = after_kind.iter().position(|byte| *byte == 0).expect("the end of a name");
            let (name, value) = (str::from_utf8(&after_kind[..end]).expect("a name"), &after_kind[end + 1..]);
            let size = match *kind {
                0x0A => 0,
                BOOLEAN => 1,
                INT32 => 4,
                DOUBLE | 0x09 | 0x11 | 0x12 => 8,
                0x07 => 12,
                0x13 => 16,
                DOCUMENT | ARRAY => length(value),
                STRING => length(value) + 4,
                0x05 => length(value) + 5,
                other => panic!("BSON type {other} is not known to the test proxy"),
            };
            members.push((name, Element { kind: *kind, bytes: &value[..size] }));
            rest = &value[size..];
        }
        members
    }

    pub(super) fn get(self, name: &str) -> Element<'b> {
        self.members().into_iter().find(|(it, _)| *it == name).map(|(_, value)| value).unwrap_or_default()
    }

    pub(super) fn exists(self) -> bool {
        self.kind != 0
    }

    /// Returns the value if it is a string, and an empty string otherwise.
    pub(super) fn text(self) -> &'b str {
        if self.kind == STRING { str::from_utf8(&self.bytes[4..self.bytes.len() - 1]).expect("a string") } else { "" }
    }
}

fn length(bytes: &[u8]) -> usize {
    u32::from_le_bytes(*bytes.first_chunk().expect("a length")) as usize
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32 + 4).to_le_bytes()[..], bytes].concat()
}

/// Encodes a BSON document from the type, name and encoded value of each member.
pub(super) fn document(members: &[(u8, &str, &[u8])]) -> Vec<u8> {
    let encoded = members.iter().flat_map(|(kind, name, value)| [&[*kind], name.as_bytes(), &[0], value].concat());
    with_length(&encoded.chain([0]).collect::<Vec<u8>>())
}

pub(super) fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u32 + 1).to_le_bytes()[..], text.as_bytes(), &[0]].concat()
}

/// Encodes an `OP_MSG` with the given body. The message is a response to `request`, or a new request if `request` is
/// `None`.
pub(super) fn message(request: Option<&[u8]>, body: &[u8]) -> Vec<u8> {
    let responds_to = request.map_or(0, |request| length(&request[4..]) as u32);
    let header = [1, responds_to, OP_MSG, 0].map(u32::to_le_bytes).concat();
    with_length(&[&header[..], &[0], body].concat())
}

pub(super) fn read_message(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut message = vec![0; 4];
    stream.read_exact(&mut message)?;
    message.resize(length(&message), 0);
    stream.read_exact(&mut message[4..]).map(|()| message)
}

/// Returns the command or response document of a message, skipping any document sequences.
pub(super) fn body(message: &[u8]) -> Element<'_> {
    assert_eq!(length(&message[12..]), OP_MSG as usize, "only OP_MSG is supported");
    let mut section = &message[HEADER_BYTES..];
    while section[0] != 0 {
        section = &section[1 + length(&section[1..])..];
    }
    Element { kind: DOCUMENT, bytes: &section[1..=length(&section[1..])] }
}
