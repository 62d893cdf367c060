//! Determines which sinks to check and what is known about their tables and flows, either from flow documents or from a
//! database address.

use std::collections::{BTreeMap, BTreeSet};

use tenure_connector::sink::position_scope;
use tenure_document::flow::{
    Spec,
    guarantees::{Replay, guarantees},
    spec::{Column, Database, Param, Sink},
};

use crate::broker::{BrokerFlow, OffsetColumns};

/// An additional column of an `s3` sink, for `--per`. It holds the name of each file's folder, which is the flow's ID.
pub(crate) const S3_FLOW_COLUMN: &str = "_flow";

/// One sink to check.
#[derive(Clone, PartialEq, Debug)]
pub struct CheckedSink {
    /// The sink's database.
    pub database: Database,
    /// The tables to check, as far as they are known.
    pub tables: Vec<CheckedTable>,
    /// Flows that have a document but write to a table that is not being checked.
    pub elsewhere: Vec<String>,
    /// Whether the sink's flows are known from flow documents. This is false if only the sink's address was given.
    pub documented: bool,
}

/// A table that flows write into.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct CheckedTable {
    /// The table's name, as `name` or `schema.name`.
    pub name: String,
    /// The column that holds the rows' sequence numbers, if there is one.
    pub sequence: Option<Sequence>,
    /// The column that identifies which flow wrote a row.
    pub per: Option<String>,
    /// The flows that write to the table. Empty if no documents were given.
    pub flows: Vec<DocumentedFlow>,
}

/// A column that holds sequence numbers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sequence {
    /// The column's name.
    pub column: String,
    /// The JSON pointer to the sequence number in a record.
    pub pointer: Option<String>,
    /// Whether the user has declared that the sequence numbers increase by exactly one.
    pub gapless: bool,
}

/// A flow whose document is available.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct DocumentedFlow {
    /// The flow's ID.
    pub id: String,
    /// The values of the flow's parameters that may identify its rows.
    pub params: Vec<String>,
    /// The column that holds each record's position in the feed, if there is one. Its values can be compared with the
    /// position in the fence row.
    pub position: Option<String>,
    /// The scope of the flow's position: the table that the flow writes to, and the record field that positions are
    /// read from. See [`position_scope`].
    pub about: String,
    /// Whether the feed's positions increase. If they do, the flow drops any record that the feed resends.
    pub rises: bool,
    /// Whether the feed is resumed from the stored position, so that no records are missed.
    pub resumes: bool,
    /// Whether the flow's codec defines a position.
    pub has_position: bool,
    /// Whether the flow's position can advance without a row being stored. This happens when a record is filtered out
    /// or skipped by `newer_by`, or when an event has an ID but no data.
    pub skips: bool,
    /// Set if the flow reads from a message broker.
    pub broker: Option<BrokerFlow>,
    /// How the flow's sink names the table.
    pub role: TableRole,
}

/// How a flow's sink names one of its tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TableRole {
    /// In `table`.
    #[default]
    Only,
    /// In an entry of `tables` that takes every record. The entry may have been added while the flow had a position.
    Listed,
    /// In an entry of `tables` that has a `where`.
    Conditional,
}

/// One table of one flow.
struct FlowTable<'s> {
    flow: &'s Spec,
    /// The flow as if it had only this table.
    single: Spec,
    role: TableRole,
}

impl FlowTable<'_> {
    fn all_of(flow: &Spec) -> impl Iterator<Item = FlowTable<'_>> {
        let mut routes = flow.sink.routes();
        flow.each_table().into_iter().map(move |single| {
            let role = match routes.next() {
                None => TableRole::Only,
                Some(route) if route.conditions.is_empty() && route.each.is_none() => TableRole::Listed,
                Some(_) => TableRole::Conditional,
            };
            FlowTable { flow, single, role }
        })
    }
}

/// What the user has stated on the command line about the sink's rows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Claims {
    /// The column whose value increases by exactly one from row to row.
    pub sequence: Option<String>,
    /// The column that identifies which flow wrote a row.
    pub per: Option<String>,
    /// Restricts the check to this table.
    pub table: Option<String>,
}

