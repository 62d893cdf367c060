//! The part of a decoder that depends only on the flow's codec and columns. Flows for which both are the same share one
//! plan.

use parking_lot::Mutex;
use tenure_document::{
    flow::spec::{Codec, RecordForm, Sink, Spec},
    sharing::{Pool, Shared},
};

use super::{
    charset::Charset,
    date_columns::DateColumns,
    format::{self, Format},
    matcher::Matcher,
    message::Message,
    number_columns::NumberColumns,
    router::Router,
};

/// Describes how to turn a flow's messages into rows.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) charset: Charset,
    pub(super) format: Box<dyn Format>,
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
    /// The JSON pointer of each column. An empty pointer selects the entire record. `None` marks a column whose
    /// value does not come from the record.
    pub(super) columns: Box<[Option<Box<str>>]>,
    pub(super) dates: DateColumns,
    pub(super) numbers: NumberColumns,
    /// Present only if the sink has routes.
    pub(super) router: Option<Box<Router>>,
    /// The number of temporary cells that `dates` and `router` need.
    pub(super) extra_cells: usize,
}

impl Plan {
    /// Returns the plan for a flow, which is compiled only if no running flow has the same one.
    pub(super) fn of(spec: &Spec) -> Shared<Plan> {
        let columns = columns(&spec.sink);
        let dates = DateColumns::of(&spec.sink, columns.len());
        let router = Router::of(spec, &columns, &dates);
        Plan::shared(&spec.codec, columns, dates, NumberColumns::of(&spec.sink), router)
    }

    /// Returns a plan for rows whose only cell is the unconverted value at `pointer`.
    pub(super) fn of_field(codec: &Codec, pointer: &str) -> Shared<Plan> {
        Plan::shared(
            codec,
            [Some(Box::<str>::from(pointer))].into(),
            DateColumns::default(),
            NumberColumns::default(),
            None,
        )
    }

    /// Returns a message without the codec's `prefix`, or `None` if the message lacks that prefix.
    #[inline]
    pub(super) fn without_prefix<'t>(&self, message: &'t str) -> Option<&'t str> {
        let Some(prefix) = &self.prefix else { return Some(message) };
        prefix.strip_prefix(message).map(str::trim_start)
    }

    fn shared(
        codec: &Codec,
        columns: Box<[Option<Box<str>>]>,
        dates: DateColumns,
        numbers: NumberColumns,
        router: Option<Box<Router>>,
    ) -> Shared<Plan> {
        static PLANS: Mutex<Pool<String, Plan>> = Mutex::new(Pool::new());
        // The key contains all arguments of `compile`, so flows with the same key get the same result.
        let key = format!("{:?}", (codec, &columns, &dates, &numbers, &router));
        let mut plans = PLANS.lock();
        plans.get_or_insert_with(key, || Plan::compile(codec, columns, dates, numbers, router).into())
    }

    fn compile(
        codec: &Codec,
        columns: Box<[Option<Box<str>>]>,
        dates: DateColumns,
        numbers: NumberColumns,
        router: Option<Box<Router>>,
    ) -> Plan {
        let forms = codec.capabilities();
        let extra = dates.extra_pointers().chain(router.iter().flat_map(|router| router.extra_pointers()));
        let cells: Vec<_> = columns.iter().cloned().chain(extra.map(|pointer| Some(Box::from(pointer)))).collect();
        Plan {
            charset: Charset::of(codec),
            format: format::compile(codec, &cells),
            prefix: if let Codec::Ndjson(json) = codec { json.prefix.as_deref().and_then(Matcher::of) } else { None },
            is_json: forms.input == RecordForm::Json,
            has_fields: forms.records == RecordForm::Json && columns.iter().flatten().any(|at| at.starts_with('/')),
            has_positions: codec.position().is_some_and(|position| !position.is_cursor()),
            each: Message::new(codec, &cells),
            extra_cells: cells.len() - columns.len(),
            columns,
            dates,
            numbers,
            router,
        }
    }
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
