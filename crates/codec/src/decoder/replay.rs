//! Decodes stored rejected records again, with the flow's current document.
//!
//! A replay starts from the record as the upstream sent it. A row that the table rejected may have been stored without
//! that record, for example by release 0.3.0. Such a row is restored from the JSON object of its columns.
//!
//! The upstream may have changed its fields since a row was rejected, and the document with it. A row therefore keeps
//! the stored values that the current document does not find in the original.

use std::{borrow::Cow, cell::Cell as Counter, sync::Arc};

use tenure_document::flow::spec::{RecordForm, RowColumn, Spec};
use tenure_flow_rules::broker::BrokerLoss;

use super::{
    Decoded,
    charset::starts_utf16,
    column_arrival::{ArrivalColumns, NOT_STORED},
    enclosing::EnclosingValues,
    expansion::{Branch, Expansion},
    format::Content,
    message::Message,
    ndjson::{self, PointerTree, ValueTarget},
    row::RowReader,
    steps::{Path, Stop},
};
use crate::record::{
    Batch, Cell, Extent, Rejected, RejectedContext, RejectionStage, Rows,
    context::{EnclosingMessage, Nesting},
};

/// The error for a record that was received only in part.
pub(super) const CUT_OFF: &str = "the connection ended in the middle of this record";
/// Appended to the error of a line that was rejected while the codec was waiting for a header.
pub(super) const IN_PLACE_OF_HEADER: &str = "; this line was in place of the header row";
/// The start of the error of an entry that stands for messages which a broker has lost.
const LOSS: &str = "gap: ";
const NO_MESSAGE: &str = "the document takes values from the enclosing message, which was not stored with this record";
const NOT_SELECTED: &str = "the codec's `each` no longer selects this record in its message";
const AMBIGUOUS: &str = "Tenure cannot determine whether this text is a whole record, a row or one value of a row";
const RENAMED_COLUMN: &str =
    "a column seems to have been renamed since the row was rejected, so its value would be lost";
const OTHER_TABLES: &str = "its row was made for none of the sink's current tables, and its original was not stored";
const NOT_UNSEALED: &str = "its values would be changed, because this cluster has no sealed copy of it";
const UNFIT_ROW: &str =
    "the row does not fit the document's `date_order`, `epoch`, `format`, `decimal` or `thousands`, or is too large";
/// Maximum memory for the rows of one replayed message.
const MAX_REPLAYED_ROW_BYTES: usize = 96 * 1024 * 1024;

/// Returns the entry that records a loss among the rejected records. A replay leaves it unchanged.
pub fn loss_record(loss: &BrokerLoss) -> Rejected {
    let range = serde_json::json!({ "missing": loss.count, "from": loss.position_before, "to": loss.position_after });
    Rejected::new(format!("{LOSS}{}", loss.detail), range.to_string().as_bytes()).at_stage(RejectionStage::Loss)
}

impl RowReader {
    /// Notes what a replay needs to know about the row that was added after `since`, if its record is an entire line.
    #[inline]
    pub(super) fn note_record(&self, rows: &mut Rows, since: Extent) {
        rows.surround(since, self.header_line(), None, self.arrival().map(ArrivalColumns::keys));
    }
}

/// Turns the rejected records of one flow into rows.
pub struct Replayer {
    reader: RowReader,
    /// The labels of the columns, in the order of the cells.
    columns: Vec<String>,
    /// Reads a row that was stored as a JSON object of its columns.
    stored_row: PointerTree,
    /// Whether the codec turns lines of text into JSON objects, so that a stored row is never in the feed's format.
    converts_records: bool,
    /// Whether the feed is binary. The caller has then tried to convert the stored messages.
    converts_messages: bool,
    /// Whether the current record is replayed with the records within it, for the tables that have their own `each`. If a
    /// table has rejected the record's row, those were already stored or rejected by themselves.
    includes_branches: bool,
}

/// Why a stored record did not become a row.
enum ReplayError {
    /// The current document rejects the record, with this error.
    Invalid(String),
    /// The stored record lacks something that the current document needs.
    Incomplete(&'static str),
    /// The entry is not a complete record in text form, as its error already says.
    Unusable,
}

impl From<Stop> for ReplayError {
    fn from(stop: Stop) -> ReplayError {
        match stop {
            Stop::Shape(error) => ReplayError::Invalid(error),
            Stop::TooHeavy => ReplayError::Incomplete("its rows are too large"),
        }
    }
}

/// Selects the records of a message that are replayed.
struct Selection<'s> {
    /// The table whose own `each` has selected the stored record.
    branch: Option<&'s Branch>,
    /// The indexes that the stored record and its enclosing elements had.
    indexes: &'s [u32],
    includes: &'s dyn Fn(&str) -> bool,
}

impl Replayer {
    /// Creates a replayer that uses the flow's current document.
    pub fn new(spec: &Spec) -> Replayer {
        let reader = RowReader::new(spec);
        let columns: Vec<String> = spec.sink.columns().map(RowColumn::label).collect();
        let mut stored_row = PointerTree::default();
        for (at, name) in columns.iter().enumerate() {
            stored_row.add(&format!("/{}", name.replace('~', "~0").replace('/', "~1")), ValueTarget::Column(at));
        }
        let converts_records = !reader.is_json() && spec.codec.capabilities().records == RecordForm::Json;
        let converts_messages = spec.codec.converts_messages();
        Replayer { reader, columns, stored_row, converts_records, converts_messages, includes_branches: false }
    }

