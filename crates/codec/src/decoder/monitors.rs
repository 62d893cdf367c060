//! Passes a flow's records to the detectors of damaged data, which are in [`tenure_flow_rules::vitals`].

use std::cmp::Ordering;

use tenure_document::flow::Spec;
use tenure_flow_rules::vitals::{BatchTimes, ColumnFill, DataFindings, DataMonitor, NumberSequence};

use super::{
    FrameDecoder, Mark, date_columns::text_of, numbering::Numbering, opening::Opening, record_times::RecordTimes,
    renaming::Siblings, row::RowReader,
};
use crate::{
    record::{Batch, Cell, Position, Rows},
    timestamp,
};

/// The detectors of one flow.
#[derive(Debug)]
pub(super) struct Monitors {
    pub(super) data: DataMonitor,
    numbering: Option<Box<Numbering>>,
    times: Option<Box<RecordTimes>>,
    /// The position with which the next row is compared, if that row is sampled.
    before_sample: Option<Box<Position>>,
    may_go_back: bool,
    /// Present until the first positions after a gap have been recorded.
    pub(super) opening: Option<Box<Opening>>,
    siblings: Option<Box<Siblings>>,
}

/// True if records have positions, and no declared order protects the table against a replay.
fn may_go_back(spec: &Spec) -> bool {
    spec.codec.position().is_some_and(|it| !it.increases() && !it.is_cursor())
}

impl Monitors {
    pub(super) fn new(spec: &Spec, stored: Option<&Position>) -> Box<Monitors> {
        Box::new(Monitors {
            before_sample: stored.filter(|_| may_go_back(spec)).cloned().map(Box::new),
            may_go_back: may_go_back(spec),
            data: DataMonitor::default(),
            numbering: Numbering::of(spec, stored),
            times: RecordTimes::of(spec),
            opening: None,
            siblings: None,
        })
    }

    /// Only a flow with `each` needs these.
    pub(super) fn siblings(&mut self) -> &mut Siblings {
        self.siblings.get_or_insert_default()
    }

    /// Notes the position of a record. `is_kept` is false if the record is filtered out.
    #[inline]
    pub(super) fn note_position(&mut self, mark: &Mark<'_>, is_kept: bool) {
        if let Some(numbering) = &mut self.numbering {
            numbering.note(mark, is_kept);
        }
        if self.before_sample.take_if(|_| is_kept).is_some_and(|before| mark.compare(&before) == Some(Ordering::Less)) {
            self.data.drift.get_or_insert_default().note_lower_position();
        }
    }

    /// Notes records whose positions could not be read.
    pub(super) fn note_unnumbered(&mut self, records: u64) {
        if let Some(numbering) = &mut self.numbering {
            numbering.sequence.note_unnumbered(records);
        }
    }

    /// Notes messages that could not be read. With `each`, they can contain any number of records.
    pub(super) fn note_unread(&mut self, reader: &RowReader, messages: u64) {
        self.note_unnumbered(if reader.plan.each.is_some() { u64::MAX } else { messages });
    }

    /// Notes the last of `rows`, which `reader` has read from `text`.
    #[inline]
    pub(super) fn note_row(&mut self, reader: &RowReader, text: &str, rows: &Rows) {
        self.note_columns(reader, text, rows);
        if let Some(times) = &mut self.times {
            times.note_row(reader, text, rows);
        }
    }

    /// Like [`Monitors::note_row`], for a record that does not have the flow's time.
    #[inline]
    pub(super) fn note_columns(&mut self, reader: &RowReader, text: &str, rows: &Rows) {
        if !self.data.columns.has_rows() {
            let mapped = reader.plan.columns.iter().flatten().flat_map(|pointer| pointer.split('/'));
            self.data.columns = ColumnFill::new(mapped);
        }
        // A column without a pointer stores a message header, for example, which may rightly be missing.
        let nulls =
            rows.last_empty_cells().zip(reader.plan.columns.iter()).map(|(is_empty, at)| is_empty && at.is_some());
        match &reader.plan.router {
            None => self.data.columns.note_row(nulls, || reader.field_names(text)),
            Some(router) => {
                let nulls = router.routed_columns(rows).zip(nulls).map(|(is_routed, it)| is_routed.then_some(it));
                self.data.columns.note_row(nulls, || reader.field_names(text));
            }
        }
    }

