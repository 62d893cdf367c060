//! Reports each record of a frame with its outcome, for `tenure flow tail --raw`.

use std::{ops::Range, slice::Iter};

use super::{Decoded, Frame, FrameDecoder, steps::Path};
use crate::record::{
    Batch, Rejected,
    tap::{RawRecord, RecordOutcome},
};

/// Maximum number of records of one message that are reported. The others are only counted, so that a message with
/// millions of tiny records needs no large index.
const MAX_LISTED_ELEMENTS: usize = 4096;

/// A copy of the records of a message that the codec's `each` setting has split.
#[derive(Debug, Default)]
pub(super) struct ListedElements {
    /// The text around the first record, with `...` in place of the records, unless the message has nothing else.
    enclosing: Option<String>,
    text: String,
    /// The place of each record in `text`.
    records: Vec<(Range<usize>, RecordOutcome)>,
    unlisted: u64,
    /// The message's counts after the latest record.
    counted: Decoded,
}

impl ListedElements {
    /// Adds the record at the end of `path`, which has raised the message's counts to `counted`.
    pub(super) fn push(&mut self, path: &Path<'_, '_>, counted: Decoded) {
        let record = path.last().text;
        if self.records.is_empty() {
            let has_content = |text: &String| !matches!(text.trim_ascii(), "..." | "[...]");
            self.enclosing = Some(path.enclosing_text().join("...")).filter(has_content);
        }
        let Some(outcome) = outcome_between(std::mem::replace(&mut self.counted, counted), counted) else { return };
        if self.records.len() == MAX_LISTED_ELEMENTS {
            self.unlisted += 1;
            return;
        }
        self.records.push((self.text.len()..self.text.len() + record.len(), outcome));
        self.text.push_str(record);
    }
}

/// Returns the outcome of the record that has raised the counts, or `None` if they are unchanged.
fn outcome_between(before: Decoded, after: Decoded) -> Option<RecordOutcome> {
    let raised = [
        (after.rows > before.rows, RecordOutcome::Accepted),
        (after.repeated > before.repeated, RecordOutcome::Repeated),
        (after.filtered > before.filtered, RecordOutcome::Filtered),
        (after.rejected > before.rejected, RecordOutcome::Rejected),
    ];
    raised.into_iter().find_map(|(is_raised, outcome)| is_raised.then_some(outcome))
}

/// Describes a record. If it was rejected, its error is the next of `rejections`.
fn describe<'a, 'r: 'a>(bytes: &'a [u8], outcome: RecordOutcome, rejections: &mut Iter<'r, Rejected>) -> RawRecord<'a> {
    if outcome != RecordOutcome::Rejected {
        return RawRecord::new(bytes, outcome);
    }
    match rejections.next() {
        Some(rejected) => RawRecord { bytes, ..RawRecord::rejected(rejected) },
        // The decoder drops a rejected record that another connection has delivered too.
        None => RawRecord::new(bytes, RecordOutcome::Repeated),
    }
}