    /// Sets the time at which the next record was rejected, in microseconds since 1970. It stands in for the time of
    /// arrival if a column's format has no year.
    pub fn set_rejection_time(&mut self, unix_micros: i64) {
        self.reader.set_arrived(unix_micros);
    }

    /// Adds a stored record to `batch`, as rows or as a rejected record. Returns the number of records that the
    /// document's filter excludes. The batch's position is not changed, and records are not checked for repeats.
    pub fn replay(&mut self, mut stored: Rejected, batch: &mut Batch) -> usize {
        if self.converts_messages && stored.context.as_ref().is_some_and(|context| context.is_unconverted) {
            batch.rejected.push(stored);
            return 0;
        }
        stored.remove_replay_note();
        self.includes_branches = stored.stage != RejectionStage::Table && !self.reader.plan.branches.is_empty();
        let (extent, before) = (batch.rows.extent(), batch.rejected.len());
        let original = stored.context.as_deref().and_then(|context| Some((context, context.original.as_deref()?)));
        // If the row's only cell is the original, the row has no values of its own. However, a row also equals its
        // original if the columns are named after the record's fields.
        let is_row = |text: &str| self.stored_columns(text).is_some();
        let row = original.filter(|(_, original)| original.as_bytes() != &stored.raw[..] || is_row(original));
        let has_row = row.is_some();
        let result = match row {
            Some((context, original)) => self.row_with_original(&stored, context, original, batch).map(|()| 0),
            None => self.try_replay(&stored, batch),
        };
        let error = match result {
            Ok(filtered) => {
                self.reader.annotate(&mut batch.rejected[before..]);
                return filtered;
            }
            Err(error) => error,
        };
        batch.rows.truncate(extent);
        batch.rejected.truncate(before);
        match error {
            ReplayError::Invalid(error) if has_row => stored.add_replay_note(&error),
            ReplayError::Invalid(error) => {
                stored = stored.rejected_by_codec(error);
                self.reader.annotate(std::slice::from_mut(&mut stored));
            }
            ReplayError::Incomplete(why) => stored.add_replay_note(why),
            ReplayError::Unusable => (),
        }
        batch.rejected.push(stored);
        0
    }

    fn try_replay(&mut self, stored: &Rejected, batch: &mut Batch) -> Result<usize, ReplayError> {
        let no_context = RejectedContext::default();
        let context = stored.context.as_deref().unwrap_or(&no_context);
        // A record is stored in the feed's charset only if it was rejected before it was converted to UTF-8.
        let text = match (context.original.as_deref(), std::str::from_utf8(&stored.raw)) {
            (Some(text), _) | (None, Ok(text)) => Cow::Borrowed(text),
            (None, Err(_)) => self.reader.plan.charset.decode(&stored.raw).map_err(|_| ReplayError::Unusable)?,
        };
        if context.is_utf16 || starts_utf16(&stored.raw) {
            return Err(ReplayError::Incomplete("it is a fragment of UTF-16 text"));
        }
        if !stored.stage.is_replayable() || context.original.is_none() && !stored.is_complete() {
            return Err(ReplayError::Unusable);
        }
        self.reader.forget_header();
        if context.has_hidden_secrets {
            return Err(ReplayError::Incomplete(NOT_UNSEALED));
        }
        if stored.stage == RejectionStage::Table && context.original.is_none() {
            return self.row_without_original(&text, batch);
        }
        let format = &self.reader.plan.format;
        if format.ignores(&text) {
            return Ok(1);
        }
        if context.is_in_place_of_header
            && !format.depends_on_header()
            && !format.is_record_after_all(context.delimiter)
        {
            return Err(ReplayError::Incomplete("it may be a title or a header rather than a record"));
        }
        if let Some(arrival) = self.reader.arrival_mut() {
            arrival.restore(&context.arrival).map_err(ReplayError::Incomplete)?;
        }
        if context.is_tombstone {
            self.reader.read_tombstone(&mut batch.rows, MAX_REPLAYED_ROW_BYTES).map_err(ReplayError::Invalid)?;
            return Ok(0);
        }
        if let Some(header) = context.header.as_deref() {
            if self.reader.awaits_header() {
                self.reader.read_header(Some(header)).map_err(ReplayError::Invalid)?;
            }
            self.reader.restore_later_header(header);
        }
        match context.index {
            Some(index) => self.element(&text, index, context, batch),
            None => self.decode(self.without_stored_prefix(&text), batch),
        }
    }

