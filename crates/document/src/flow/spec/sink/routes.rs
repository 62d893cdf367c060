//! Sinks that route each record to several tables.
//!
//! A record still becomes one row, which has the columns of all tables. Code that deals with a single table, such as its
//! definition or its verification, uses [`Spec::each_table`], and needs to know nothing about routes.

use std::collections::BTreeMap;

use super::{Conflicts, Sink, Table};
use crate::flow::spec::{
    Codec, Column, Document, Each, MAX_COLUMNS, MAX_WHERE_CONDITIONS, Ndjson, ProblemList, Spec, SpecProblem, Values,
};

/// Maximum number of entries in a sink's `tables` or `collections`.
pub const MAX_ROUTES: usize = 32;

/// The only column of a listed table that has no `columns`.
static ENTIRE_RECORD: Column = Column::At(String::new());

/// One entry of a sink's `tables` or `collections`.
#[derive(Clone, Copy, Debug)]
pub struct TableRoute<'s> {
    /// The table that gets the matching records.
    pub table: Table<'s>,
    /// The entry's `each`.
    pub each: Option<&'s Each>,
    /// The entry's `where`.
    pub conditions: &'s BTreeMap<String, Values>,
    /// How the table handles a row whose key is already stored.
    pub conflicts: Conflicts<'s>,
}

/// A column of the rows that a flow passes to its sink.
#[derive(Clone, Copy, Debug)]
pub struct RowColumn<'s> {
    /// The column's table, if the sink has routes.
    pub table: Option<&'s str>,
    /// The column's name in its table.
    pub name: &'s str,
    /// The source of the column's value.
    pub column: &'s Column,
    /// See [`Table::empty_as_null`].
    pub empty_as_null: bool,
}

/// The `each` and the `where` of an entry in a sink's `tables`.
pub type RouteSelection<'s> = (&'s mut Option<Each>, &'s mut BTreeMap<String, Values>);

impl RowColumn<'_> {
    /// Returns a name that is unique in the flow: `table.column` if the sink has routes, and otherwise the column's name.
    pub fn label(self) -> String {
        self.table.map_or_else(|| self.name.to_owned(), |table| format!("{table}.{}", self.name))
    }
}

impl<'s> TableRoute<'s> {
    /// Returns the codec that selects the table's records from a message, if the table has its own `each`.
    pub fn codec(self, outer: &Codec) -> Option<Codec> {
        let nested = outer.nested(self.each?)?;
        Some(Codec::Ndjson(Ndjson {
            position: None,
            only: self.conditions.clone(),
            parse_json: [].into(),
            redact: None,
            ..nested
        }))
    }

    /// Iterates over the table's columns, of which there is at least one.
    pub fn columns(self) -> impl Iterator<Item = RowColumn<'s>> {
        let Table { name: table, columns, empty_as_null } = self.table;
        let all = columns.iter().map(|(name, column)| (name.as_str(), column));
        all.chain(columns.is_empty().then_some(("record", &ENTIRE_RECORD))).map(move |(name, column)| RowColumn {
            table: Some(table),
            name,
            column,
            empty_as_null,
        })
    }
}

