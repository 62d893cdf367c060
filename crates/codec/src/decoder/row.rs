//! Converts a record to a row.

use std::sync::Arc;

use tenure_document::{flow::spec::Spec, sharing::Shared};

use super::{
    column_arrival::ArrivalColumns,
    expansion::Branch,
    format::{Content, Layout, Record},
    plan::Plan,
};
use crate::record::{Cell, Rejected, Rows};

/// Precedes the text of a header that replaced an earlier layout. Unlike the first row, such a header also takes the
/// place of the codec's `fields`. The mark is a byte order mark, which every release skips when it reads a stored
/// header.
const LATER_HEADER_MARK: char = '\u{feff}';

/// Builds the rows of one flow.
#[derive(Debug)]
pub(super) struct RowReader {
    pub(super) plan: Shared<Plan>,
    /// Whether the sink is a database, which can reject a row.
    pub(super) keeps_originals: bool,
    extras: Option<Box<RowExtras>>,
}

/// The parts of a [`RowReader`] that many flows do not need.
#[derive(Debug, Default)]
struct RowExtras {
    /// The columns that store a flow parameter, as pairs of column index and parameter value.
    params: Box<[(usize, Box<str>)]>,
    arrival: Option<Box<ArrivalColumns>>,
    /// The time of arrival in microseconds since 1970, if a column's format has no year.
    arrived: Option<i64>,
    /// The header of the current connection or body, once it has been read.
    header: Option<Box<Layout>>,
    /// The line from which `header` was read.
    header_text: Option<Arc<str>>,
}

impl RowReader {
    pub(super) fn new(spec: &Spec) -> RowReader {
        let plan = Plan::of(spec);
        let (params, arrival) = (params(spec), ArrivalColumns::of(&spec.sink));
        let arrived = spec.sink.columns().any(|it| it.column.lacks_year()).then_some(0);
        let has_extras = !params.is_empty() || arrival.is_some() || arrived.is_some() || plan.format.has_header();
        let extras = has_extras.then(|| Box::new(RowExtras { params, arrival, arrived, ..RowExtras::default() }));
        RowReader { plan, keeps_originals: spec.sink.database().is_some(), extras }
    }

    /// Creates a reader whose rows have only the value at `pointer`.
    pub(super) fn of_field(spec: &Spec, pointer: &str) -> RowReader {
        RowReader { plan: Plan::of_field(&spec.codec, pointer), keeps_originals: false, extras: Some(Box::default()) }
    }

    /// Returns the columns that store the time of arrival or a header of the message, if there are any.
    pub(super) fn arrival(&self) -> Option<&ArrivalColumns> {
        self.extras.as_ref()?.arrival.as_deref()
    }

    pub(super) fn arrival_mut(&mut self) -> Option<&mut ArrivalColumns> {
        self.extras.as_mut()?.arrival.as_deref_mut()
    }

    /// Returns the time of arrival in microseconds since 1970, if a column's format needs it.
    pub(super) fn arrived(&self) -> Option<i64> {
        self.extras.as_ref()?.arrived
    }

    pub(super) fn set_arrived(&mut self, unix_micros: i64) {
        self.extras.iter_mut().flat_map(|extras| &mut extras.arrived).for_each(|arrived| *arrived = unix_micros);
    }

    /// Adds the header and the values of the arrival columns to rejected records, so that a replay can restore them.
    pub(super) fn annotate(&self, rejected: &mut [Rejected]) {
        if let Some(arrival) = self.arrival() {
            rejected.iter_mut().for_each(|rejected| arrival.annotate(rejected));
        }
        if let Some(header) = self.header_line() {
            rejected.iter_mut().for_each(|rejected| rejected.context_mut().header = Some(Box::from(&**header)));
        }
    }

    /// Returns the line from which the current header was read.
    #[inline]
    pub(super) fn header_line(&self) -> Option<&Arc<str>> {
        self.extras.as_ref().filter(|extras| extras.header.is_some())?.header_text.as_ref()
    }

