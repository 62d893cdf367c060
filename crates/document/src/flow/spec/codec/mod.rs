//! The `codec` section of a flow document. Each codec is described in a file of its own.

mod binary;
mod bytes;
mod csv;
mod each;
mod fields;
mod framing;
mod lines;
mod ndjson;
mod pattern;
mod position;
mod redaction;
mod regex;
mod settings;

pub(crate) use self::pattern::PatternSummary;
pub use self::{
    binary::{BinaryFormat, ProtobufType},
    bytes::BytesCodec,
    csv::CsvCodec,
    each::{Each, EachStep, MAX_EACH_STEPS, MembersStep, Place, PlaceValue, StepRef},
    fields::field_name,
    framing::{ByteOrder, LengthPrefix, MAX_DELIMITER_BYTES, RecordFraming},
    lines::Lines,
    ndjson::{MAX_PARSE_JSON_POINTERS, Ndjson},
    pattern::{PatternClass, PatternError, PatternParts},
    position::{OrderedPosition, Position, PositionOrder, envelope_pointer},
    redaction::{REDACTION_KEY, Redaction},
    regex::RegexCodec,
    settings::{CodecCapabilities, CodecSettings, RecordForm},
};
use super::{ConnectorInfo, connector::connector_enum};

connector_enum! {
    /// The codec, which splits the feed's bytes into records. Set exactly one.
    Codec: CodecSettings {
        /// Each line or WebSocket message is one JSON value. Columns can select its fields with JSON pointers.
        Ndjson(Ndjson),
        /// Each line is one record of plain text. Such records have no fields and no position.
        Lines(Lines),
        /// Each row of comma-separated values is one record. Columns can select its fields by name.
        Csv(CsvCodec),
        /// Each line is matched against a regular expression. Columns can select its named groups.
        Regex(RegexCodec),
        /// The body of an `http` source's response goes unchanged, with its content type, to an `http` or `serve` sink.
        /// There are no records and no position, so every retry, move or resume starts again from the first byte.
        /// With other sinks, each message of the source is one record, which is stored in Base64.
        Bytes(BytesCodec),
    }
}
