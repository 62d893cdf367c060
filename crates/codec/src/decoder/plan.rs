//! The part of a decoder that depends only on the flow's codec and columns. Flows for which both are the same share one
//! plan.

use parking_lot::Mutex;
use tenure_document::{
    flow::spec::{BinaryFormat, Codec, Column, Each, RecordForm, RowColumn, Sink, Spec},
    sharing::{Pool, Shared},
};

use super::{
    charset::Charset,
    computed::ComputedColumns,
    date_columns::DateColumns,
    embedded::EmbeddedJson,
    expansion::Branch,
    extra_cells::ExtraCells,
    format::{self, Format},
    matcher::Matcher,
    message::Message,
    ndjson::{ColumnForm, PointerTree, Syntax},
    number_columns::NumberColumns,
    router::Router,
};

/// Describes how to turn a flow's messages into rows.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) charset: Charset,
    pub(super) format: Box<dyn Format>,
    /// The columns that convert an entire record if it is a plain value.
    pub(super) plain: Option<Box<PointerTree>>,
    /// Matches the text that precedes the JSON of each message.
    prefix: Option<Shared<Matcher>>,
    /// Whether the upstream sends JSON.
    pub(super) is_json: bool,
    /// Whether any column maps to a field of the record.
    pub(super) has_fields: bool,
    /// Whether each record is expected to have a position.
    pub(super) has_positions: bool,
    /// Splits a message into several records. Present only if the codec has the `each` setting.
    pub(super) each: Option<Message>,
    pub(super) branches: Box<[Branch]>,
    /// The codec's `parse_json`, which applies to a record before the branches search it.
    pub(super) embedded: EmbeddedJson,
    /// The JSON pointer of each column. An empty pointer selects the entire record. `None` marks a column whose
    /// value does not come from the record.
    pub(super) columns: Box<[Option<Box<str>>]>,
    pub(super) computed: ComputedColumns,
    pub(super) dates: DateColumns,
    pub(super) numbers: NumberColumns,
    /// Present only if the sink has routes.
    pub(super) router: Option<Box<Router>>,
    /// The number of temporary cells that the columns and `router` need.
    pub(super) extra_cells: usize,
}

/// Everything that a plan is compiled from.
#[derive(Debug)]
struct PlanInputs<'s> {
    codec: &'s Codec,
    columns: Box<[Option<Box<str>>]>,
    syntax: Syntax,
    extra: ExtraCells,
    computed: ComputedColumns,
    dates: DateColumns,
    numbers: NumberColumns,
    router: Option<Box<Router>>,
    /// The index of each table that has its own `each`, and the codec that selects its records.
    branches: Vec<(usize, Codec)>,
}

impl Plan {
    /// Returns the plan for a flow, which is compiled only if no running flow has the same one.
    pub(super) fn of(spec: &Spec) -> Shared<Plan> {
        let (codec, columns) = (&spec.codec, columns(&spec.sink));
        let extra = ExtraCells::of(&spec.sink, columns.len());
        let computed = ComputedColumns::of(&spec.sink, &extra);
        let (dates, router) = (DateColumns::of(&spec.sink, &extra), Router::of(spec, &columns, &extra));
        let branches = spec.sink.routes().enumerate().filter_map(|(at, route)| Some((at, route.codec(codec)?)));
        let (syntax, numbers) = (syntax(codec, column_forms(spec)), NumberColumns::of(&spec.sink));
        Plan::shared(PlanInputs {
            codec,
            columns,
            syntax,
            extra,
            computed,
            dates,
            numbers,
            router,
            branches: branches.collect(),
        })
    }

    /// Returns a plan for rows whose only cell is the unconverted value at `pointer`.
    pub(super) fn of_field(codec: &Codec, pointer: &str) -> Shared<Plan> {
        let (columns, syntax) = ([Some(Box::<str>::from(pointer))].into(), syntax(codec, [].into()));
        let (extra, computed, dates, numbers, router, branches) = Default::default();
        Plan::shared(PlanInputs { codec, columns, syntax, extra, computed, dates, numbers, router, branches })
    }

