//! The data that a source provides about a message, apart from the message's bytes.

use crate::conversion::ConversionError;

/// Receives the name and the value of a header. A header of Kafka or NATS may have no value.
pub type HeaderVisitor<'v> = dyn FnMut(&[u8], Option<&[u8]>) + 'v;

/// The headers of a message, and its place in a broker.
pub trait MessageMetadata {
    /// Calls `visit` for each header, in order.
    fn visit_headers(&self, visit: &mut HeaderVisitor<'_>);

    /// Returns the message's place in its broker.
    fn facts(&self) -> BrokerFacts<'_> {
        BrokerFacts::default()
    }
}

/// The place of a message in a broker. Each kind of broker has only some of these facts.
#[derive(Clone, Copy, Default)]
pub struct BrokerFacts<'a> {
    /// The topic or subject, and the character that separates its parts.
    pub topic: Option<(&'a str, char)>,
    /// The message's key.
    pub key: Option<&'a [u8]>,
    /// The key as JSON, or the reason why it cannot be decoded. Present only if the flow's columns need it.
    pub decoded_key: Option<&'a Result<String, ConversionError>>,
    /// The number of the partition.
    pub partition: Option<i32>,
    /// The offset or the stream sequence.
    pub offset: Option<u64>,
    /// The message's timestamp, in microseconds since 1970.
    pub unix_micros: Option<i64>,
}

impl MessageMetadata for hyper::HeaderMap {
    fn visit_headers(&self, visit: &mut HeaderVisitor<'_>) {
        for (name, value) in self {
            let value = value.as_bytes();
            match std::str::from_utf8(value) {
                Ok(_) => visit(name.as_ref(), Some(value)),
                // The traditional encoding of HTTP headers is Latin-1.
                Err(_) => visit(name.as_ref(), Some(encoding_rs::mem::decode_latin1(value).as_bytes())),
            }
        }
    }
}
