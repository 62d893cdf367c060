//! Validates the sink of a flow document.

use super::{
    ProblemList,
    http::{check_method, check_reach},
    sql_type,
};
use crate::flow::spec::{
    Column, Document, FieldType, HttpSink, MAX_COLUMNS, MAX_LINGER_PERIOD, MongoDbSink, SINK_METHODS, Sink, Span, Text,
    placeholders,
};

impl Document {
    pub(super) fn check_sink(&self, problems: &mut ProblemList) {
        if let Some(linger) = self.sink.linger().filter(|linger| *linger > MAX_LINGER_PERIOD) {
            let message = format!("{} is too long; it must be at most {}", Span(linger), Span(MAX_LINGER_PERIOD));
            problems.add(format!("sink.{}.linger", self.sink.kind()), message);
        }
        if let Some(table) = self.sink.table().filter(|table| table.columns.len() > MAX_COLUMNS) {
            let message = format!("has {} columns; the limit is {MAX_COLUMNS}", table.columns.len());
            return problems.add(format!("sink.{}", self.sink.kind()), message);
        }
        let (name, table, columns) = match &self.sink {
            Sink::Postgres(s) => ("postgres", &s.table, &s.columns),
            Sink::Sqlite(s) => {
                if s.path.is_empty() {
                    problems.add("sink.sqlite.path", "must not be empty");
                }
                ("sqlite", &s.table, &s.columns)
            }
            Sink::MongoDb(sink) => return self.check_collection(sink, problems),
            Sink::Http(sink) => return self.check_receiver(sink, problems),
            Sink::Serve(_) => return self.check_served_source(problems),
            Sink::Stdout(_) => return,
        };
        let parts: Vec<&str> = table.split('.').collect();
        let parts_max = if name == "postgres" { 2 } else { 1 };
        if parts.len() > parts_max || !parts.iter().all(|p| is_sql_name(p)) {
            problems.add(format!("sink.{name}.table"), format!("{table:?} is not a table name: use at most 63 letters, digits and '_', and do not start with a digit"));
        }
        // Table names are case-insensitive in SQLite. In PostgreSQL they are case-sensitive, because Tenure quotes
        // them.
        let folded = if name == "sqlite" { table.to_ascii_lowercase() } else { table.clone() };
        if folded.rsplit('.').next().is_some_and(|table| table.starts_with("tenure_")) {
            problems.add(
                format!("sink.{name}.table"),
                "table names that start with tenure_ are reserved for Tenure's own tables",
            );
        }
        for (column, value) in columns.iter() {
            let path = format!("sink.{name}.columns.{column}");
            if !is_sql_name(column) {
                problems.add(
                    &path,
                    "is not a column name: use at most 63 letters, digits and '_', and do not start with a digit",
                );
            }
            self.check_value(&path, value, problems);
            if value.sql_type().is_some_and(|t| !sql_type::is_valid(t)) {
                problems.add(
                    format!("{path}.type"),
                    "is not a type name such as bigint, double precision, numeric(10,2), text[] or public.mood",
                );
            }
        }
    }

    fn check_collection(&self, sink: &MongoDbSink, problems: &mut ProblemList) {
        let (path, name) = ("sink.mongodb.collection", &sink.collection);
        let is_odd = |c: char| c == '$' || c.is_whitespace() || c.is_control();
        if name.split('.').any(str::is_empty) || name.len() > 120 || name.contains(is_odd) {
            problems
                .add(path, format!("{name:?} is not a collection name: use at most 120 bytes, without '$' or spaces"));
        }
        if name.starts_with("tenure_") || name.starts_with("system.") {
            problems
                .add(path, "collection names that start with tenure_ or system. are reserved for Tenure and MongoDB");
        }
        for (field, value) in sink.fields.iter() {
            let path = format!("sink.mongodb.fields.{field}");
            if field.is_empty() || field.starts_with('$') || field.contains(['.', '\0']) {
                problems.add(&path, "is not a field name: it must not contain '.' or start with '$'");
            }
            self.check_value(&path, value, problems);
            if value.sql_type().is_some_and(|name| FieldType::named(name).is_none()) {
                problems.add(format!("{path}.type"), "must be one of string, long, double, decimal and date");
            }
        }
    }

    fn check_receiver(&self, sink: &HttpSink, problems: &mut ProblemList) {
        sink.url.plain().into_iter().for_each(|url| self.check_url("sink.http.url", "http", url, problems));
        self.check_headers("sink.http", &sink.headers, problems);
        let has_name = |text: &Text| matches!(text, Text::Plain(text) if placeholders(text).next().is_some());
        if sink.headers.values().chain([&sink.url]).any(has_name) {
            problems.add(
                "sink.http",
                "placeholders are not supported in a sink's url and headers; write the complete value, or use a secret",
            );
        }
        check_method("sink.http.method", sink.method.as_deref(), &SINK_METHODS, problems);
        check_reach("sink.http.reach", sink.reach.as_deref(), problems);
    }

    /// Checks that the source can be opened for a reader, at a position that the reader chooses.
    fn check_served_source(&self, problems: &mut ProblemList) {
        if self.source.ingest.is_some() {
            problems.add(
                "sink.serve",
                "cannot be used with an ingest source, because this sink keeps no records until a reader asks for \
                 them; use a database or an http sink",
            );
        }
        let url = self.source.url().unwrap_or_default();
        let server = url.split_once("://").map_or(url, |(_, rest)| rest).split(['/', '?']).next().unwrap_or_default();
        let is_from_reader = |name: &str| name == "position" || name == "session" && !self.params.contains_key(name);
        if placeholders(server).any(is_from_reader) {
            problems.add(
                format!("source.{}.url", self.source.kind()),
                "with a serve sink the position comes from the reader, so it must not be part of the host; put it \
                 after a `/` or a `?`",
            );
        }
    }

    fn check_value(&self, path: &str, value: &Column, problems: &mut ProblemList) {
        value.pointer().into_iter().for_each(|place| self.check_place(path, place, problems));
        match value.param().map(|name| (name, self.params.get(name))) {
            Some((name, None)) => problems.add(path, format!("there is no parameter {name}; add it under params")),
            Some((name, Some(Text::Secret(_)))) => {
                problems.add(path, format!("the parameter {name} is a secret, and cannot be stored in a column"))
            }
            Some((_, Some(_))) | None => (),
        }
    }
}

fn is_sql_name(name: &str) -> bool {
    name.len() <= 63
        && name.bytes().next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}
