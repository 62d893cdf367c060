//! Decodes stored rejected records again, with the flow's current document.
//!
//! A record that the codec rejected is stored as the upstream sent it. A row that the table rejected is stored as a JSON
//! object of its columns, because the original record is gone by then. The record's error shows which of the two
//! a stored record is; see [`crate::stored_error`].

use std::borrow::Cow;

use tenure_core::flow::{
    broker::BrokerLoss,
    spec::{RecordForm, Spec, envelope_pointer},
};

use super::{
    column_arrival::NOT_STORED,
    format::Content,
    ndjson::{self, PointerTree, Read, ValueTarget},
    row::RowReader,
    scan,
};
use crate::{
    record::{Batch, Cell, Rejected, Rows},
    stored_error::{StoredForm, parse_stored_error},
};

/// The error for a record that was received only in part.
pub(super) const CUT_OFF: &str = "the connection ended in the middle of this record";
/// Appended to the error of a line that was rejected while the codec was waiting for a header.
pub(super) const IN_PLACE_OF_HEADER: &str = "; this line was in place of the header row";
/// The start of the error of an entry that stands for messages which a broker has lost.
const LOSS: &str = "gap: ";
/// The start of an explanation that is appended to a record's error if the record cannot be replayed.
const NOT_REPLAYED: &str = "; not replayed: ";
const AMBIGUOUS: &str = "Tenure cannot determine whether this text is a whole record, a row or one value of a row";
/// Maximum memory for the rows of one replayed message.
const MAX_REPLAYED_ROW_BYTES: usize = 96 * 1024 * 1024;

/// Returns the entry that records a loss among the rejected records. A replay leaves it unchanged.
pub fn loss_record(loss: &BrokerLoss) -> Rejected {
    let range = serde_json::json!({ "missing": loss.count, "from": loss.position_before, "to": loss.position_after });
    Rejected::new(format!("{LOSS}{}", loss.detail), range.to_string().as_bytes())
}

/// Turns the rejected records of one flow into rows.
pub struct Replayer {
    reader: RowReader,
    /// The names of the table's columns, in the order of the cells.
    columns: Vec<String>,
    /// Reads a row that was stored as a JSON object of its columns.
    stored_row: PointerTree,
    /// Whether a column or a filter takes a value from the message that contains a record.
    uses_envelope: bool,
    /// Whether the codec turns lines of text into JSON objects, so that a stored row is never in the feed's format.
    converts_records: bool,
}

/// Why a stored record did not become a row.
enum ReplayError {
    /// The current document rejects the record, with this error.
    Invalid(String),
    /// The stored record lacks something that the current document needs.
    Incomplete(&'static str),
}

impl Replayer {
    /// Creates a replayer that uses the flow's current document.
    pub fn new(spec: &Spec) -> Replayer {
        let reader = RowReader::new(spec);
        let columns: Vec<String> = spec.sink.table().iter().flat_map(|table| table.columns.keys().cloned()).collect();
        let mut stored_row = PointerTree::default();
        for (at, name) in columns.iter().enumerate() {
            stored_row.add(&format!("/{}", name.replace('~', "~0").replace('/', "~1")), ValueTarget::Column(at));
        }
        let is_of_envelope = |pointer: &str| envelope_pointer(pointer).is_some();
        let uses_envelope = reader.plan.columns.iter().flatten().any(|pointer| is_of_envelope(pointer))
            || reader.plan.dates.extra_pointers().any(is_of_envelope)
            || spec.codec.conditions().any(|(at, _)| is_of_envelope(at));
        let converts_records = !reader.is_json() && spec.codec.capabilities().records == RecordForm::Json;
        Replayer { reader, columns, stored_row, uses_envelope, converts_records }
    }