impl CheckedSink {
    /// Creates a target for a sink that is known only by its address.
    pub fn bare(database: Database, claims: &Claims) -> CheckedSink {
        let sequence = |column: &String| Sequence { column: column.clone(), gapless: true, ..Sequence::default() };
        let table = |name: &String| CheckedTable {
            name: name.clone(),
            sequence: claims.sequence.as_ref().map(sequence),
            per: claims.per.clone(),
            flows: Vec::new(),
        };
        CheckedSink {
            database,
            tables: claims.table.iter().map(table).collect(),
            elsewhere: Vec::new(),
            documented: false,
        }
    }

    /// Returns the distinct sinks of the given documents. Sinks that store nothing are omitted.
    pub fn of<'s>(specs: impl IntoIterator<Item = &'s Spec>, claims: &Claims) -> Vec<CheckedSink> {
        CheckedSink::with_catalogs(specs, &[], claims)
    }

    /// Like [`CheckedSink::of`], but also includes `generated`, the flows of catalogs. For a table that such flows
    /// write to, the column that identifies the flow is derived from the documents unless the user has named it.
    pub fn with_catalogs<'s>(
        specs: impl IntoIterator<Item = &'s Spec>,
        generated: &'s [Spec],
        claims: &Claims,
    ) -> Vec<CheckedSink> {
        let generated_ids: BTreeSet<&str> = generated.iter().map(|spec| spec.id.as_str()).collect();
        // The cluster's document of a catalog's flow takes precedence over a flow document with the same ID.
        let specs = specs.into_iter().filter(|spec| !generated_ids.contains(spec.id.as_str())).chain(generated);
        let table = |(name, flows): (&String, &Vec<FlowTable<'_>>)| {
            let has_generated = flows.iter().any(|it| generated_ids.contains(it.flow.id.as_str()));
            let specs = Vec::from_iter(flows.iter().map(|it| &it.single));
            let per = claims.per.clone().or_else(|| has_generated.then(|| identifying_column(&specs)).flatten());
            CheckedTable::of(name, flows, &Claims { per, ..claims.clone() })
        };
        let mut sinks: BTreeMap<Database, BTreeMap<String, Vec<FlowTable<'_>>>> = BTreeMap::new();
        for flow in specs.flat_map(FlowTable::all_of) {
            let Some((database, table)) = flow.single.sink.database().zip(flow.single.sink.table()) else { continue };
            sinks.entry(database).or_default().entry(table.name.to_owned()).or_default().push(flow);
        }
        let target = |(database, mut tables): (Database, BTreeMap<String, Vec<FlowTable<'_>>>)| {
            // The fence table covers the whole sink, so remember the flows of excluded tables. Otherwise they would be
            // reported as unknown.
            let others = tables.extract_if(.., |name, _| claims.table.as_ref().is_some_and(|only| only != name));
            let elsewhere = others.flat_map(|(_, flows)| flows).map(|it| it.flow.id.to_string()).collect();
            let tables = tables.iter().map(&table).collect();
            CheckedSink { database, tables, elsewhere, documented: true }
        };
        sinks.into_iter().map(target).filter(|target| !target.tables.is_empty()).collect()
    }

    /// Returns the IDs of all flows that have a document.
    pub fn flows(&self) -> impl Iterator<Item = &str> {
        let here = self.tables.iter().flat_map(|table| &table.flows).map(|flow| &flow.id);
        here.chain(&self.elsewhere).map(String::as_str)
    }
}

impl CheckedTable {
    /// Looks up a flow among those whose documents name this table.
    pub fn known(&self, flow: &str) -> Option<&DocumentedFlow> {
        self.flows.iter().find(|known| known.id == flow)
    }

    /// Returns the columns by which the rows of broker flows are checked. They are those of the first flow that has any.
    pub fn offset_columns(&self) -> Option<&OffsetColumns> {
        self.flows.iter().find_map(|flow| flow.broker.as_ref()?.columns.as_ref().ok())
    }