    /// True if the next line is a header rather than a record.
    #[inline]
    pub(super) fn awaits_header(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.header.is_none() && self.plan.format.has_header())
    }

    /// Reads a line as the header. `text` is `None` if the line is unreadable.
    pub(super) fn read_header(&mut self, text: Option<&str>) -> Result<(), String> {
        let header = self.plan.format.header(text)?;
        if let Some(extras) = &mut self.extras {
            (extras.header, extras.header_text) = (header.map(Box::new), text.map(Arc::from));
        }
        Ok(())
    }

    /// Reads a line as the header if it names the fields in another order, or shows the current header to be a
    /// preamble. Returns true if the line is such a header.
    #[inline]
    pub(super) fn replace_header(&mut self, text: &str) -> bool {
        let mut current = self.extras.as_mut().and_then(|extras| extras.header.as_deref_mut());
        let is_in_preamble = current.as_mut().is_some_and(|header| header.may_be_replaced());
        let Some(later) = self.plan.format.later_header(text, current.as_deref(), is_in_preamble) else { return false };
        let extras = self.extras.get_or_insert_default();
        // If `fields` overrides the first row, it overrides the repetitions of that row too.
        if extras.header.is_none() || extras.header_text.as_deref() != Some(text.trim_start_matches('\u{feff}')) {
            extras.header = Some(Box::new(later));
            extras.header_text = Some(format!("{LATER_HEADER_MARK}{text}").into());
        }
        true
    }

    /// Applies a result of [`RowReader::header_text`] if it was not the first header of its connection.
    pub(super) fn restore_later_header(&mut self, header_text: &str) {
        if let Some(text) = header_text.strip_prefix(LATER_HEADER_MARK) {
            self.replace_header(text);
        }
    }

    pub(super) fn header_text(&self) -> Option<Arc<str>> {
        self.header_line().cloned()
    }

    /// Starts a connection or a body, which has a header of its own.
    pub(super) fn forget_header(&mut self) {
        self.extras.iter_mut().for_each(|extras| extras.header = None);
    }

    pub(super) fn is_json(&self) -> bool {
        self.plan.is_json
    }

    /// True if any column maps to a field of the record.
    pub(super) fn has_fields(&self) -> bool {
        self.plan.has_fields
    }

    pub(super) fn has_positions(&self) -> bool {
        self.plan.has_positions
    }

    /// Parses a record and appends a row to `rows`. A row is appended even if the record is filtered or invalid.
    /// `around` holds the column values taken from the message that contains the record.
    #[inline(always)]
    pub(super) fn read<'t>(
        &self,
        text: &'t str,
        around: Option<&Rows>,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Record<'t> {
        self.read_for(None, text, around, rows, max_weight)
    }

    /// Like [`RowReader::read`], but the record belongs to `branch` if that is present.
    #[inline(always)]
    pub(super) fn read_for<'t>(
        &self,
        branch: Option<&Branch>,
        text: &'t str,
        around: Option<&Rows>,
        rows: &mut Rows,
        max_weight: usize,
    ) -> Record<'t> {
        rows.add(self.plan.columns.len());
        if self.keeps_originals {
            rows.begin_record(text);
        }
        let extra = self.plan.extra_cells;
        if extra > 0 {
            rows.widen(extra);
        }
        for row in around.into_iter().flat_map(Rows::iter) {
            let shared = row.iter().enumerate().filter(|(column, _)| !row.is_absent(*column));
            shared.for_each(|(column, cell)| rows.set(column, cell));
        }
        self.set_params(rows, max_weight);
        let arrival = self.arrival().map_or(Ok(()), |arrival| arrival.fill(rows, max_weight));
        let header = self.extras.as_ref().and_then(|extras| extras.header.as_deref());
        let (format, plain) = branch.map_or((&self.plan.format, &self.plan.plain), |it| (&it.format, &it.plain));
        let mut read = format.read(text, header, rows, max_weight);
        if let Some(plain) = plain.as_ref().filter(|plain| plain.is_xml() || !text.starts_with(['{', '['])) {
            read = read.and_then(|record| plain.read(text, &[], rows, max_weight).map(|_| record));
        }
        if let Some(branch) = branch {
            rows.set(branch.flag, Cell::Bool(true));
        } else if let (Some(router), Ok(record)) = (&self.plan.router, &mut read) {
            router.route(record, rows);
        }
        let record = match read {
            Ok(record @ Record { content: Content::Filtered, .. }) => record,
            Ok(Record { mark, content }) => {
                let is_computed = !self.plan.computed.is_empty() && !matches!(content, Content::Invalid(_));
                let filled =
                    if is_computed { arrival.and_then(|()| self.plan.computed.rewrite(rows)) } else { arrival };
                let filled = filled.and_then(|()| self.plan.dates.rewrite(rows, self.arrived().unwrap_or_default()));
                let filled = filled.and_then(|()| self.plan.numbers.rewrite(rows));
                Record { mark, content: filled.map_or_else(Content::Invalid, |()| content) }
            }
            Err(error) => Record { mark: None, content: Content::Invalid(error) },
        };
        rows.narrow(extra);
        rows.end_record();
        record
    }

    /// Appends a row with the flow's parameters and the message's metadata. The other columns are NULL rather than absent,
    /// so that a merge erases them.
    pub(super) fn read_tombstone(&self, rows: &mut Rows, max_weight: usize) -> Result<(), String> {
        rows.add(self.plan.columns.len());
        (0..self.plan.columns.len()).for_each(|column| rows.set(column, Cell::Null));
        self.set_params(rows, max_weight);
        self.arrival().map_or(Ok(()), |arrival| arrival.fill(rows, max_weight))
    }

    /// Sets the columns of the last row that store a flow parameter.
    #[inline]
    pub(super) fn set_params(&self, rows: &mut Rows, max_weight: usize) {
        let Some(extras) = &self.extras else { return };
        for (column, value) in &extras.params {
            if rows.weight() <= max_weight {
                rows.set(*column, Cell::Text(value));
            }
        }
    }

    /// Returns the names of a record's fields, without parsing it. The result can include a few other words.
    pub(super) fn field_names<'t>(&'t self, text: &'t str) -> impl Iterator<Item = &'t str> {
        // Most colons follow a name, so there are fewer of them than of quotes.
        let json = if self.is_json() { text } else { "" };
        let members = memchr::memchr_iter(b':', json.as_bytes()).filter_map(|colon| {
            let name = json[..colon].trim_ascii_end().strip_suffix('"')?;
            Some(&name[name.bytes().rposition(|byte| byte == b'"').map_or(0, |quote| quote + 1)..])
        });
        let header = self.extras.as_ref().and_then(|extras| extras.header_text.as_deref());
        members.chain(header.into_iter().flat_map(|text| text.split(|it: char| !it.is_alphanumeric() && it != '_')))
    }
}

fn params(spec: &Spec) -> Box<[(usize, Box<str>)]> {
    let columns = spec.sink.columns().map(|it| it.column).enumerate();
    columns.filter_map(|(at, column)| Some((at, spec.params.get(column.param()?)?.plain()?.into()))).collect()
}