    /// Adds a stored record to `batch`, as rows or as a rejected record. Returns the number of records that the
    /// document's filter excludes. The batch's position is not changed, and records are not checked for repeats.
    pub fn replay(&mut self, stored: Rejected, batch: &mut Batch) -> usize {
        let facts = parse_stored_error(&stored.error);
        let is_complete = stored.is_complete() && facts.form != StoredForm::Fragment;
        let error = facts.original;
        // A record is stored in the feed's charset only if it was rejected before it was converted to UTF-8.
        let text = std::str::from_utf8(&stored.raw)
            .map(Cow::Borrowed)
            .or_else(|_| self.reader.plan.charset.decode(&stored.raw));
        let is_of_codec = facts.form == StoredForm::Record;
        let before = batch.rejected.len();
        let format = &self.reader.plan.format;
        let may_be_header =
            facts.is_in_place_of_header && !format.depends_on_header() && !format.is_record_after_all(facts.delimiter);
        let result = match text {
            Ok(_) if facts.is_utf16 => Err(ReplayError::Incomplete("it is a fragment of UTF-16 text")),
            Ok(text) if is_of_codec && is_complete && format.ignores(&text) => Ok(1),
            Ok(_) if may_be_header => {
                Err(ReplayError::Incomplete("it may be a title or a header rather than a record"))
            }
            Ok(_) if facts.has_hidden_secrets => Err(ReplayError::Incomplete("its values would be changed")),
            Ok(text) if is_complete => {
                match self.reader.arrival_mut().filter(|_| is_of_codec).map(|arrival| arrival.restore(&facts)) {
                    Some(Err(why)) => Err(ReplayError::Incomplete(why)),
                    Some(Ok(())) | None => self.decode(&text, is_of_codec, batch),
                }
            }
            _ => {
                batch.rejected.push(Rejected { error: error.into(), ..stored });
                return 0;
            }
        };
        let filtered = match result {
            Ok(filtered) => filtered,
            Err(ReplayError::Invalid(error)) => {
                batch.rejected.push(Rejected { error: error.into(), ..stored });
                0
            }
            Err(ReplayError::Incomplete(why)) => {
                batch.rejected.push(Rejected { error: format!("{error}{NOT_REPLAYED}{why}").into(), ..stored });
                return 0;
            }
        };
        self.reader.annotate(&mut batch.rejected[before..]);
        filtered
    }

    fn decode(&self, text: &str, is_of_codec: bool, batch: &mut Batch) -> Result<usize, ReplayError> {
        if !is_of_codec {
            if self.converts_records && self.stores_only_the_record() {
                return self.converted_record(text, &mut batch.rows).map(|()| 0);
            }
            let stored = self.stored_columns(text);
            // A row whose only cell is a JSON object or array is stored as that value, which can look like anything.
            let has_one_field = matches!(&*self.reader.plan.columns, [Some(pointer)] if !pointer.is_empty());
            if has_one_field && stored.as_ref().is_none_or(|stored| stored.len() > 1) {
                return Err(ReplayError::Incomplete(AMBIGUOUS));
            }
            if let Some(stored) = stored {
                return self.row(text, &stored, &mut batch.rows).map(|()| 0);
            }
            if self.converts_records {
                return Err(ReplayError::Incomplete(AMBIGUOUS));
            }
            if self.reader.arrival().is_some() {
                return Err(ReplayError::Incomplete(NOT_STORED));
            }
        }
        if self.reader.plan.format.depends_on_header() {
            return Err(ReplayError::Incomplete(
                "the header row was not stored with this record; set `fields` in the codec",
            ));
        }
        let Some(each) = &self.reader.plan.each else { return self.record(text, None, &mut batch.rows) };
        let expanded = each.expand(text);
        let mut envelope = Rows::default();
        let message = each.read(&expanded, &mut envelope, MAX_REPLAYED_ROW_BYTES).map_err(ReplayError::Invalid)?;
        let mut records = Vec::new();
        if let Read { position: Some(array), .. } = message {
            scan::elements(array, |record| records.push(record));
        }
        // A record that is itself an array of plain values is not a message, even if `each` selects the whole text.
        let is_message = records.iter().any(|record| record.starts_with(['{', '[']));
        match (is_message, message.is_wanted) {
            (true, true) => self.message(&records, &envelope, batch),
            (true, false) => Ok(records.len()),
            (false, _) if self.uses_envelope => Err(ReplayError::Incomplete(
                "the document takes values from the enclosing message, which was not stored with this record",
            )),
            (false, _) => self.record(text, None, &mut batch.rows),
        }
    }

