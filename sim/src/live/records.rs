//! The text of a live feed's records. Each record names its flow, so that it can be found in a spool or a parcel.

use tenure_document::id::FlowId;

use crate::upstream::Numbering;

/// A flow, and the number of one of its records.
pub(crate) type RecordId = (FlowId, u64);

/// These flows have large records, so that their backlogs need many blocks and several parcels.
const LARGE_FLOWS: [&str; 2] = ["f000", "f001"];
const PADDING_BYTES: usize = 8000;

/// Returns a record as a line. It has the field `position` if its position can differ from its number.
pub(crate) fn line(flow: &FlowId, record: u64, numbering: Numbering) -> String {
    let position = match numbering {
        Numbering::Consecutive => String::new(),
        _ => format!(",\"position\":{}", numbering.position(record)),
    };
    let padding = "x".repeat(if LARGE_FLOWS.contains(&flow.as_str()) { PADDING_BYTES } else { 0 });
    format!("{{\"padding\":\"{padding}\",\"n\":{record}{position},\"id\":\"<{flow} {record}>\"}}\n")
}

/// Returns the records whose IDs occur in `bytes`.
pub(crate) fn find(bytes: &[u8]) -> impl Iterator<Item = RecordId> {
    bytes.split(|byte| *byte == b'<').skip(1).filter_map(|rest| {
        let id = &rest[..rest.iter().position(|byte| *byte == b'>')?];
        let (flow, record) = str::from_utf8(id).ok()?.split_once(' ')?;
        Some((FlowId::new(flow).ok()?, record.parse().ok()?))
    })
}