    /// Notes a message with several records, of which some have become rows.
    pub(super) fn note_message(&mut self, text: &str) {
        if let Some(times) = &mut self.times {
            times.note_message(text);
        }
    }
}

impl FrameDecoder {
    /// Returns what has been learned about the flow's data. Move it to the flow's next decoder.
    #[inline]
    pub fn monitor(&mut self) -> &mut DataMonitor {
        &mut self.records.monitors.data
    }

    /// Returns what is wrong with the flow's data, if anything.
    pub fn findings(&self) -> Option<DataFindings> {
        let monitors = &self.records.monitors;
        monitors.data.findings(monitors.numbering.as_ref().is_some_and(|numbering| numbering.has_other_positions()))
    }

    /// Returns the numbers that the flow has received, if it declares `order: consecutive`.
    #[inline]
    pub fn numbers(&mut self) -> Option<&mut NumberSequence> {
        Some(&mut self.records.monitors.numbering.as_mut()?.sequence)
    }

    /// Notes that all records so far are in the batch that is about to be written.
    #[inline]
    pub fn submit(&mut self) {
        let monitors = &mut *self.records.monitors;
        if let Some(numbering) = &mut monitors.numbering {
            numbering.sequence.submit();
        }
        if let Some(times) = &mut monitors.times {
            times.submitted = std::mem::take(&mut times.pending);
        }
    }

    /// Samples the batch that is about to be written, at the time `unix_millis`. Returns false if it is not sampled.
    pub fn sample(&mut self, batch: &Batch, unix_millis: impl FnOnce() -> i64) -> bool {
        let monitors = &mut *self.records.monitors;
        let Some(last) =
            batch.rows.len().checked_sub(1).filter(|_| monitors.data.drift.get_or_insert_default().takes_sample())
        else {
            return false;
        };
        let clock = unix_millis();
        for (column, cell) in batch.rows.row(last).iter().enumerate() {
            let time = if let Cell::Number(_) = cell { None } else { text_of(cell).and_then(timestamp::unix_millis) };
            time.into_iter()
                .for_each(|time| monitors.data.drift.get_or_insert_default().note_time(column, time, clock));
        }
        monitors.before_sample = batch.position.as_ref().filter(|_| monitors.may_go_back).cloned().map(Box::new);
        true
    }

    /// Returns the times of that batch's rows, if the flow has `supervision.lag`.
    #[inline]
    pub fn submitted_times(&self) -> Option<BatchTimes> {
        Some(self.records.monitors.times.as_ref()?.submitted)
    }