    fn of(name: &str, writers: &[FlowTable<'_>], claims: &Claims) -> CheckedTable {
        let specs = Vec::from_iter(writers.iter().map(|it| &it.single));
        let mut flows: Vec<DocumentedFlow> = writers.iter().map(|it| DocumentedFlow::of(it, claims)).collect();
        flows.sort_by(|a, b| a.id.cmp(&b.id));
        let table = CheckedTable { name: name.to_owned(), sequence: None, per: claims.per.clone(), flows };
        // Offsets have legitimate holes and start again in each partition, so they have checks of their own.
        let is_offset = |it: &Sequence| table.offset_columns().is_some_and(|columns| columns.offset == it.column);
        CheckedTable { sequence: sequence(&specs, claims).filter(|it| !is_offset(it)), ..table }
    }
}

impl DocumentedFlow {
    fn of(&FlowTable { flow, single: ref spec, role }: &FlowTable<'_>, claims: &Claims) -> DocumentedFlow {
        let broker = BrokerFlow::of(spec, claims.sequence.as_deref());
        // If the `per` column is filled from a parameter, ignore the other parameters. Their values may coincide with
        // the value that identifies another flow.
        let params = match claims.per.as_deref().and_then(|column| param_in(spec, column)) {
            Some(value) => vec![value.to_owned()],
            // Leave out secret parameters, because their values never appear in a table's rows.
            None => spec.params.values().filter_map(Param::plain).map(str::to_owned).collect(),
        };
        DocumentedFlow {
            id: spec.id.to_string(),
            params,
            position: position_column(spec).map(str::to_owned),
            about: position_scope(flow).into(),
            rises: spec.codec.position().is_some_and(|position| position.increases()),
            resumes: guarantees(spec).replay == Replay::Resumes,
            has_position: spec.codec.position().is_some(),
            skips: spec.codec.filters()
                || role == TableRole::Conditional
                || spec.resumes_by_event_id()
                || spec.sink.skips_older()
                || broker.is_some(),
            broker,
            role,
        }
    }
}

/// Returns the value that a flow writes to `column`, if the column is filled from a parameter.
fn param_in<'s>(spec: &'s Spec, column: &str) -> Option<&'s str> {
    let Column::Param(column) = spec.sink.table()?.columns.get(column)? else { return None };
    spec.params.get(&column.param)?.plain()
}

/// Returns the value of the parameter that has the same name as `column`, or as the record field that fills the column.
/// A number and the name `id` are excluded, because a record's own ID could be mistaken for them.
fn param_named_like<'s>(spec: &'s Spec, column: &str) -> Option<&'s str> {
    let field = pointer_of(spec, column)?.rsplit('/').next()?;
    let named = |name: &str| spec.params.get(name).filter(|_| !name.eq_ignore_ascii_case("id"));
    named(column).or_else(|| named(field))?.plain().filter(|value| value.parse::<i64>().is_err())
}

/// Returns a column that identifies the flow, preferably one to which each flow writes a different parameter value.
///
/// A column that is filled from the records is only likely to hold the parameter of the same name. If it does not, the
/// check reports that its rows match no flow.
fn identifying_column(specs: &[&Spec]) -> Option<String> {
    let first = specs.first()?;
    let columns = first.sink.table()?.columns;
    let distinct = |value: for<'s> fn(&'s Spec, &str) -> Option<&'s str>| {
        let is_distinct = |column: &&String| {
            specs.iter().filter_map(|spec| value(spec, column)).collect::<BTreeSet<_>>().len() == specs.len()
        };
        columns.keys().find(is_distinct).cloned()
    };
    match distinct(param_in) {
        None if specs.len() == 1 => None,
        None if matches!(first.sink.database(), Some(Database::S3(_))) => Some(S3_FLOW_COLUMN.to_owned()),
        None => distinct(param_named_like),
        found => found,
    }
}

