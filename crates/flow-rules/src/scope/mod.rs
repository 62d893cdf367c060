//! The scope of a position, and what happens to the position when its scope changes.
//!
//! A position is valid only for one table and one record field. A sink stores that scope as `about` next to the position.
//! The scope of a sink with routes names all of its tables, and the position stays valid as long as one of them remains.
//!
//! - [`ScopeSwitch`] decides where a flow resumes when a claim finds another scope than its own.
//! - [`TableSwitch`] adds what only a database knows: which names mean one table, and which tables were emptied.
//! - [`PositionChange`] predicts the outcome from the documents, for `tenure apply`.

#[cfg(test)]
mod document_tests;
mod switch;
mod tables;
mod update;
#[cfg(test)]
mod update_tests;

use tenure_document::flow::Document;

pub use self::{
    switch::{FormerPosition, MAX_FORMER_POSITIONS, ScopeSwitch, Switched},
    tables::{NOTE_HOLDER, NOTE_PREFIX, NOTE_TOKEN, TableFacts, TableSwitch, TableSwitched},
    update::{PositionChange, PositionEffect, ScopeHistory, changes_table, position_hash, table_hash},
};

/// The field in the scope of an MQTT flow. Its position only describes the broker's session, which continues in any table.
const MQTT_FIELD: &str = "mqtt";

/// Separates the tables in a scope. No database sink allows this character in a name.
const TABLE_SEPARATOR: &str = "$";

/// Returns the scope of a flow's position: the flow's tables, followed by the record field that positions are read from,
/// or by the broker's topic or stream.
pub fn scope_of(document: &Document) -> String {
    let table = joined(document.sink.table_names());
    if let Some(scope) = document.source.settings().and_then(|source| source.position_scope()) {
        return format!("{table} {scope}");
    }
    let pointer = document.codec.position().map_or("", |position| position.pointer());
    let session = document.codec.position().and_then(|position| position.session()).unwrap_or_default();
    // A cursor belongs to the message, so it stays valid if the message's records are split further.
    let steps = if document.codec.position().is_some_and(|it| it.is_cursor()) { 1 } else { usize::MAX };
    let each = document.codec.each().filter(|_| !pointer.is_empty()).into_iter().flat_map(|each| each.steps());
    let each = Vec::from_iter(each.take(steps).map(|step| step.pointer)).join("/*");
    format!("{table} {each}{session}{pointer}").trim_end().to_owned()
}

/// Splits a scope into its tables and its field. Either may be empty.
fn split(scope: &str) -> (&str, &str) {
    scope.split_once(' ').unwrap_or((scope, ""))
}

/// Like [`scope_of`], but does not change with the entries of a sink's `tables`.
pub fn scope_without_routes(document: &Document) -> String {
    let scope = scope_of(document);
    if document.sink.has_routes() { format!("{TABLE_SEPARATOR} {}", split(&scope).1) } else { scope }
}

/// Iterates over the tables in a scope.
pub fn tables_in(scope: &str) -> impl Iterator<Item = &str> {
    split(scope).0.split(TABLE_SEPARATOR)
}

/// Returns the first part of a scope. It does not depend on the order of `tables`.
fn joined<'t>(tables: impl Iterator<Item = &'t str>) -> String {
    let mut tables = Vec::from_iter(tables);
    tables.sort_unstable();
    tables.join(TABLE_SEPARATOR)
}

/// True if a position in one scope is valid in the other, because they have the same field and a common table.
fn overlap(one: &str, other: &str) -> bool {
    split(one).1 == split(other).1 && tables_in(one).any(|table| tables_in(other).any(|it| it == table))
}

/// Returns the part of `scope` that does not [`overlap`] with `other`, if there is any.
fn remainder(scope: &str, other: &str) -> Option<String> {
    if !overlap(scope, other) {
        return Some(scope.to_owned());
    }
    let tables = joined(tables_in(scope).filter(|table| tables_in(other).all(|it| it != *table)));
    (!tables.is_empty()).then(|| format!("{tables} {}", split(scope).1))
}