    /// Returns a message without the codec's `prefix`, or `None` if the message lacks that prefix.
    #[inline]
    pub(super) fn without_prefix<'t>(&self, message: &'t str) -> Option<&'t str> {
        let Some(prefix) = &self.prefix else { return Some(message) };
        prefix.strip_prefix(message).map(str::trim_start)
    }

    /// True if each frame that is valid UTF-8 is one JSON record, which has no other records within it.
    pub(super) fn has_plain_records(&self) -> bool {
        self.is_json
            && self.prefix.is_none()
            && self.each.is_none()
            && self.branches.is_empty()
            && self.charset.prefers_utf8()
    }

    /// True if a record of the codec's `each` cannot be decoded without the text around it.
    pub(super) fn needs_enclosing_text(&self) -> bool {
        self.each.as_ref().is_some_and(|each| each.uses_message() || !self.branches.is_empty())
    }

    fn shared(inputs: PlanInputs<'_>) -> Shared<Plan> {
        static PLANS: Mutex<Pool<String, Plan>> = Mutex::new(Pool::new());
        let key = format!("{inputs:?}");
        let mut plans = PLANS.lock();
        plans.get_or_insert_with(key, || Plan::compile(inputs).into())
    }

    fn compile(
        PlanInputs { codec, columns, syntax, extra, computed, dates, numbers, router, branches }: PlanInputs<'_>,
    ) -> Plan {
        let forms = codec.capabilities();
        let further = extra.pointers().chain(router.iter().flat_map(|router| router.extra_pointers()));
        let mut cells: Vec<_> =
            columns.iter().cloned().chain(further.map(|pointer| Some(Box::from(pointer)))).collect();
        let branch = |(at, codec): &(usize, Codec)| {
            let (table, mut own) = (&router.as_ref()?.routing.tables[*at], vec![None; cells.len()]);
            for cell in table.columns().flat_map(|column| extra.with_column(column)) {
                own[cell] = cells[cell].take();
            }
            Branch::new((&table.name, table.flag()), codec, &own, &syntax)
        };
        let branches: Box<[Branch]> = branches.iter().filter_map(branch).collect();
        let embedded = codec.settings().parse_json().iter().filter(|at| !branches.is_empty() && !at.starts_with('^'));
        Plan {
            charset: Charset::of(codec),
            format: format::compile(codec, &cells, &syntax),
            plain: syntax.plain_columns(&cells),
            prefix: if let Codec::Ndjson(json) = codec { json.prefix.as_deref().and_then(Matcher::of) } else { None },
            is_json: forms.input == RecordForm::Json,
            has_fields: forms.records == RecordForm::Json && columns.iter().flatten().any(|at| at.starts_with('/')),
            has_positions: codec.position().is_some_and(|position| !position.is_cursor()),
            each: Message::new(codec, &cells, &syntax),
            embedded: EmbeddedJson::new(embedded.map(String::as_str)),
            branches,
            extra_cells: cells.len() - columns.len(),
            columns,
            computed,
            dates,
            numbers,
            router,
        }
    }
}

fn syntax(codec: &Codec, columns: Box<[ColumnForm]>) -> Syntax {
    Syntax { is_xml: codec.binary_format() == Some(&BinaryFormat::Xml), columns }
}

fn column_forms(spec: &Spec) -> Box<[ColumnForm]> {
    let form = |column: RowColumn<'_>| {
        let route = spec.sink.routes().find(|route| column.table == Some(route.table.name));
        let is_json = column.column.type_has_word("json") || column.column.type_has_word("jsonb");
        match route
            .and_then(|route| route.each.map(|_| true))
            .or(spec.codec.each().map(|it| matches!(it, Each::Steps(_))))
        {
            _ if spec.codec.capabilities().input != RecordForm::Json => ColumnForm::Unknown,
            _ if column.column.computed().is_some() => ColumnForm::Plain,
            _ if is_json || route.is_some_and(|route| route.table.columns.is_empty()) => ColumnForm::Json,
            _ if column.column.sql_type().is_some_and(|name| name.contains('[')) => ColumnForm::Array,
            // In a document that an earlier release could run, a text column keeps the quotes of a string.
            Some(has_steps) if has_steps || !stores_text(column.column) => ColumnForm::Plain,
            _ => ColumnForm::Unknown,
        }
    };
    spec.sink.columns().map(form).collect()
}

/// True if the column converts nothing, and its type is one of the databases' text types.
fn stores_text(column: &Column) -> bool {
    let is_text =
        |name: &str| ["text", "char", "string", "clob"].iter().any(|it| name.to_ascii_lowercase().contains(it));
    column.verbatim_pointer().is_some() && column.date_order().is_none() && column.sql_type().is_none_or(is_text)
}

/// Returns the JSON pointer of each cell of a row. A sink without `columns`, such as `stdout`, has a single column for
/// the entire record.
fn columns(sink: &Sink) -> Box<[Option<Box<str>>]> {
    let pointers = sink.columns().map(|it| it.column.pointer().map(Box::from));
    let cells: Box<[_]> = pointers.chain(sink.routes().map(|_| None)).collect();
    if cells.is_empty() { [Some("".into())].into() } else { cells }
}

#[cfg(test)]
mod tests {
    use tenure_document::flow::Document;

    use super::*;

    fn plan(table: &str, codec: &str, columns: &str) -> Shared<Plan> {
        let json = format!(
            r#"{{"id": "{table}", "source": {{"tcp": {{"address": "h:1"}}}}, "codec": {{"ndjson": {codec}}},
                 "sink": {{"sqlite": {{"path": "x", "table": "{table}", "columns": {columns}}}}}}}"#
        );
        Plan::of(&serde_json::from_str::<Document>(&json).unwrap().check().unwrap())
    }

    #[test]
    fn flows_share_a_decoding_plan_only_if_their_codec_and_columns_are_the_same() {
        let (codec, columns) = (r#"{"where": {"/k": 1}}"#, r#"{"a": "/a", "b": "/b"}"#);
        let first = plan("t", codec, columns);
        assert!(Shared::ptr_eq(&first, &plan("other", codec, columns)));
        for (codec, columns) in [
            (r#"{"where": {"/k": 2}}"#, columns),
            (codec, r#"{"b": "/b", "a": "/a"}"#),
            (codec, r#"{"a": {"at": "/a", "date_order": "dmy"}, "b": "/b"}"#),
            (codec, r#"{"a": {"at": "/a", "decimal": ","}, "b": "/b"}"#),
        ] {
            assert!(!Shared::ptr_eq(&first, &plan("t", codec, columns)), "{codec} {columns}");
        }
    }
}
