//! Passes a flow's records to the detectors of damaged data, which are in [`tenure_core::flow::vitals`].

use tenure_core::flow::vitals::{ColumnFill, DataFindings, DataMonitor};

use super::{FrameDecoder, row::RowReader};
use crate::record::Rows;

/// The detectors of one flow.
#[derive(Debug)]
pub(super) struct Monitors {
    data: DataMonitor,
}

impl Monitors {
    pub(super) fn new(reader: &RowReader) -> Box<Monitors> {
        let mapped = reader.plan.columns.iter().flatten().flat_map(|pointer| pointer.split('/'));
        Box::new(Monitors { data: DataMonitor::new(ColumnFill::new(mapped)) })
    }

    /// Notes the last of `rows`, which `reader` has read from `text`.
    #[inline]
    pub(super) fn note_row(&mut self, reader: &RowReader, text: &str, rows: &Rows) {
        // A column without a pointer stores a message header, for example, which may rightly be missing.
        let nulls = rows.last_nulls().zip(reader.plan.columns.iter()).map(|(is_null, at)| is_null && at.is_some());
        self.data.columns.note_row(nulls, || reader.field_names(text));
    }
}

impl FrameDecoder {
    /// Returns what has been learned about the flow's data. Move it to the flow's next decoder.
    pub fn monitor(&mut self) -> &mut DataMonitor {
        &mut self.records.monitors.data
    }

    /// Returns what is wrong with the flow's data, if anything.
    pub fn findings(&self) -> Option<DataFindings> {
        self.records.monitors.data.findings()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tenure_core::{
        flow::{Document, Spec},
        moment::Moment,
    };

    use crate::{decoder::Decoder, record::Batch};

    fn spec(codec: &Value, columns: &Value) -> Spec {
        let sink = json!({ "sqlite": { "path": "x", "table": "t", "columns": columns } });
        let document = json!({ "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": codec, "sink": sink });
        serde_json::from_str::<Document>(&document.to_string()).unwrap().check().unwrap()
    }

    /// Decodes `text` as a connection of its own, at a time in seconds.
    fn read(decoder: &mut Decoder, seconds: u64, text: &str) {
        decoder.reconnect(None);
        let (mut input, mut batch) = (text.as_bytes(), Batch::default());
        while decoder.next(&mut input, &mut batch).is_some() {}
        decoder.frames.monitor().columns.check(Moment(seconds * 1_000));
    }

    fn problems(decoder: &Decoder, spec: &Spec) -> Vec<String> {
        let all = decoder.frames.findings().unwrap_or_default().problems(Moment(30_000), spec);
        all.into_iter().map(|reason| reason.detail).collect()
    }

    #[test]
    fn a_column_that_went_empty_is_found_with_every_codec_that_has_fields() {
        let (json, csv) = (json!({ "ndjson": {} }), json!({ "csv": { "header": true } }));
        let regex = json!({ "regex": { "pattern": r"(?<n>\d+)( (?<price>\d+))?" } });
        // Each feed has a header and a record before and after the change. Only a renamed field is found at once.
        for (codec, filled_for, feed) in [
            (&json, 0, [("", "{\"n\":1,\"price\":2}\n"), ("", "{\"n\":1, \"px\" : 2}\n")]),
            (&json, 10, [("", "{\"n\":1,\"price\":2}\n"), ("", "{\"n\":1,\"price\":null}\n")]),
            (&csv, 0, [("n,price\n", "1,2\n"), ("n,px\n", "1,2\n")]),
            (&csv, 10, [("n,price\n", "1,2\n"), ("n,price\n", "1,\n")]),
            (&regex, 10, [("", "1 2\n"), ("", "1\n")]),
        ] {
            let spec = spec(codec, &json!({ "n": "/n", "price": "/price" }));
            let [before, after] = feed.map(|(header, record)| format!("{header}{}", record.repeat(200)));
            let mut decoder = Decoder::new(&spec, None);
            read(&mut decoder, 0, &before);
            read(&mut decoder, filled_for, &before);
            read(&mut decoder, 20, &after);
            let found = problems(&decoder, &spec);
            assert!(matches!(&found[..], [only] if only.starts_with("column price was")), "{feed:?}: {found:?}");
            read(&mut decoder, 25, &before);
            assert_eq!(decoder.frames.findings(), None, "{feed:?}");
        }
    }

    #[test]
    fn a_column_that_is_never_filled_is_found_in_a_wide_table() {
        let columns: Value = (0..100).map(|at| (format!("c{at:02}"), json!(format!("/{at}")))).collect();
        let spec = spec(&json!({ "ndjson": {} }), &columns);
        let mut decoder = Decoder::new(&spec, None);
        read(&mut decoder, 0, &format!("{:?}\n", [1; 99]).repeat(1_000));
        let notice = decoder.frames.findings().unwrap().notice(&spec).unwrap();
        assert_eq!(notice, "column c99 was empty in every record so far; check its JSON pointer");
    }
}