/// Returns the column that holds the sequence numbers. This is the column that the user specified, if any. Otherwise it
/// is the position column, provided that all flow documents use the same one.
fn sequence(specs: &[&Spec], claims: &Claims) -> Option<Sequence> {
    let derived = || {
        let mut columns = specs.iter().map(|spec| position_column(spec));
        let first = columns.next()??;
        columns.all(|other| other == Some(first)).then(|| first.to_owned())
    };
    let column = claims.sequence.clone().or_else(derived)?;
    let pointers = specs.iter().map(|spec| pointer_of(spec, &column));
    let one = all_the_same(pointers).flatten();
    Some(Sequence { gapless: claims.sequence.is_some(), pointer: one.map(str::to_owned), column })
}

fn all_the_same<T: PartialEq>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.all(|other| other == first).then_some(first)
}

fn pointer_of<'s>(spec: &'s Spec, column: &str) -> Option<&'s str> {
    spec.sink.table()?.columns.get(column).and_then(Column::verbatim_pointer)
}

/// Returns the column that holds the position. Returns `None` if the feed restarts its numbering with each feed
/// session, or if the position is a cursor, which all rows of a page share.
fn position_column(spec: &Spec) -> Option<&str> {
    let at = spec.codec.position().filter(|position| position.session().is_none() && !position.is_cursor())?.pointer();
    if matches!(&spec.sink, Sink::MongoDb(sink) if sink.fields.is_empty()) {
        // Each record is stored as a MongoDB document, so each top-level member of the record becomes a field.
        return at.strip_prefix('/').filter(|name| !name.is_empty() && !name.contains(['/', '~', '.', '$']));
    }
    spec.sink
        .table()?
        .columns
        .iter()
        .find(|(_, column)| column.verbatim_pointer() == Some(at))
        .map(|(name, _)| name.as_str())
}

#[cfg(test)]
pub(crate) mod tests {
    use tenure_document::{flow::spec::Secret, load::LoadedDocuments};

    use super::*;

    pub(crate) fn specs(text: &str) -> Vec<Spec> {
        let all = LoadedDocuments::from_text("f", text);
        assert_eq!(all.errors, []);
        all.flows.into_iter().map(|found| found.spec).collect()
    }

    fn document(id: &str, position: &str, sink: &str) -> String {
        format!(
            "id: {id}\nparams: {{ feed: name-of-{id} }}\nsource: {{ tcp: {{ address: \"h:1\" }} }}\n\
             codec: {{ ndjson: {{ position: {position} }} }}\nsink: {sink}\n---\n"
        )
    }

    const SQLITE: &str = "{ sqlite: { path: f.db, table: t, columns: { n: /seq, raw: \"\" } } }";
    const POSTGRES: &str = "{ postgres: { url: { env: PG }, table: s.t, columns: { n: /seq } } }";

    #[test]
    fn the_sinks_and_position_columns_are_derived_from_the_flow_documents() {
        let rising = "{ at: /seq, order: increasing }";
        let text = [document("b", rising, SQLITE), document("a", rising, SQLITE), document("c", "/seq", POSTGRES)];
        let targets = CheckedSink::of(&specs(&text.concat()), &Claims::default());
        let databases: Vec<&Database> = targets.iter().map(|t| &t.database).collect();
        assert_eq!(databases, [&Database::Sqlite("f.db".into()), &Database::Postgres(Secret::Env("PG".into()))]);
        let table = &targets[0].tables[0];
        let sequence = table.sequence.as_ref().unwrap();
        assert_eq!((sequence.column.as_str(), sequence.pointer.as_deref()), ("n", Some("/seq")));
        assert!(!sequence.gapless);
        let (id, params, position) = ("a".into(), vec!["name-of-a".into()], Some("n".into()));
        let about = "t /seq".into();
        assert_eq!(
            table.flows[0],
            DocumentedFlow {
                id,
                params,
                position,
                about,
                rises: true,
                resumes: false,
                has_position: true,
                skips: false,
                broker: None,
                role: TableRole::Only,
            }
        );
        let opaque = &targets[1].tables[0].flows[0];
        assert!(opaque.position.is_some() && !opaque.rises);
        assert_eq!(targets[1].flows().collect::<Vec<_>>(), ["c"]);
    }