    fn message(&self, records: &[&str], envelope: &Rows, batch: &mut Batch) -> Result<usize, ReplayError> {
        let (extent, rejected) = (batch.rows.extent(), batch.rejected.len());
        let mut filtered = 0;
        for record in records {
            match self.record(record, Some(envelope), &mut batch.rows) {
                Ok(count) => filtered += count,
                Err(ReplayError::Invalid(error)) => batch.rejected.push(Rejected::valid(error, record.as_bytes())),
                Err(incomplete @ ReplayError::Incomplete(_)) => {
                    batch.rows.truncate(extent);
                    batch.rejected.truncate(rejected);
                    return Err(incomplete);
                }
            }
        }
        Ok(filtered)
    }

    fn record(&self, text: &str, envelope: Option<&Rows>, rows: &mut Rows) -> Result<usize, ReplayError> {
        let result = match self.reader.read(text, envelope, rows, MAX_REPLAYED_ROW_BYTES).content {
            _ if rows.weight() > MAX_REPLAYED_ROW_BYTES => Err(ReplayError::Incomplete("its rows are too large")),
            Content::Row | Content::NullRow => return Ok(0),
            Content::Filtered => Ok(1),
            Content::Invalid(error) => Err(ReplayError::Invalid(error)),
        };
        rows.pop();
        result
    }

    fn stores_only_the_record(&self) -> bool {
        matches!(&*self.reader.plan.columns, [Some(pointer)] if pointer.is_empty())
    }

    /// Restores a row whose only cell is the JSON form of a line.
    fn converted_record(&self, text: &str, rows: &mut Rows) -> Result<(), ReplayError> {
        if !ndjson::is_complete(text.as_bytes()) {
            return Err(ReplayError::Incomplete(AMBIGUOUS));
        }
        rows.add(1);
        rows.set(0, Cell::Json(text));
        Ok(())
    }

    /// Returns the keys of `text` if it is a JSON object with at least one of the table's columns, and so is a stored row.
    fn stored_columns(&self, text: &str) -> Option<serde_json::Map<String, serde_json::Value>> {
        // The only cell of such a row is the record itself.
        if self.reader.is_json() && self.stores_only_the_record() {
            return None;
        }
        let stored: serde_json::Map<_, _> = serde_json::from_str(text).ok()?;
        self.columns.iter().any(|name| stored.contains_key(name)).then_some(stored)
    }