    /// Notes that frames were lost on their way to the decoder, so that their numbers do not count as skipped.
    pub fn note_lost_frames(&mut self, frames: u64) {
        self.records.monitors.note_unread(&self.records.rows, frames);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tenure_document::{
        flow::{Document, Spec},
        moment::Moment,
    };
    use tenure_flow_rules::gap::ResumeEvidence;

    use crate::{
        decoder::Decoder,
        record::{Batch, Position},
    };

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
    fn a_column_that_stops_receiving_values_is_reported_as_a_problem() {
        let (json, csv) = (json!({ "ndjson": {} }), json!({ "csv": { "header": true } }));
        let regex = json!({ "regex": { "pattern": r"(?<n>\d+)( (?<price>\d+))?" } });
        // Each feed has a header and a record before and after the change. Only a renamed field is found at once.
        for (codec, filled_for, feed) in [
            (&json, 0, [("", "{\"n\":1,\"price\":2}\n"), ("", "{\"n\":1, \"px\" : 2}\n")]),
            (&json, 10, [("", "{\"n\":1,\"price\":2}\n"), ("", "{\"n\":1,\"price\":null}\n")]),
            (&json, 10, [("", "{\"n\":1,\"price\":false}\n"), ("", "{\"n\":1,\"price\":\"\"}\n")]),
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

    fn consecutive(kind: &str, mut settings: Value) -> Spec {
        (settings["position"]["at"], settings["position"]["order"]) = (json!("/n"), json!("consecutive"));
        spec(&json!({ kind: settings }), &json!({ "n": "/n" }))
    }

    /// Returns the number of skipped numbers in a feed whose lines are separated by spaces.
    fn skipped(spec: &Spec, feed: &str) -> u64 {
        let mut decoder = Decoder::new(spec, None);
        read(&mut decoder, 0, &format!("{}\n", feed.replace(' ', "\n")));
        let numbers = decoder.frames.numbers().unwrap();
        numbers.submit();
        numbers.commit();
        numbers.take_committed().map_or(0, |skipped| skipped.loss(false).count.unwrap())
    }

    #[test]
    fn only_sequence_numbers_that_never_arrived_are_counted_as_skipped() {
        let json = consecutive("ndjson", json!({ "where": { "/k": null } }));
        let each = consecutive("ndjson", json!({ "each": "" }));
        let csv = consecutive("csv", json!({ "fields": ["d", "n"], "position": { "session": "/d" } }));
        let regex = consecutive("regex", json!({ "pattern": r"^#(?<n>\d+)$" }));
        for (spec, feed, expected) in [
            (&json, r#"{"n":1} {"n":"2"} {"n":6.0}"#, 3),
            (&json, r#"{"n":1} {"n":2,"k":1} {"n":3} {"n":3} {"n":1} {"n":5} {"n":4}"#, 0),
            (&json, r#"{"n":1} {"n":9000,"k":1} {"n":2} {"k":1} {"n":4}"#, 1),
            (&json, r#"{"n":1} {"n":2,} {"n":3} oops {"n":4} {"n":6}"#, 1),
            (&each, r#"[{"n":3},{"n":1},{"n":2}] [{"n":7},{"n":4},{"n":6}]"#, 1),
            (&each, r#"[{"n":1}] [{"n":2},{"n":3},] [{"n":4}]"#, 0),
            (&csv, "1,7 1,9 2,50 1,8 2,51 2,54 3,1", 2),
            (&regex, "#8 #9 10 #11 #13", 1),
        ] {
            assert_eq!(skipped(spec, feed), expected, "{feed}");
        }
    }

    #[test]
    fn the_decoder_tracks_the_lowest_new_positions_that_arrive_after_a_reconnect() {
        let spec = consecutive("ndjson", json!({ "each": "" }));
        let mut decoder = Decoder::new(&spec, Some(Position("5".into())));
        let resumed_from = Some("5".to_owned());
        let evidence = ResumeEvidence { is_declared_consecutive: true, resumed_from, ..ResumeEvidence::default() };
        decoder.frames.collect_evidence(Some(evidence));
        read(&mut decoder, 0, &format!("{}\n", Value::from_iter([11, 10, 9, 8, 8, 4].map(|n| json!({ "n": n })))));
        assert_eq!(decoder.frames.evidence().unwrap().positions, ["8", "9", "10"]);
    }

    #[test]
    fn the_decoder_distinguishes_new_records_from_resent_records_with_the_same_position() {
        let spec =
            spec(&json!({ "ndjson": { "position": { "at": "/n", "order": "increasing" } } }), &json!({ "n": "/n" }));
        let record = |text: &str| format!("{{\"n\":{},\"v\":{:?}}}\n", &text[..1], &text[1..]);
        // Each case has the responses after the gap, and whether they have an earlier record and a shared position.
        for (responses, expected, positions) in [
            (&["5b 6c"][..], (true, false), &["6"][..]),
            (&["4x 5y"], (true, false), &[]),
            (&["5y 5z 6c 6d"], (false, true), &["6", "6"]),
            (&["5y", "5y 6c", "6c 7d"], (false, false), &["6", "7"]),
        ] {
            let mut decoder = Decoder::new(&spec, None);
            read(&mut decoder, 0, &record("5b"));
            let resumed_from = Some("5".to_owned());
            decoder.frames.collect_evidence(Some(ResumeEvidence { resumed_from, ..ResumeEvidence::default() }));
            for response in responses {
                read(&mut decoder, 1, &String::from_iter(response.split(' ').map(record)));
            }
            let evidence = decoder.frames.evidence().unwrap();
            assert_eq!((evidence.has_earlier_record, evidence.has_shared_position), expected, "{responses:?}");
            assert_eq!(evidence.positions, positions, "{responses:?}");
        }
    }

    #[test]
    fn non_integer_positions_cause_a_warning_if_the_feed_is_declared_consecutive() {
        let spec = consecutive("ndjson", json!({}));
        for position in [json!("2026-01-05T15:04:05Z"), json!("a7"), json!(1.5)] {
            let mut decoder = Decoder::new(&spec, None);
            read(&mut decoder, 0, &format!("{}\n", json!({ "n": position })));
            let notice = decoder.frames.findings().unwrap().problems(Moment(0), &spec).pop().unwrap().detail;
            assert!(notice.starts_with(r#"the positions at "/n" are not integers"#), "{notice}");
        }
    }

    /// Returns the newest time in a feed, in seconds since 1970.
    fn newest(codec: &Value, columns: &Value, at: &str, feed: &str) -> Option<i64> {
        let mut document = spec(codec, columns).into_document();
        document.supervision = serde_json::from_value(json!({ "lag": { "at": at, "max": "1m" } })).unwrap();
        let mut decoder = Decoder::new(&document.check().unwrap(), None);
        read(&mut decoder, 0, &format!("{feed}\n"));
        decoder.frames.submit();
        Some(decoder.frames.submitted_times()?.newest? / 1_000)
    }

    #[test]
    fn the_timestamp_of_a_record_is_parsed_from_iso_text_or_any_epoch_unit() {
        for (time, expected) in [
            (json!("2026-01-05T16:04:05+01:00"), Some(1_767_625_445)),
            (json!(1_767_625_445.5), Some(1_767_625_445)),
            (json!("1767625445000"), Some(1_767_625_445)),
            (json!(1_767_625_445_000_000_u64), Some(1_767_625_445)),
            (json!(1_767_625_445_000_000_000_u64), Some(1_767_625_445)),
            (json!(17), None),
            (json!("soon"), None),
            (Value::Null, None),
        ] {
            for columns in [json!({ "n": "/n" }), json!({ "n": "/n", "t": "/t" })] {
                let feed = json!({ "n": 1, "t": time }).to_string();
                assert_eq!(newest(&json!({ "ndjson": {} }), &columns, "/t", &feed), expected, "{feed} {columns}");
            }
        }
    }

    #[test]
    fn the_decoder_tracks_the_newest_timestamp_of_the_accepted_records() {
        let plain = json!({ "n": "/n" });
        let formatted = json!({ "a": { "at": "/t", "format": "%d %b %Y %H:%M:%S" }, "b": "/t" });
        let csv = json!({ "csv": { "header": true } });
        let regex = json!({ "regex": { "pattern": r"(?<n>\d) (?<t>.*)" } });
        let each = json!({ "ndjson": { "each": "/d" } });
        for (codec, columns, at, feed) in [
            (&csv, &plain, "/t", "n,t\n1,1767625445\n2,1767625000"),
            (&csv, &plain, "/t", "n,t\n1,1767625000\nt,n\n1767625445,2"),
            (&regex, &plain, "/t", "1 2026-01-05 15:04:05"),
            (&regex, &formatted, "/t", "1 05 Jan 2026 15:04:05"),
            (&each, &plain, "^/t", r#"{"t":1767625445,"d":[{"n":1}]}"#),
            // The second record is rejected, because it has no field that a column stores.
            (&each, &plain, "/t", r#"{"d":[{"n":1,"t":1767625445},{"t":1767629999}]}"#),
        ] {
            assert_eq!(newest(codec, columns, at, feed), Some(1_767_625_445), "{feed}");
        }
    }

    #[test]
    fn a_column_that_is_always_empty_is_reported_even_in_a_table_with_100_columns() {
        let columns: Value = (0..100).map(|at| (format!("c{at:02}"), json!(format!("/{at}")))).collect();
        let spec = spec(&json!({ "ndjson": {} }), &columns);
        let mut decoder = Decoder::new(&spec, None);
        read(&mut decoder, 0, &format!("{:?}\n", [1; 99]).repeat(1_000));
        let notice = decoder.frames.findings().unwrap().problems(Moment(0), &spec).pop().unwrap().detail;
        assert_eq!(notice, "column c99 was empty in every record so far; check its JSON pointer");
    }
}