impl Sink {
    /// Iterates over the entries of `tables` or `collections`. A sink with a single `table` has none.
    pub fn routes(&self) -> impl Iterator<Item = TableRoute<'_>> {
        (0..).map_while(|index| self.settings().route(index))
    }

    /// True if the sink has `tables` or `collections`.
    pub fn has_routes(&self) -> bool {
        self.settings().route(0).is_some()
    }

    /// Iterates over the names of all tables that the sink writes to.
    pub fn table_names(&self) -> impl Iterator<Item = &str> {
        self.table().into_iter().chain(self.routes().map(|route| route.table)).map(|table| table.name)
    }

    /// Iterates over the columns of all tables, in the order of a row's cells. There are none if the sink has no routes
    /// and stores entire records.
    pub fn columns(&self) -> impl Iterator<Item = RowColumn<'_>> {
        let own = self.table().into_iter().flat_map(|Table { columns, empty_as_null, .. }| {
            columns.iter().map(move |(name, column)| RowColumn { table: None, name, column, empty_as_null })
        });
        own.chain(self.routes().flat_map(TableRoute::columns))
    }

    /// Returns the sink's word for a table, which is also the key of that setting.
    pub fn table_noun(&self) -> &'static str {
        if matches!(self, Sink::MongoDb(_)) { "collection" } else { "table" }
    }

    fn columns_key(&self) -> &'static str {
        if matches!(self, Sink::MongoDb(_)) { "fields" } else { "columns" }
    }

    pub(super) fn check_routes(&self, document: &Document, problems: &mut ProblemList) {
        let (sink, noun) = (format!("sink.{}", self.kind()), self.table_noun());
        self.check_no_single_table(&sink, problems);
        let list = format!("{sink}.{noun}s");
        if self.routes().count() > MAX_ROUTES {
            return problems.add(list, format!("has {} entries; the limit is {MAX_ROUTES}", self.routes().count()));
        }
        if self.columns().count() > MAX_COLUMNS {
            let (count, columns) = (self.columns().count(), self.columns_key());
            return problems.add(list, format!("has {count} {columns} in total; the limit is {MAX_COLUMNS}"));
        }
        for (index, route) in self.routes().enumerate() {
            let (entry, name) = (format!("{list}.{index}"), route.table.name);
            let ignores_case = matches!(self, Sink::Sqlite(_) | Sink::MySql(_));
            let is_same = |other: &str| {
                let [name, other] = [name, other].map(|it| it.strip_prefix("public.").unwrap_or(it));
                other == name || ignores_case && other.eq_ignore_ascii_case(name)
            };
            if self.table_names().take(index).any(is_same) {
                let fix = "use one entry, and list the accepted values in its `where`";
                problems.add(format!("{entry}.{noun}"), format!("{name:?} is listed twice; {fix}"));
            }
            let nested = check_each(route, &format!("{entry}.each"), document, problems);
            let document = nested.as_ref().unwrap_or(document);
            check_conditions(route, &format!("{entry}.where"), document, problems);

            let mut own = ProblemList::default();
            self.settings().routed_sink(index).into_iter().for_each(|single| single.check(document, &mut own));
            for SpecProblem { path, message } in own.0 {
                let setting = path.strip_prefix(&sink).unwrap_or_default();
                if setting.split('.').nth(1).is_some_and(|key| self.table_settings().contains(&key)) {
                    problems.add(format!("{entry}{setting}"), message);
                } else if index == 0 {
                    problems.add(path, message);
                }
            }
        }
    }

    /// Returns the keys of the settings that a sink with routes has only in the entries of its list.
    fn table_settings(&self) -> [&'static str; 5] {
        [self.table_noun(), self.columns_key(), "on_conflict", "key", "newer_by"]
    }

    fn check_no_single_table(&self, path: &str, problems: &mut ProblemList) {
        let (table, noun) = (self.settings().table(), self.table_noun());
        let Conflicts { on_conflict, key, newer_by } = self.settings().conflicts();
        let are_set = [
            table.is_some_and(|table| !table.name.is_empty()),
            table.is_some_and(|table| !table.columns.is_empty()),
            on_conflict.is_some(),
            !key.is_empty(),
            newer_by.is_some(),
        ];
        for (setting, _) in self.table_settings().into_iter().zip(are_set).filter(|(_, is_set)| *is_set) {
            let message = format!("cannot be combined with `{noun}s`; move it into an entry of that list");
            problems.add(format!("{path}.{setting}"), message);
        }
    }
}

/// Returns the document in which the table's pointers are checked, if the table has its own `each`.
fn check_each(route: TableRoute<'_>, path: &str, document: &Document, problems: &mut ProblemList) -> Option<Document> {
    route.each?.check(path, problems);
    let Some(codec) = document.codec.nested(route.each?) else {
        problems.add(path, "requires the codec ndjson");
        return None;
    };
    Some(Document { codec: Codec::Ndjson(codec), ..document.clone() })
}

fn check_conditions(route: TableRoute<'_>, path: &str, document: &Document, problems: &mut ProblemList) {
    if route.conditions.len() > MAX_WHERE_CONDITIONS {
        return problems.add(path, format!("has more than {MAX_WHERE_CONDITIONS} conditions"));
    }
    for place in route.conditions.keys() {
        if matches!(place.as_str(), "" | "^") {
            problems.add(path, format!("{place:?} is not a field; name one, as in /type"));
        } else {
            document.codec.check_place(path, place, problems);
        }
    }
}

impl Document {
    /// True if a record can be filtered out, either by the codec or because it matches none of the sink's tables.
    pub fn filters_records(&self) -> bool {
        self.codec.filters() || self.sink.has_routes() && self.sink.routes().all(|route| !route.conditions.is_empty())
    }
}

impl Sink {
    /// Returns the index of each column from which the time at `pointer` of a record can be read, with that column.
    pub fn columns_with_time<'s>(&'s self, pointer: &'s str) -> impl Iterator<Item = (usize, RowColumn<'s>)> {
        self.columns().enumerate().filter(move |(_, it)| {
            let has_other_records =
                self.routes().any(|route| route.each.is_some() && it.table == Some(route.table.name));
            let is_other_value = it.column.computed().is_some() && !it.column.is_time();
            it.column.pointer() == Some(pointer) && !has_other_records && !is_other_value
        })
    }
}

impl Spec {
    /// Returns one flow for each of the sink's tables, in order. It writes only to that table, and lacks the table's
    /// `where` unless the table has its own `each`. A flow without routes is returned unchanged.
    pub fn each_table(&self) -> Vec<Spec> {
        if !self.sink.has_routes() {
            return vec![self.clone()];
        }
        // A table's key must recognise the repeats of a second connection only if the flow leaves them to its tables.
        let continuity = self.continuity.as_ref().filter(|_| self.sink.skips_conflicts());
        let with_sink = |(sink, route): (Sink, TableRoute<'_>)| {
            let mut document = Document { sink, continuity: continuity.cloned(), ..self.document().clone() };
            if let Some(codec) = route.codec(&self.codec) {
                document.codec = codec;
            }
            Spec { document: document.into(), on_lease_loss: self.on_lease_loss }
        };
        let sinks = (0..).map_while(|index| self.sink.settings().routed_sink(index));
        sinks.zip(self.sink.routes()).map(with_sink).collect()
    }
}
