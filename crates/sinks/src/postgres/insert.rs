//! Writes rows with `INSERT` instead of `COPY`. This is used for `on_conflict`, for tables on which the server refuses
//! `COPY`, and for transactions that write a few rows to each of several tables.
//!
//! The values are sent as one text array per column, and the server casts each value to its column's type.

use std::borrow::Cow;

use tenure_document::flow::{Reason, reason::Code};
use tokio_postgres::types::{ToSql, Type};

use super::{
    definition::{Column, TableSpec, table_error},
    session::Session,
    sql::quoted,
};
use crate::conflict_key::{TableKey, choose};

/// The columns that uniquely identify a row.
pub(super) struct Key {
    /// The indexes of those columns among the flow's columns.
    pub(super) cells: Vec<usize>,
    /// The OID of an index on these columns that has `NULLS NOT DISTINCT`. Without one, a row with NULL in its key
    /// conflicts with no other row.
    equal_nulls_index: Option<u32>,
}

impl Key {
    /// The query for the unique indexes of the table `$1`. Servers before version 15 lack `indnullsnotdistinct`.
    pub(super) const QUERY: &str = "SELECT i.indisprimary, array_agg(a.attname::text ORDER BY k.at),
                   bool_or(to_jsonb(i) ->> 'indnullsnotdistinct' = 'true') IS TRUE, i.indexrelid
              FROM pg_index i
             CROSS JOIN unnest(i.indkey) WITH ORDINALITY AS k(attribute, at)
              JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attribute
             WHERE i.indrelid = to_regclass($1) AND i.indisunique AND i.indisvalid AND i.indimmediate
               AND i.indpred IS NULL AND i.indexprs IS NULL AND k.at <= i.indnkeyatts
             GROUP BY i.indexrelid, i.indisprimary ORDER BY i.indisprimary DESC";

    pub(super) async fn read(session: &Session, wanted: &TableSpec) -> Result<Key, Option<Reason>> {
        let rows = session.query(Key::QUERY, &[(&wanted.quoted, Type::TEXT)]).await;
        Key::of(wanted, &rows.map_err(|error| table_error(wanted, &error))?).map_err(Some)
    }

    /// Chooses the key from the result of [`Key::QUERY`].
    pub(super) fn of(wanted: &TableSpec, rows: &[tokio_postgres::Row]) -> Result<Key, Reason> {
        let keys = Vec::from_iter(rows.iter().map(|row| TableKey { is_primary: row.get(0), columns: row.get(1) }));
        let key = choose(&wanted.table, &keys).map_err(|why| Reason::new(Code::SinkRefuses, format!("postgres {why}")));
        let cells = key?;
        let is_chosen = |key: &TableKey| {
            let is_in_key = |name: &String| wanted.table.index_of(name).is_some_and(|cell| cells.contains(&cell));
            key.columns.len() == cells.len() && key.columns.iter().all(is_in_key)
        };
        let index = keys.iter().zip(rows).find(|(key, row)| is_chosen(key) && row.get(2));
        let equal_nulls_index = index.map(|(_, row)| row.get(3));
        Ok(Key { cells, equal_nulls_index })
    }

    /// Returns a condition that holds if NULLs in the key are equal. The statement outlives changes to the indexes, and
    /// must not combine different rows once the index has been replaced.
    pub(super) fn are_nulls_equal(&self) -> Option<String> {
        self.equal_nulls_index
            .map(|oid| format!("EXISTS (SELECT FROM pg_catalog.pg_index WHERE indexrelid = {oid}::oid)"))
    }

    /// Returns an expression that is the row's number `r.at` if the row conflicts with no other row, and NULL otherwise.
    /// `values` is the list of the key's values.
    pub(super) fn number_if_alone(&self, values: &str) -> String {
        let unless = self.are_nulls_equal().map(|condition| format!(" AND NOT {condition}")).unwrap_or_default();
        format!("CASE WHEN num_nulls({values}) > 0{unless} THEN r.at END")
    }
}

/// Builds the `INSERT` statement for these columns. With a key, new rows replace existing ones, and the last of several
/// rows with the same key wins. Without a key, conflicting rows are skipped if the flow has `on_conflict`.
pub(super) fn statement(wanted: &TableSpec, columns: &[&Column], key: Option<&Key>) -> String {
    let names: Vec<String> = wanted.columns.iter().map(|name| quoted(name)).collect();
    let given: Vec<String> = (0..columns.len()).map(|at| format!("c{at}")).collect();
    let cast = |(at, column): (usize, &&Column)| column.convert(&format!("r.c{at}"), &column.cast);
    let casts: Vec<String> = columns.iter().enumerate().map(cast).collect();
    let arrays: Vec<String> = (1..=columns.len()).map(|at| format!("${at}::text[]")).collect();
    let (names_list, from) = (names.join(", "), format!("unnest({})", arrays.join(", ")));
    // `OVERRIDING SYSTEM VALUE` makes identity columns accept our values, as COPY does.
    let insert = format!("INSERT INTO {} ({names_list}) OVERRIDING SYSTEM VALUE", wanted.quoted);
    let Some(key) = key.filter(|_| wanted.table.updates()) else {
        let select = format!("SELECT {} FROM {from} AS r({})", casts.join(", "), given.join(", "));
        let on_conflict = if wanted.table.on_conflict.is_some() { " ON CONFLICT DO NOTHING" } else { "" };
        return format!("{insert} {select}{on_conflict}");
    };
    let of_key = |list: &[String]| Vec::from_iter(key.cells.iter().map(|cell| &*list[*cell])).join(", ");
    let exact = |(at, column): (usize, &&Column)| column.comparable(&format!("r.c{at}"));
    let exact: Vec<String> = columns.iter().enumerate().map(exact).collect();
    let target = of_key(&names);
    let distinct_on = format!("{}, {}", of_key(&exact), key.number_if_alone(&of_key(&exact)));
    let others = names.iter().enumerate().filter(|(cell, _)| !key.cells.contains(cell)).map(|(_, name)| name);
    let set: Vec<String> = others.map(|name| format!("{name} = EXCLUDED.{name}")).collect();
    let action = if set.is_empty() { "NOTHING".to_owned() } else { format!("UPDATE SET {}", set.join(", ")) };
    format!(
        "{insert} SELECT DISTINCT ON ({distinct_on}) {} FROM {from} WITH ORDINALITY AS r({}, at) ORDER BY {distinct_on}, r.at DESC
         ON CONFLICT ({target}) DO {action}",
        casts.join(", "),
        given.join(", ")
    )
}

/// The values of several rows, stored column by column.
pub(super) struct Columns<'r>(Vec<Vec<Option<Cow<'r, str>>>>);

impl<'r> Columns<'r> {
    pub(super) fn new(width: usize) -> Columns<'r> {
        Columns((0..width).map(|_| Vec::new()).collect())
    }

    pub(super) fn add(&mut self, column: usize, value: Option<Cow<'r, str>>) {
        self.0[column].push(value);
    }

    pub(super) fn values(&self) -> Vec<(&(dyn ToSql + Sync), Type)> {
        self.0.iter().map(|column| (column as &(dyn ToSql + Sync), Type::TEXT_ARRAY)).collect()
    }
}