    fn row(
        &self,
        text: &str,
        stored: &serde_json::Map<String, serde_json::Value>,
        rows: &mut Rows,
    ) -> Result<(), ReplayError> {
        let mut mapped = self.columns.iter().zip(&self.reader.plan.columns).filter(|(_, pointer)| pointer.is_some());
        let lacks_column = mapped.any(|(name, _)| !stored.contains_key(name));
        let has_other_keys = stored.keys().any(|key| !self.columns.contains(key));
        if lacks_column && has_other_keys {
            return Err(ReplayError::Incomplete(
                "only the row was stored, and a column seems to have been renamed since, so its value would be lost",
            ));
        }
        if self.reader.arrival().is_some_and(|it| it.columns().any(|at| !stored.contains_key(&self.columns[at]))) {
            return Err(ReplayError::Incomplete(NOT_STORED));
        }
        rows.add(self.columns.len());
        self.reader.set_params(rows, MAX_REPLAYED_ROW_BYTES);
        let read = self.stored_row.read(text, &[], rows, MAX_REPLAYED_ROW_BYTES);
        let read = read.and_then(|_| self.reader.plan.dates.rewrite_stored(rows));
        if read.and_then(|()| self.reader.plan.numbers.rewrite(rows)).is_err() {
            rows.pop();
            return Err(ReplayError::Incomplete(
                "the row does not fit the document's `date_order`, `epoch`, `format`, `decimal` or `thousands`, or is \
                 too large",
            ));
        }
        // Other keys belong to columns that were removed, or show that the text is a whole record.
        let mut as_record = Rows::default();
        if has_other_keys
            && !self.converts_records
            && matches!(self.record(text, None, &mut as_record), Ok(0))
            && !as_record.row(0).iter().eq(rows.row(rows.len() - 1).iter())
        {
            rows.pop();
            return Err(ReplayError::Incomplete(AMBIGUOUS));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tenure_core::flow::{Document, spec::Compression};

    use super::*;
    use crate::{
        compression::decompress_message,
        decoder::{
            Decoder,
            charset::{NOT_UTF8, SEEMS_UTF16},
        },
        record::{SECRETS_HIDDEN, text::readable},
    };

    const COLUMNS: &str = r#"{"n": "/seq", "v": "/data/v"}"#;
    const FROM_TABLE: &str = "violates check constraint";

    fn spec(codec: &str, columns: &str) -> Spec {
        let json = format!(
            r#"{{"id": "f", "source": {{"tcp": {{"address": "h:1"}}}}, "codec": {codec},
                 "sink": {{"sqlite": {{"path": "x", "table": "t", "columns": {columns}}}}}}}"#
        );
        serde_json::from_str::<Document>(&json).unwrap().check().unwrap()
    }

    /// Returns the rows, the errors of the records that are rejected again, and the number of filtered records.
    fn replayed(codec: &str, columns: &str, stored: Rejected) -> (Vec<String>, Vec<String>, usize) {
        let (mut replayer, mut batch) = (Replayer::new(&spec(codec, columns)), Batch::default());
        let filtered = replayer.replay(stored, &mut batch);
        assert_eq!(batch.position, None);
        let names: Vec<Box<str>> = replayer.columns.iter().map(|name| name.as_str().into()).collect();
        let rows = batch.rows.iter().map(|row| readable(&names, row.iter())).collect();
        (rows, batch.rejected.iter().map(|it| it.error.to_string()).collect(), filtered)
    }

    fn rejected_by_codec(codec: &str, columns: &str, line: &str) -> Rejected {
        let mut batch = Batch::default();
        Decoder::new(&spec(codec, columns), None).next(
            &mut format!(
                "{line}
"
            )
            .as_bytes(),
            &mut batch,
        );
        batch.rejected.pop().expect("the record is rejected")
    }

    fn only_rows(rows: &[&str]) -> (Vec<String>, Vec<String>, usize) {
        (rows.iter().map(|row| row.to_string()).collect(), vec![], 0)
    }