    /// A stored record has its prefix only if it was rejected before the codec had the right `prefix`.
    fn without_stored_prefix<'t>(&self, text: &'t str) -> &'t str {
        let rest = self.reader.plan.without_prefix(text).filter(|rest| rest.len() < text.len());
        // The pattern may also match the start of JSON that has already lost its prefix.
        rest.filter(|_| !text.starts_with('{') && !ndjson::is_complete(text.as_bytes())).unwrap_or(text)
    }

    /// Replays a row that was stored together with its original. The row is never filtered out, because it has already
    /// passed the filter that applied to it.
    fn row_with_original(
        &mut self,
        stored: &Rejected,
        context: &RejectedContext,
        original: &str,
        batch: &mut Batch,
    ) -> Result<(), ReplayError> {
        let (extent, first, before) = (batch.rows.extent(), batch.rows.len(), batch.rejected.len());
        let text = String::from_utf8_lossy(&stored.raw);
        let error = match self.try_replay(stored, batch) {
            Ok(_) if batch.rows.len() > first => return self.restore_values(&text, first, &mut batch.rows),
            Ok(_) => batch.rejected.drain(before..).next().map(|rejected| String::from(rejected.error)),
            Err(ReplayError::Invalid(error)) => Some(error),
            Err(error) => return Err(error),
        };
        batch.rows.truncate(extent);
        batch.rejected.truncate(before);
        // The original has a value that the document cannot convert, and that the stored row may lack.
        let is_unconvertible = error.is_some() && self.finds_a_value(original);
        let Some(values) = self.stored_columns(&text).filter(|_| !is_unconvertible) else {
            let excluded =
                "the codec now excludes this record, and its stored row does not have the document's columns";
            return Err(error.map_or(ReplayError::Incomplete(excluded), ReplayError::Invalid));
        };
        self.row(&text, &values, &mut batch.rows)?;
        batch.rows.keep_original(original, context.index);
        let header: Option<Arc<str>> = context.header.as_deref().map(Arc::from);
        let message = context.message.as_ref().map(|it| ([&*it.before, &*it.after], context.nesting.clone()));
        batch.rows.surround(extent, header.as_ref(), message, self.reader.arrival().map(ArrivalColumns::keys));
        Ok(())
    }

    /// Returns the index of each column that takes its value from the record.
    fn mapped_columns(&self) -> impl Iterator<Item = usize> {
        self.reader.plan.columns.iter().enumerate().filter(|(_, pointer)| pointer.is_some()).map(|(at, _)| at)
    }

    /// True if the column at `at` belongs to a table that the last row goes to.
    fn is_routed(&self, at: usize, rows: &Rows) -> bool {
        self.reader.plan.router.as_ref().is_none_or(|router| router.routed_columns(rows).nth(at) == Some(true))
    }

    /// Returns whether the pointer of any column finds a value in `record`.
    fn finds_a_value(&self, record: &str) -> bool {
        let mut probe = Rows::default();
        self.reader.read(record, None, &mut probe, MAX_REPLAYED_ROW_BYTES);
        self.mapped_columns().any(|at| probe.last_cell(at) != Cell::Null)
    }

    /// Fills the columns for which the original had no value from the stored row `text`. The rows from `first` on were
    /// decoded from the original.
    fn restore_values(&self, text: &str, first: usize, rows: &mut Rows) -> Result<(), ReplayError> {
        let is_null = |at: &usize| (first..rows.len()).all(|row| rows.row(row).cell(*at) == Cell::Null);
        let lacks_value = |at: &usize| is_null(at) && !self.reader.plan.computed.has_result(*at, rows);
        let mut lost: Vec<usize> =
            self.mapped_columns().filter(lacks_value).filter(|at| self.is_routed(*at, rows)).collect();
        let Ok(stored) = serde_json::from_str::<serde_json::Map<String, serde_json::Value>>(text) else {
            return Ok(());
        };
        let has_value =
            |value: &serde_json::Value| !value.is_null() && value.as_str().is_none_or(|text| !text.trim().is_empty());
        // A column's label gains or loses its table if the sink changes between `table` and `tables`.
        let is_known = |name: &String| {
            let has_same_name = |at: &usize| self.columns[*at].rsplit('.').next() == name.rsplit('.').next();
            self.columns.contains(name) || (0..self.columns.len()).filter(has_same_name).any(|at| !is_null(&at))
        };
        if lost.iter().any(|at| !stored.contains_key(&self.columns[*at]))
            && stored.iter().any(|(name, value)| has_value(value) && !is_known(name))
        {
            return Err(ReplayError::Incomplete(RENAMED_COLUMN));
        }
        lost.retain(|at| stored.get(&self.columns[*at]).is_some_and(has_value));
        if lost.is_empty() {
            return Ok(());
        }
        if rows.len() > first + 1 {
            return Err(ReplayError::Incomplete("it now becomes several rows, which lack a value of the stored row"));
        }
        let (mut values, unfit) = (Rows::default(), |_: String| ReplayError::Incomplete(UNFIT_ROW));
        values.add(self.columns.len());
        self.stored_row.read(text, &[], &mut values, MAX_REPLAYED_ROW_BYTES).map_err(unfit)?;
        for at in (0..self.columns.len()).filter(|at| !lost.contains(at)) {
            values.set(at, Cell::Null);
        }
        self.reader.plan.dates.rewrite_stored(&mut values, self.reader.arrived().unwrap_or_default()).map_err(unfit)?;
        self.reader.plan.numbers.rewrite(&mut values).map_err(unfit)?;
        for at in lost {
            rows.set(at, values.last_cell(at));
        }
        Ok(())
    }

    /// Replays a row of which only the values were stored.
    fn row_without_original(&self, text: &str, batch: &mut Batch) -> Result<usize, ReplayError> {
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
        if self.reader.plan.router.is_some() {
            return Err(ReplayError::Incomplete(OTHER_TABLES));
        }
        if self.converts_records {
            return Err(ReplayError::Incomplete(AMBIGUOUS));
        }
        if self.reader.arrival().is_some() {
            return Err(ReplayError::Incomplete(NOT_STORED));
        }
        // The row's only cell may have been the entire record. If the document has no use for that record, the text may
        // instead be a row whose columns have all been renamed.
        match self.decode(text, batch) {
            Ok(1..) if !self.stores_only_the_record() => Err(ReplayError::Incomplete(AMBIGUOUS)),
            Err(ReplayError::Invalid(_)) => Err(ReplayError::Incomplete(AMBIGUOUS)),
            result => result,
        }
    }

    /// Decodes a line or a message.
    fn decode(&self, text: &str, batch: &mut Batch) -> Result<usize, ReplayError> {
        if self.reader.plan.format.depends_on_header() && self.reader.header_line().is_none() {
            return Err(ReplayError::Incomplete(
                "the header row was not stored with this record; set `fields` in the codec",
            ));
        }
        let Some(each) = &self.reader.plan.each else { return self.single_record(text, None, batch) };
        let expanded = each.expand(text);
        // A record that is itself an array of plain values is not a message, even if `each` selects the whole text.
        let (mut is_message, last_id) = (false, Counter::new(0));
        each.read(&expanded, &mut Rows::default(), MAX_REPLAYED_ROW_BYTES).map_err(ReplayError::Invalid)?;
        each.steps.walk(&mut Path::new(&expanded, &last_id, &[]), &mut |path| {
            is_message |= !each.is_single_array || path.last().text.starts_with(['{', '[']);
            Ok(())
        })?;
        if is_message {
            let all = Selection { branch: None, indexes: &[], includes: &|_| true };
            Ok(self.message(each, &expanded, &all, batch)?.unwrap_or_default())
        } else if self.reader.plan.needs_enclosing_text() {
            Err(ReplayError::Incomplete(NO_MESSAGE))
        } else {
            self.single_record(text, None, batch)
        }
    }

    /// Decodes an element that `each` has selected, as the only record of its message.
    fn element(
        &self,
        text: &str,
        index: u32,
        context: &RejectedContext,
        batch: &mut Batch,
    ) -> Result<usize, ReplayError> {
        let (plan, Nesting { path, table }) = (&self.reader.plan, &context.nesting);
        let branch = plan.branches.iter().find(|branch| table.as_ref() == Some(&branch.table));
        let each = match (table, branch, &plan.each) {
            (Some(_), Some(branch), _) => &branch.each,
            (Some(_), None, _) => return Err(ReplayError::Incomplete(NOT_SELECTED)),
            (None, _, Some(each)) => each,
            (None, _, None) => return self.decode(self.without_stored_prefix(text), batch),
        };
        let Some(EnclosingMessage { before, after }) = context.message.as_ref().filter(|_| !each.reads_records) else {
            if branch.is_some() || plan.needs_enclosing_text() {
                return Err(ReplayError::Incomplete(NO_MESSAGE));
            }
            return self.single_record(text, Some(index), batch);
        };
        let whole = format!("{before}{text}{after}");
        let expanded = plan.each.as_ref().map_or(Cow::Borrowed(&*whole), |each| each.expand(&whole));
        // Records elsewhere in the message would be stored once for each of its rejected elements.
        let own = whole.as_bytes()[before.len()..][..text.len()].as_ptr_range();
        let is_own =
            |record: &str| own.contains(&record.as_ptr()) || matches!(expanded, Cow::Owned(_)) && record == text;
        let selection = Selection { branch, indexes: &[&path[..], &[index]].concat(), includes: &is_own };
        self.message(each, &expanded, &selection, batch)?.ok_or(ReplayError::Incomplete(NOT_SELECTED))
    }

    /// Returns the number of filtered records, or `None` if the message has no selected record.
    fn message(
        &self,
        each: &Message,
        text: &str,
        &Selection { branch, indexes, includes }: &Selection<'_>,
        batch: &mut Batch,
    ) -> Result<Option<usize>, ReplayError> {
        let (mut values, mut max_weight) = (EnclosingValues::default(), MAX_REPLAYED_ROW_BYTES);
        let is_wanted = each.read(text, &mut values.rows, max_weight).map_err(ReplayError::Invalid)?.is_wanted;
        let (mut expansion, last_id) = (Expansion::new(&self.reader, text, max_weight), Counter::new(0));
        let mut total = None;
        each.steps.walk(&mut Path::new(text, &last_id, indexes), &mut |path| {
            if !includes(path.last().text) {
                return Ok(());
            }
            let (since, mut decoded) = ((batch.rows.extent(), batch.rejected.len()), Decoded::FILTERED);
            if is_wanted {
                expansion.update(each, &mut values, path)?;
                decoded = self.reader.add_element(branch, &values, path, batch, &mut max_weight)?;
                max_weight += expansion.note_record(&self.reader, branch, path, since, batch);
            }
            if self.includes_branches && branch.is_none() && decoded.filtered + decoded.rejected == 0 {
                decoded += expansion.read_branches(&self.reader, path, (batch, &mut max_weight), &mut |_, _| ())?;
            }
            *total.get_or_insert(0) += decoded.filtered + usize::from(decoded.records() == 0);
            Ok(())
        })?;
        Ok(total)
    }

    fn single_record(&self, text: &str, index: Option<u32>, batch: &mut Batch) -> Result<usize, ReplayError> {
        let since = batch.rows.extent();
        let mut decoded = self.record(text, index, &mut batch.rows)?;
        self.reader.note_record(&mut batch.rows, since);
        if self.includes_branches && decoded.filtered == 0 {
            let (mut max_weight, last_id) = (MAX_REPLAYED_ROW_BYTES, Counter::new(0));
            let (mut expansion, path) =
                (Expansion::new(&self.reader, text, max_weight), Path::new(text, &last_id, &[]));
            decoded += expansion.read_branches(&self.reader, &path, (batch, &mut max_weight), &mut |_, _| ())?;
        }
        Ok(decoded.filtered + usize::from(decoded.records() == 0))
    }

    fn record(&self, text: &str, index: Option<u32>, rows: &mut Rows) -> Result<Decoded, ReplayError> {
        let result = match self.reader.read(text, None, rows, MAX_REPLAYED_ROW_BYTES).content {
            _ if rows.weight() > MAX_REPLAYED_ROW_BYTES => Err(Stop::TooHeavy.into()),
            Content::Row | Content::NullRow => {
                rows.keep_original(text, index);
                return Ok(Decoded { rows: 1, ..Decoded::default() });
            }
            Content::Enclosing => Ok(Decoded::default()),
            Content::Filtered => Ok(Decoded::FILTERED),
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
        // The row goes to the tables that it was made for.
        let tables = self.reader.plan.router.iter().flat_map(|router| &router.routing.tables);
        let (routed, others): (Vec<_>, Vec<_>) =
            tables.partition(|table| table.columns().any(|at| stored.contains_key(&self.columns[at])));
        let is_lacking =
            |at: usize| !stored.contains_key(&self.columns[at]) && !others.iter().any(|it| it.columns().contains(&at));
        let lacks_column = self.mapped_columns().any(is_lacking);
        let has_other_keys = stored.keys().any(|key| !self.columns.contains(key));
        if lacks_column && has_other_keys {
            return Err(ReplayError::Incomplete(RENAMED_COLUMN));
        }
        if self.reader.arrival().is_some_and(|it| it.columns().any(is_lacking)) {
            return Err(ReplayError::Incomplete(NOT_STORED));
        }
        rows.add(self.reader.plan.columns.len());
        routed.iter().for_each(|table| rows.set(table.flag(), Cell::Bool(true)));
        self.reader.set_params(rows, MAX_REPLAYED_ROW_BYTES);
        let read = self.stored_row.read(text, &[], rows, MAX_REPLAYED_ROW_BYTES);
        let read =
            read.and_then(|_| self.reader.plan.dates.rewrite_stored(rows, self.reader.arrived().unwrap_or_default()));
        if read.and_then(|()| self.reader.plan.numbers.rewrite(rows)).is_err() {
            rows.pop();
            return Err(ReplayError::Incomplete(UNFIT_ROW));
        }
        // A stored row has `null` for a missing field too, and `on_conflict: merge` must not erase that field's column.
        rows.forget_last_nulls();
        // Other keys belong to columns that were removed, or show that the text is a whole record.
        let mut as_record = Rows::default();
        if has_other_keys
            && !self.converts_records
            && routed.is_empty()
            && matches!(self.record(text, None, &mut as_record), Ok(Decoded { rows: 1, .. }))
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
    use tenure_document::flow::{Document, spec::Compression};

    use super::*;
    use crate::{
        compression::decompress_message,
        decoder::{
            Arrival, Decoder,
            charset::{NOT_UTF8, SEEMS_UTF16},
        },
        record::{SECRETS_HIDDEN, StoredDetails, text::readable},
        stored_error::parse_stored_error,
    };

    const COLUMNS: &str = r#"{"n": "/seq", "v": "/data/v"}"#;
    const FROM_TABLE: &str = "violates check constraint";
    const NOT_REPLAYED: &str = "; not replayed: ";

    /// Returns a record as release 0.3.0 stores it.
    fn without_stage(error: impl AsRef<str>, raw: &[u8]) -> Rejected {
        Rejected::from_stored(error.as_ref(), raw.to_vec().into(), raw.len() as u64, StoredDetails::default())
    }

    /// Rejects a row of `batch`, and returns the record as it is read from a sink.
    fn rejected_row(batch: &Batch, row: usize) -> Rejected {
        let rejected = Rejected::of_row(FROM_TABLE, br#"{"n":0,"v":0}"#, &batch.rows, row);
        Rejected::from_stored(FROM_TABLE, rejected.raw.clone(), rejected.length, rejected.details(usize::MAX))
    }

    fn decoded(codec: &str, columns: &str, feed: &str) -> Batch {
        let (mut decoder, mut batch) = (Decoder::new(&spec(codec, columns), None), Batch::default());
        decoder.frames.arrive(Arrival { unix_micros: 1, metadata: None });
        let mut feed = feed.as_bytes();
        while decoder.next(&mut feed, &mut batch).is_some() {}
        batch
    }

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
    fn a_rejected_record_can_be_replayed_after_the_flow_document_is_corrected() {
        let ndjson = r#"{"ndjson": {}}"#;
        let stored = rejected_by_codec(ndjson, r#"{"n": "/sq"}"#, r#"{"n":9,"seq":1,"data":{"v":"a"}}"#);
        assert_eq!(replayed(ndjson, COLUMNS, stored.clone()), only_rows(&[r#"{"n":1,"v":"a"}"#]));
        assert_eq!(replayed(ndjson, r#"{"n": "/sq"}"#, stored.clone()).1, [&*stored.error]);
        assert_eq!(replayed(r#"{"ndjson": {"where": {"/seq": 2}}}"#, COLUMNS, stored), (vec![], vec![], 1));
    }

    #[test]
    fn a_stored_codec_error_is_recognised_from_its_text() {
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
            assert_eq!(parse_stored_error(&error).stage, RejectionStage::Codec, "{error}");
        }
        let corrupt = decompress_message(Compression::Gzip, b"this is not gzip", 100).unwrap_err().error.to_string();
        for error in [CUT_OFF, LOSS, &corrupt] {
            assert!(!parse_stored_error(error).stage.is_replayable(), "{error}");
        }
    }

    #[test]
    fn a_rejected_message_can_be_split_into_several_records_during_replay() {
        let stored = rejected_by_codec(r#"{"ndjson": {}}"#, COLUMNS, r#"{"items":[{"seq":1},{"x":0},{"seq":2}]}"#);
        let (rows, errors, _) = replayed(r#"{"ndjson": {"each": "/items"}}"#, COLUMNS, stored);
        assert_eq!((rows.len(), errors.len()), (2, 1));
    }

    #[test]
    fn a_replayed_array_element_can_use_fields_of_its_stored_parent_message() {
        let (each, columns) = (r#"{"ndjson": {"each": "/items"}}"#, r#"{"n": "/seq", "v": "^/v"}"#);
        let stored = rejected_by_codec(each, r#"{"n": "/sq"}"#, r#"{"v":1,"items":[{"seq":1}]}"#);
        assert_eq!(replayed(each, r#"{"n": "/seq"}"#, stored.clone()), only_rows(&[r#"{"n":1}"#]));
        assert_eq!(replayed(each, columns, stored.clone()), only_rows(&[r#"{"n":1,"v":1}"#]));
        let (rows, errors, _) = replayed(each, columns, without_stage(&stored.error, &stored.raw));
        assert!(rows.is_empty() && errors[0].contains("enclosing message"), "{errors:?}");
    }

    #[test]
    fn replay_rebuilds_a_rejected_row_from_the_record_that_the_feed_sent() {
        let ndjson = r#"{"ndjson": {}}"#;
        let batch =
            decoded(ndjson, r#"{"n": "/seq", "v": "/typo"}"#, "{\"seq\":1}\n{\"seq\":2,\"data\":{\"v\":\"a\"}}\n");
        assert_eq!(replayed(ndjson, COLUMNS, rejected_row(&batch, 1)), only_rows(&[r#"{"n":2,"v":"a"}"#]));

        // A document that cannot convert a value of the original keeps the original and the row for a later replay.
        let (mut again, unfit) = (Batch::default(), r#"{"n": "/seq", "v": {"at": "/data/v", "epoch": "ms"}}"#);
        Replayer::new(&spec(ndjson, unfit)).replay(rejected_row(&batch, 1), &mut again);
        assert_eq!((again.rows.len(), again.rejected[0].stage), (0, RejectionStage::Table));
        assert_eq!(replayed(ndjson, COLUMNS, again.rejected.remove(0)), only_rows(&[r#"{"n":2,"v":"a"}"#]));
    }

    #[test]
    fn replay_falls_back_to_the_saved_column_value_if_the_record_lacks_the_configured_field() {
        let (ndjson, csv) = (r#"{"ndjson": {}}"#, r#"{"csv": {"header": true}}"#);
        let (each, filter) = (r#"{"ndjson": {"each": "/d"}}"#, r#"{"ndjson": {"where": {"/kind": "trade"}}}"#);
        let (record, row) = ("{\"seq\":1,\"price\":3.5}\n", r#"{"n":1,"v":3.5}"#);
        let columns = r#"{"n": "/seq", "v": "/price"}"#;
        let (one_renamed, all_renamed) = (r#"{"n": "/seq", "v": "/px"}"#, r#"{"n": "/id", "v": "/px"}"#);
        for (old_codec, feed, new_codec, row) in [
            (ndjson, record, ndjson, row),
            (ndjson, record, filter, row),
            (each, "{\"d\":[{\"seq\":1,\"price\":3.5}]}\n", each, row),
            (csv, "seq,price\n1,3.5\n", csv, r#"{"n":"1","v":"3.5"}"#),
        ] {
            let stored = Rejected::of_row(FROM_TABLE, row.as_bytes(), &decoded(old_codec, columns, feed).rows, 0);
            for renamed in [one_renamed, all_renamed] {
                assert_eq!(replayed(new_codec, renamed, stored.clone()), only_rows(&[row]), "{new_codec} {renamed}");
                // The original is still there if the table rejects the row again.
                let mut again = Batch::default();
                Replayer::new(&spec(new_codec, renamed)).replay(stored.clone(), &mut again);
                assert_eq!(Rejected::of_row(FROM_TABLE, row.as_bytes(), &again.rows, 0), stored);
            }
            let (rows, errors, _) = replayed(new_codec, r#"{"n": "/seq", "px": "/px"}"#, stored);
            assert!(rows.is_empty() && errors[0].ends_with(RENAMED_COLUMN), "{rows:?} {errors:?}");
        }
    }

    #[test]
    fn replay_falls_back_to_saved_column_values_if_columns_are_named_after_the_json_fields() {
        let (ndjson, row) = (r#"{"ndjson": {}}"#, r#"{"n":1,"v":3.5}"#);
        let batch = decoded(ndjson, r#"{"n": "/n", "v": "/v"}"#, &format!("{row}\n"));
        let stored = Rejected::of_row(FROM_TABLE, row.as_bytes(), &batch.rows, 0);
        assert_eq!(replayed(ndjson, r#"{"n": "/n", "v": "/px"}"#, stored.clone()), only_rows(&[row]));
        let (rows, errors, _) = replayed(ndjson, r#"{"n": "/n", "px": "/px"}"#, stored);
        assert!(rows.is_empty() && errors[0].ends_with(RENAMED_COLUMN), "{rows:?} {errors:?}");
    }

    #[test]
    fn a_rejected_csv_row_is_replayed_with_the_header_that_preceded_it() {
        let csv = r#"{"csv": {"header": true}}"#;
        let batch = decoded(csv, r#"{"n": "/a", "v": "/b"}"#, "a,b,c\n1,2,3\nc,b,a\n4,5,6\n");
        let columns = r#"{"n": "/a", "v": "/c"}"#;
        assert_eq!(replayed(csv, columns, rejected_row(&batch, 0)), only_rows(&[r#"{"n":"1","v":"3"}"#]));
        assert_eq!(replayed(csv, columns, rejected_row(&batch, 1)), only_rows(&[r#"{"n":"6","v":"4"}"#]));
    }

    #[test]
    fn an_array_element_keeps_its_metadata_if_it_is_rejected_again_during_replay() {
        let (each, columns) = (r#"{"ndjson": {"each": "/items"}}"#, r#"{"n": "/seq", "t": {"meta": "received_at"}}"#);
        let feed = "{\"v\":1,\"items\":[{\"seq\":1}]}\n{\"items\":[{\"seq\":2},{\"seq\":3}],\"v\":2}\n";
        let mut again = Batch::default();
        Replayer::new(&spec(each, columns)).replay(rejected_row(&decoded(each, columns, feed), 2), &mut again);
        let stored = rejected_row(&again, 0);
        assert_eq!((again.rows.len(), stored.context.as_ref().unwrap().index), (1, Some(1)));
        let more = r#"{"n": "/seq", "v": "^/v", "t": {"meta": "received_at"}}"#;
        assert_eq!(replayed(each, more, stored), only_rows(&[r#"{"n":3,"v":2,"t":"1970-01-01T00:00:00.000001Z"}"#]));
    }

    #[test]
    fn replay_fails_for_an_array_element_if_the_flow_needs_the_entire_parent_message() {
        let (each, columns) = (r#"{"ndjson": {"each": "/items"}}"#, r#"{"n": "/seq", "v": "/v"}"#);
        let feed = "{\"items\":[{\"seq\":1},{\"seq\":2}],\"other\":[{\"seq\":9}]}\n";
        let (stored, whole) = (rejected_row(&decoded(each, columns, feed), 0), r#"{"n": "/seq", "v": "^"}"#);
        for (codec, columns) in [(each, whole), (r#"{"ndjson": {"each": "/other"}}"#, columns)] {
            let (rows, errors, _) = replayed(codec, columns, stored.clone());
            assert!(rows.is_empty() && errors[0].contains(NOT_REPLAYED), "{rows:?} {errors:?}");
        }
        // A row that already had the entire message is replayed from its values.
        assert_eq!(
            replayed(each, whole, rejected_row(&decoded(each, whole, feed), 0)),
            only_rows(&[r#"{"n":0,"v":0}"#])
        );
    }

    #[test]
    fn a_rejected_row_cannot_be_replayed_after_all_its_columns_are_renamed() {
        let (codec, mut stored) =
            (r#"{"ndjson": {"where": {"/type": "log"}}}"#, without_stage(FROM_TABLE, br#"{"a":1,"b":2}"#));
        for _ in 0..2 {
            let mut batch = Batch::default();
            assert_eq!(Replayer::new(&spec(codec, COLUMNS)).replay(stored, &mut batch), 0);
            stored = batch.rejected.remove(0);
            assert_eq!(&*stored.error, format!("{FROM_TABLE}{NOT_REPLAYED}{AMBIGUOUS}"));
        }
    }

    #[test]
    fn replay_matches_the_values_of_a_rejected_row_to_columns_by_name() {
        let (ndjson, stored) = (r#"{"ndjson": {}}"#, without_stage(FROM_TABLE, br#"{"n":1.50,"v":"a\"b"}"#));
        assert_eq!(replayed(ndjson, COLUMNS, stored.clone()), only_rows(&[r#"{"n":1.50,"v":"a\"b"}"#]));
        let more = r#"{"n": "/seq", "v": "/data/v", "new": "/new"}"#;
        assert_eq!(replayed(ndjson, more, stored.clone()), only_rows(&[r#"{"n":1.50,"v":"a\"b","new":null}"#]));
        let (rows, errors, _) = replayed(ndjson, r#"{"n": "/seq", "value": "/data/v"}"#, stored);
        assert!(rows.is_empty() && errors[0].starts_with(FROM_TABLE) && errors[0].contains("renamed"), "{errors:?}");
    }

    #[test]
    fn replay_does_not_convert_a_localised_number_twice() {
        let csv = r#"{"csv": {"header": true}}"#;
        let columns = r#"{"n": "/n", "v": {"at": "/v", "decimal": ",", "thousands": "."}}"#;
        for row in [r#"{"n":"1","v":"1,234"}"#, r#"{"n":"1","v":1.234}"#] {
            let stored = without_stage(FROM_TABLE, row.as_bytes());
            assert_eq!(replayed(csv, columns, stored), only_rows(&[r#"{"n":"1","v":1.234}"#]));
        }
        let (rows, errors, _) = replayed(csv, columns, without_stage(FROM_TABLE, br#"{"n":"1","v":"1.5"}"#));
        assert!(rows.is_empty() && errors[0].contains("`thousands`"), "{errors:?}");
    }

    #[test]
    fn a_row_is_replayed_unchanged_even_if_a_value_looks_like_an_error_message() {
        for value in ["request body is not JSON", "the record has no ID", CUT_OFF, SECRETS_HIDDEN, NOT_REPLAYED] {
            let row = format!(r#"{{"n":3,"v":"{value}"}}"#);
            let stored = without_stage(format!("value too long; column v: {value:?}"), row.as_bytes());
            for codec in [r#"{"ndjson": {}}"#, r#"{"ndjson": {"where": {"/type": "log"}}}"#] {
                assert_eq!(replayed(codec, COLUMNS, stored.clone()), only_rows(&[&row]));
            }
        }
    }

    #[test]
    fn a_rejected_row_is_replayed_unchanged_if_the_flow_stores_raw_records() {
        let stored = without_stage(FROM_TABLE, br#"{"raw":1,"seq":2}"#);
        assert_eq!(replayed(r#"{"ndjson": {}}"#, r#"{"raw": ""}"#, stored), only_rows(&[r#"{"raw":1,"seq":2}"#]));
    }

    #[test]
    fn replay_fails_if_the_rejected_data_could_be_either_a_table_row_or_a_feed_record() {
        for (columns, text) in [
            (r#"{"payload": "/data"}"#, r#"{"payload":1,"x":2}"#),
            (r#"{"value": "/data/v"}"#, r#"{"v":"abc"}"#),
            (r#"{"id": "/data/id", "v": "/v"}"#, r#"{"id":1,"v":2,"data":{"id":3}}"#),
        ] {
            let (rows, errors, _) = replayed(r#"{"ndjson": {}}"#, columns, without_stage(FROM_TABLE, text.as_bytes()));
            assert!(rows.is_empty() && errors[0].ends_with(AMBIGUOUS), "{text}: {rows:?} {errors:?}");
        }
    }

    #[test]
    fn a_record_with_redacted_secrets_cannot_be_replayed() {
        let stored = without_stage(format!("the record is an array{SECRETS_HIDDEN}"), br#"{"seq":"{account}"}"#);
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
    fn a_rejected_csv_line_can_be_replayed_with_the_setting_that_its_error_suggests() {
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
    fn a_rejected_csv_line_that_is_not_a_valid_data_row_cannot_be_replayed() {
        let (header, columns) = (r#"{"csv": {"header": true}}"#, r#"{"n": "/a", "v": "/b"}"#);
        let fields = r#"{"csv": {"fields": ["a", "b"], "charset": "latin1"}}"#;
        for stored in [
            rejected_by_codec(header, columns, "Daily report"),
            rejected_by_codec(header, columns, "Report; daily"),
            without_stage(format!("{NOT_UTF8}invalid{IN_PLACE_OF_HEADER}"), b"H\xf6he,b"),
            without_stage(format!("{NOT_UTF8}{SEEMS_UTF16}"), b"\0x\0,\0y\0"),
        ] {
            let (rows, errors, _) = replayed(fields, columns, stored);
            assert!(rows.is_empty() && errors[0].contains(NOT_REPLAYED), "{rows:?} {errors:?}");
        }
    }

    #[test]
    fn a_row_that_the_sink_rejected_is_not_parsed_as_csv_during_replay() {
        let (csv, row) = (r#"{"csv": {"header": true}}"#, r#"{"n":"1","v":"x"}"#);
        for columns in [r#"{"n": "/a", "v": "/b"}"#, r#"{"raw": ""}"#] {
            assert_eq!(replayed(csv, columns, without_stage(FROM_TABLE, row.as_bytes())), only_rows(&[row]));
        }
        let (csv, columns) = (r#"{"csv": {"fields": ["a", "b"]}}"#, r#"{"x": "/a", "y": "/b"}"#);
        assert!(replayed(csv, columns, without_stage(FROM_TABLE, row.as_bytes())).1[0].ends_with(AMBIGUOUS));
    }

    #[test]
    fn a_record_that_is_not_utf8_can_be_replayed_after_the_charset_is_configured() {
        let stored = without_stage(format!("{NOT_UTF8}invalid"), b"{\"seq\":\"K\xf6ln\"}");
        assert_eq!(replayed(r#"{"ndjson": {}}"#, COLUMNS, stored.clone()).1, [&*stored.error]);
        let latin = r#"{"ndjson": {"charset": "latin1"}}"#;
        assert_eq!(replayed(latin, COLUMNS, stored), only_rows(&[r#"{"n":"Köln","v":null}"#]));
    }

    #[test]
    fn fragments_of_an_oversized_quoted_csv_value_cannot_be_replayed() {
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
    fn a_truncated_record_cannot_be_replayed() {
        for stored in [without_stage(CUT_OFF, b"half a li"), Rejected::too_long(b"the start", 1 << 30, "max_line")] {
            let (rows, errors, _) = replayed(r#"{"lines": {}}"#, r#"{"record": ""}"#, stored.clone());
            assert_eq!((rows, errors), (vec![], vec![stored.error.to_string()]));
        }
    }
}