impl FrameDecoder {
    /// Decodes `frame` into the batch. Then passes the frame's records to `report`, with the number of further records
    /// that were left out.
    pub fn report_raw(
        &mut self,
        frame: &Frame<'_>,
        batch: &mut Batch,
        report: impl FnOnce(&[RawRecord<'_>], u64),
    ) -> Decoded {
        let first_rejected = batch.rejected.len();
        self.records.list_elements();
        let decoded = self.decode(frame, batch).unwrap_or_default();
        let mut rejections = batch.rejected[first_rejected..].iter();
        match &self.records.take_elements() {
            _ if self.needs_search() => (),
            Some(listed) if !listed.records.is_empty() => {
                let message = listed.enclosing.iter().map(|text| (text.as_bytes(), RecordOutcome::Message));
                let records = listed.records.iter().map(|(at, outcome)| (listed.text[at.clone()].as_bytes(), *outcome));
                let all = message.chain(records).map(|(bytes, outcome)| describe(bytes, outcome, &mut rejections));
                report(&Vec::from_iter(all), listed.unlisted);
            }
            listed => {
                let text = self.records.rows.plan.charset.with_declared(self.charset).decode(&frame.bytes).ok();
                let without_records = if listed.is_some() { RecordOutcome::Message } else { RecordOutcome::Header };
                let outcome = outcome_between(Decoded::default(), decoded).unwrap_or(without_records);
                let bytes = text.as_deref().map_or(&*frame.bytes, str::as_bytes);
                report(&[describe(bytes, outcome, &mut rejections)], 0);
            }
        }
        decoded
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tenure_document::flow::Document;

    use super::*;

    /// Decodes one frame after another. Returns each reported record with its outcome, and the number of the others.
    fn reported(codec: Value, frames: &[&[u8]]) -> (Vec<String>, u64) {
        let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": { "n": "/n" } } });
        let document = json!({ "id": "f", "source": { "tcp": { "address": "x:1" } }, "codec": codec, "sink": sink });
        let spec = serde_json::from_value::<Document>(document).unwrap().check().unwrap();
        let (mut decoder, mut batch) = (FrameDecoder::new(&spec, None), Batch::default());
        let (mut lines, mut unlisted) = (Vec::new(), 0);
        for bytes in frames {
            let frame = Frame { bytes: (*bytes).into(), defect: None };
            decoder.report_raw(&frame, &mut batch, |records, more| {
                for RawRecord { bytes, outcome, error, .. } in records {
                    assert_eq!(error.is_some(), *outcome == RecordOutcome::Rejected);
                    lines.push(format!("{outcome:?} {}", String::from_utf8_lossy(bytes)));
                }
                unlisted += more;
            });
        }
        (lines, unlisted)
    }

    #[test]
    fn each_record_of_a_message_is_reported_with_its_own_outcome() {
        let position = json!({ "at": "/n", "order": "increasing" });
        let codec = json!({ "ndjson": { "each": "/data", "position": position, "where": { "/n": [1, 2] } } });
        let frames: [&[u8]; 5] = [
            br#"{"id":7,"data":[{"n":1,"unmapped":true}]}"#,
            br#"{"data":[{"n":1,"unmapped":true},{"n":2},{"n":3}]}"#,
            br#"{"data":[]}"#,
            br#"{"items":[{"n":4}]}"#,
            b"{",
        ];
        let expected = [
            r#"Message {"id":7,"data":[...]}"#,
            r#"Accepted {"n":1,"unmapped":true}"#,
            r#"Message {"data":[...]}"#,
            r#"Repeated {"n":1,"unmapped":true}"#,
            r#"Accepted {"n":2}"#,
            r#"Filtered {"n":3}"#,
            r#"Message {"data":[]}"#,
            r#"Filtered {"items":[{"n":4}]}"#,
            "Rejected {",
        ];
        assert_eq!(reported(codec, &frames).0, expected);
    }

    #[test]
    fn the_records_of_a_large_message_are_counted_if_they_are_not_reported() {
        let message = format!(r#"[{{"n":[]}}{}]"#, r#",{"n":1}"#.repeat(MAX_LISTED_ELEMENTS + 4));
        let (lines, unlisted) = reported(json!({ "ndjson": { "each": "", "position": "/n" } }), &[message.as_bytes()]);
        assert_eq!(lines[..2], [r#"Rejected {"n":[]}"#, r#"Accepted {"n":1}"#]);
        assert_eq!((lines.len(), unlisted), (MAX_LISTED_ELEMENTS, 5));
    }

    #[test]
    fn a_csv_header_and_its_records_are_reported_in_utf_8() {
        let frames: [&[u8]; 2] = [b"n,city", b"1,K\xf6ln"];
        let (lines, _) = reported(json!({ "csv": { "header": true, "charset": "windows-1252" } }), &frames);
        assert_eq!(lines, ["Header n,city", "Accepted 1,Köln"]);
    }
}