    #[test]
    fn command_line_options_override_which_table_and_columns_are_checked() {
        let text = [document("a", "/seq", SQLITE), document("b", "/seq", POSTGRES)].concat();
        let claims = Claims { sequence: Some("k".into()), per: Some("feed".into()), table: Some("t".into()) };
        let targets = CheckedSink::of(&specs(&text), &claims);
        let table = &targets[0].tables[0];
        let sequence = table.sequence.as_ref().unwrap();
        assert_eq!((targets.len(), table.per.as_deref()), (1, Some("feed")));
        assert!(sequence.gapless && sequence.pointer.is_none());
    }

    #[test]
    fn no_sequence_column_is_inferred_if_the_flows_of_a_table_use_different_position_columns() {
        let other = SQLITE.replace("n: /seq", "m: /seq");
        let text = [document("a", "/seq", SQLITE), document("b", "/seq", &other)].concat();
        assert_eq!(CheckedSink::of(&specs(&text), &Claims::default())[0].tables[0].sequence, None);
    }

    #[test]
    fn the_column_that_distinguishes_the_flows_of_a_catalog_is_detected_automatically() {
        let flow = |id: &str, feed: u8, customer: u8| {
            format!(
                "id: {id}\nparams: {{ feed: \"{feed}\", customer: \"{customer}\" }}\n\
                 source: {{ tcp: {{ address: \"h:1\" }} }}\ncodec: {{ ndjson: {{}} }}\n\
                 sink: {{ sqlite: {{ path: f.db, table: t, \
                 columns: {{ c: {{ param: customer }}, f: {{ param: feed }}, raw: \"\" }} }} }}\n---\n"
            )
        };
        let table =
            |flows: &[Spec]| CheckedSink::with_catalogs([], flows, &Claims::default()).remove(0).tables.remove(0);
        let one_customer = specs(&[flow("a", 1, 2), flow("b", 2, 2)].concat());
        let found = table(&one_customer);
        assert_eq!(found.per.as_deref(), Some("f"));
        assert_eq!(found.flows[0].params, ["1"], "customer 2 must not be taken for feed 2");
        assert_eq!(table(&specs(&[flow("a", 1, 1), flow("b", 2, 2)].concat())).per.as_deref(), Some("c"));
        assert_eq!(CheckedSink::of(&one_customer, &Claims::default())[0].tables[0].per, None);
    }

    #[test]
    fn a_column_named_after_a_flow_parameter_is_used_to_match_rows_to_flows() {
        let per = |column: &str, ids: &[&str]| {
            let sink = SQLITE.replace("raw: \"\"", column);
            let text: String = ids.iter().map(|id| document(id, "/seq", &sink)).collect();
            CheckedSink::with_catalogs([], &specs(&text), &Claims::default()).remove(0).tables.remove(0).per
        };
        assert_eq!(per("feed: /symbol", &["a", "b"]).as_deref(), Some("feed"));
        assert_eq!(per("name: /data/feed", &["a", "b"]).as_deref(), Some("name"));
        assert_eq!(per("feed: /symbol, z: { param: feed }", &["a", "b"]).as_deref(), Some("z"));
        assert_eq!(per("name: /symbol", &["a", "b"]), None);
        assert_eq!(per("feed: /symbol", &["a"]), None, "a single flow needs no such column");
        let sink = SQLITE.replace("raw: \"\"", "feed: /symbol");
        let numbered = ["a", "b"].map(|id| document(id, "/seq", &sink)).concat();
        let numbered = specs(&numbered.replace("name-of-a", "'1'").replace("name-of-b", "'2'"));
        assert_eq!(identifying_column(&numbered.iter().collect::<Vec<_>>()), None, "a number may be a record's own ID");
    }

    #[test]
    fn a_stdout_sink_is_not_checked() {
        let text = "id: a\nsource: { tcp: { address: \"h:1\" } }\ncodec: { lines: {} }\nsink: { stdout: {} }\n";
        assert_eq!(CheckedSink::of(&specs(text), &Claims::default()), []);
    }
}