    #[test]
    fn a_record_goes_through_the_corrected_document() {
        let ndjson = r#"{"ndjson": {}}"#;
        let stored = rejected_by_codec(ndjson, r#"{"n": "/sq"}"#, r#"{"n":9,"seq":1,"data":{"v":"a"}}"#);
        assert_eq!(replayed(ndjson, COLUMNS, stored.clone()), only_rows(&[r#"{"n":1,"v":"a"}"#]));
        assert_eq!(replayed(ndjson, r#"{"n": "/sq"}"#, stored.clone()).1, [&*stored.error]);
        assert_eq!(replayed(r#"{"ndjson": {"where": {"/seq": 2}}}"#, COLUMNS, stored), (vec![], vec![], 1));
    }

    #[test]
    fn the_errors_of_the_codec_keep_their_stored_format() {
        let ndjson = r#"{"ndjson": {}}"#;
        for (codec, columns, line) in [
            (ndjson, COLUMNS, "text"),
            (ndjson, COLUMNS, "[1]"),
            (ndjson, COLUMNS, r#"{"other":1}"#),
            (ndjson, r#"{"a": {"at": "/a", "date_order": "dmy"}}"#, r#"{"a":"12/31/2026"}"#),
            (ndjson, r#"{"a": {"at": "/a", "epoch": "ms"}}"#, r#"{"a":"soon"}"#),
            (ndjson, r#"{"a": {"at": "/a", "decimal": ","}}"#, r#"{"a":"1.5"}"#),
            (r#"{"ndjson": {"position": "/seq"}}"#, COLUMNS, r#"{"seq":true}"#),
            (r#"{"ndjson": {"max_line": 20}}"#, COLUMNS, r#"{"seq":"more than twenty bytes"}"#),
            (r#"{"csv": {"header": true}}"#, r#"{"n": "/a", "v": "/b"}"#, "1;x"),
        ] {
            let error = rejected_by_codec(codec, columns, line).error;
            assert_eq!(parse_stored_error(&error).form, StoredForm::Record, "{error}");
        }
        let corrupt = decompress_message(Compression::Gzip, b"this is not gzip", 100).unwrap_err().error.to_string();
        for error in [CUT_OFF, LOSS, &corrupt] {
            assert_eq!(parse_stored_error(error).form, StoredForm::Fragment, "{error}");
        }
    }

    #[test]
    fn a_message_is_split_once_the_document_has_each() {
        let stored = rejected_by_codec(r#"{"ndjson": {}}"#, COLUMNS, r#"{"items":[{"seq":1},{"x":0},{"seq":2}]}"#);
        let (rows, errors, _) = replayed(r#"{"ndjson": {"each": "/items"}}"#, COLUMNS, stored);
        assert_eq!((rows.len(), errors.len()), (2, 1));
    }

    #[test]
    fn a_record_that_lost_its_message_stays_rejected() {
        let (each, columns) = (r#"{"ndjson": {"each": "/items"}}"#, r#"{"n": "/seq", "v": "^/v"}"#);
        let stored = rejected_by_codec(each, r#"{"n": "/sq"}"#, r#"{"v":1,"items":[{"seq":1}]}"#);
        assert_eq!(replayed(each, r#"{"n": "/seq"}"#, stored.clone()), only_rows(&[r#"{"n":1}"#]));
        let (rows, errors, _) = replayed(each, columns, stored);
        assert!(rows.is_empty() && errors[0].contains("enclosing message"), "{errors:?}");
    }

    #[test]
    fn a_row_that_the_table_rejected_is_stored_by_column_name() {
        let (ndjson, stored) = (r#"{"ndjson": {}}"#, Rejected::valid(FROM_TABLE, br#"{"n":1.50,"v":"a\"b"}"#));
        assert_eq!(replayed(ndjson, COLUMNS, stored.clone()), only_rows(&[r#"{"n":1.50,"v":"a\"b"}"#]));
        let more = r#"{"n": "/seq", "v": "/data/v", "new": "/new"}"#;
        assert_eq!(replayed(ndjson, more, stored.clone()), only_rows(&[r#"{"n":1.50,"v":"a\"b","new":null}"#]));
        let (rows, errors, _) = replayed(ndjson, r#"{"n": "/seq", "value": "/data/v"}"#, stored);
        assert!(rows.is_empty() && errors[0].starts_with(FROM_TABLE) && errors[0].contains("renamed"), "{errors:?}");
    }

    #[test]
    fn a_number_in_a_row_that_the_table_rejected_is_converted_exactly_once() {
        let csv = r#"{"csv": {"header": true}}"#;
        let columns = r#"{"n": "/n", "v": {"at": "/v", "decimal": ",", "thousands": "."}}"#;
        for row in [r#"{"n":"1","v":"1,234"}"#, r#"{"n":"1","v":1.234}"#] {
            let stored = Rejected::valid(FROM_TABLE, row.as_bytes());
            assert_eq!(replayed(csv, columns, stored), only_rows(&[r#"{"n":"1","v":1.234}"#]));
        }
        let (rows, errors, _) = replayed(csv, columns, Rejected::valid(FROM_TABLE, br#"{"n":"1","v":"1.5"}"#));
        assert!(rows.is_empty() && errors[0].contains("`thousands`"), "{errors:?}");
    }

    #[test]
    fn a_row_whose_value_resembles_an_error_keeps_that_value() {
        for value in ["request body is not JSON", "the record has no ID", CUT_OFF, SECRETS_HIDDEN, NOT_REPLAYED] {
            let row = format!(r#"{{"n":3,"v":"{value}"}}"#);
            let stored = Rejected::valid(format!("value too long; column v: {value:?}"), row.as_bytes());
            for codec in [r#"{"ndjson": {}}"#, r#"{"ndjson": {"where": {"/type": "log"}}}"#] {
                assert_eq!(replayed(codec, COLUMNS, stored.clone()), only_rows(&[&row]));
            }
        }
    }

    #[test]
    fn a_row_with_only_the_record_is_decoded_as_that_record() {
        let stored = Rejected::valid(FROM_TABLE, br#"{"raw":1,"seq":2}"#);
        assert_eq!(replayed(r#"{"ndjson": {}}"#, r#"{"raw": ""}"#, stored), only_rows(&[r#"{"raw":1,"seq":2}"#]));
    }

    #[test]
    fn a_text_that_could_be_stored_in_two_ways_stays_rejected() {
        for (columns, text) in [
            (r#"{"payload": "/data"}"#, r#"{"payload":1,"x":2}"#),
            (r#"{"value": "/data/v"}"#, r#"{"v":"abc"}"#),
            (r#"{"id": "/data/id", "v": "/v"}"#, r#"{"id":1,"v":2,"data":{"id":3}}"#),
        ] {
            let (rows, errors, _) =
                replayed(r#"{"ndjson": {}}"#, columns, Rejected::valid(FROM_TABLE, text.as_bytes()));
            assert!(rows.is_empty() && errors[0].ends_with(AMBIGUOUS), "{text}: {rows:?} {errors:?}");
        }
    }

    #[test]
    fn a_record_whose_secrets_were_hidden_stays_rejected() {
        let stored = Rejected::valid(format!("the record is an array{SECRETS_HIDDEN}"), br#"{"seq":"{account}"}"#);
        let (rows, errors, _) = replayed(r#"{"ndjson": {}}"#, COLUMNS, stored);
        assert_eq!((rows.len(), errors.len()), (0, 1));
    }

    #[test]
    fn a_csv_line_is_replayed_only_if_its_field_names_are_known() {
        let (header, columns) = (r#"{"csv": {"header": true}}"#, r#"{"n": "/a", "v": "/b"}"#);
        let fields = r#"{"csv": {"fields": ["a", "b"], "delimiter": ";"}}"#;
        let stored = rejected_by_codec(header, columns, "1;x");
        assert_eq!(replayed(fields, columns, stored.clone()), only_rows(&[r#"{"n":"1","v":"x"}"#]));
        assert!(replayed(header, columns, stored).1[0].ends_with("set `fields` in the codec"));
        assert_eq!(replayed(fields, columns, rejected_by_codec(header, columns, "a;b")), (vec![], vec![], 1));
    }

    #[test]
    fn a_csv_line_is_replayed_with_the_setting_that_its_error_names() {
        let columns = r#"{"n": "/a", "v": "/b"}"#;
        for (line, setting, row) in [
            (r#"1, "x""#, r#""trim": true"#, r#"{"n":"1","v":"x"}"#),
            (r#"1,"x" y"#, r#""quotes": false"#, r#"{"n":"1","v":"\"x\" y"}"#),
        ] {
            let stored = rejected_by_codec(r#"{"csv": {"fields": ["a", "b"]}}"#, columns, line);
            assert!(stored.error.contains(&setting.replace('"', "")), "{}", stored.error);
            let corrected = format!(r#"{{"csv": {{"fields": ["a", "b"], {setting}}}}}"#);
            assert_eq!(replayed(&corrected, columns, stored), only_rows(&[row]));
        }
        let comment = rejected_by_codec(r#"{"csv": {"header": true}}"#, columns, "# exported today");
        assert_eq!(replayed(r#"{"csv": {"header": true, "ignore": "^#"}}"#, columns, comment), (vec![], vec![], 1));
    }

    #[test]
    fn a_title_a_header_or_utf16_is_not_replayed_as_a_row() {
        let (header, columns) = (r#"{"csv": {"header": true}}"#, r#"{"n": "/a", "v": "/b"}"#);
        let fields = r#"{"csv": {"fields": ["a", "b"], "charset": "latin1"}}"#;
        for stored in [
            rejected_by_codec(header, columns, "Daily report"),
            rejected_by_codec(header, columns, "Report; daily"),
            Rejected::new(format!("{NOT_UTF8}invalid{IN_PLACE_OF_HEADER}"), b"H\xf6he,b"),
            Rejected::new(format!("{NOT_UTF8}{SEEMS_UTF16}"), b"\0x\0,\0y\0"),
        ] {
            let (rows, errors, _) = replayed(fields, columns, stored);
            assert!(rows.is_empty() && errors[0].contains(NOT_REPLAYED), "{rows:?} {errors:?}");
        }
    }

    #[test]
    fn a_row_from_csv_that_the_table_rejected_is_not_read_as_csv() {
        let (csv, row) = (r#"{"csv": {"header": true}}"#, r#"{"n":"1","v":"x"}"#);
        for columns in [r#"{"n": "/a", "v": "/b"}"#, r#"{"raw": ""}"#] {
            assert_eq!(replayed(csv, columns, Rejected::valid(FROM_TABLE, row.as_bytes())), only_rows(&[row]));
        }
        let (csv, columns) = (r#"{"csv": {"fields": ["a", "b"]}}"#, r#"{"x": "/a", "y": "/b"}"#);
        assert!(replayed(csv, columns, Rejected::valid(FROM_TABLE, row.as_bytes())).1[0].ends_with(AMBIGUOUS));
    }

    #[test]
    fn a_record_is_replayed_once_the_document_has_its_charset() {
        let stored = Rejected::new(format!("{NOT_UTF8}invalid"), b"{\"seq\":\"K\xf6ln\"}");
        assert_eq!(replayed(r#"{"ndjson": {}}"#, COLUMNS, stored.clone()).1, [&*stored.error]);
        let latin = r#"{"ndjson": {"charset": "latin1"}}"#;
        assert_eq!(replayed(latin, COLUMNS, stored), only_rows(&[r#"{"n":"Köln","v":null}"#]));
    }

    #[test]
    fn the_end_of_a_quoted_value_that_was_too_long_is_not_replayed_as_a_row() {
        let (csv, columns) = (r#"{"csv": {"fields": ["a", "b"], "max_line": 10}}"#, r#"{"n": "/a", "v": "/b"}"#);
        let (mut decoder, mut batch) = (Decoder::new(&spec(csv, columns), None), Batch::default());
        let mut feed = &b"1,\"first\nlast,x\"\n"[..];
        while decoder.next(&mut feed, &mut batch).is_some() {}
        assert_eq!((batch.rows.len(), batch.rejected.len()), (0, 2));
        for stored in batch.rejected {
            assert_eq!(replayed(csv, columns, stored.clone()), (vec![], vec![stored.error.to_string()], 0));
        }
    }

    #[test]
    fn part_of_a_record_never_becomes_a_row() {
        for stored in [Rejected::valid(CUT_OFF, b"half a li"), Rejected::too_long(b"the start", 1 << 30, "max_line")] {
            let (rows, errors, _) = replayed(r#"{"lines": {}}"#, r#"{"record": ""}"#, stored.clone());
            assert_eq!((rows, errors), (vec![], vec![stored.error.to_string()]));
        }
    }
}
