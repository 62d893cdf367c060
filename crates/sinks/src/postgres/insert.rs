//! Writes rows with `INSERT` instead of `COPY`. This is used for `on_conflict`, for tables on which the server refuses
//! `COPY`, and for transactions that write a few rows to each of several tables.
//!
//! The values are sent as one text array per column, and the server casts each value to its column's type.

use std::borrow::Cow;

use tenure_core::flow::{Reason, reason::Code, spec::OnConflict};
use tokio_postgres::types::{ToSql, Type};

use super::{
    definition::{Column, TableSpec, table_error},
    session::Session,
    sql::quoted,
};

/// The columns that uniquely identify a row of a table.
pub(super) struct Key(Vec<String>);

impl Key {
    /// The query for the unique indexes of the table `$1`.
    pub(super) const QUERY: &str = "SELECT i.indisprimary, array_agg(a.attname::text ORDER BY k.at)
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

    /// Finds the key to use for `on_conflict: update` in the result of [`Key::QUERY`]. This is the primary key or,
    /// failing that, the table's only unique index. A key is considered only if the flow writes all of its columns.
    pub(super) fn of(wanted: &TableSpec, rows: &[tokio_postgres::Row]) -> Result<Key, Reason> {
        let is_written =
            |key: &Vec<String>| key.iter().all(|name| wanted.columns.iter().any(|column| **column == **name));
        let mut keys = rows.iter().map(|row| (row.get::<_, bool>(0), row.get::<_, Vec<String>>(1)));
        let (first, second) = (keys.find(|(_, key)| is_written(key)), keys.find(|(_, key)| is_written(key)));
        match (first, second) {
            (Some((primary, key)), second) if primary || second.is_none() => Ok(Key(key)),
            (first, _) => {
                let which =
                    if first.is_some() { "more than one unique index" } else { "no key among the flow's columns" };
                let detail = format!(
                    "postgres table {} has {which}, so `on_conflict: update` cannot tell which row to \
                     update; add a primary key",
                    wanted.name
                );
                Err(Reason::new(Code::SinkRefuses, detail))
            }
        }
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
    let Some(Key(key)) = key.filter(|_| wanted.on_conflict == Some(OnConflict::Update)) else {
        let select = format!("SELECT {} FROM {from} AS r({})", casts.join(", "), given.join(", "));
        let on_conflict = if wanted.on_conflict.is_some() { " ON CONFLICT DO NOTHING" } else { "" };
        return format!("{insert} {select}{on_conflict}");
    };
    let is_key = |name: &str| key.iter().any(|part| part == name);
    let of_key = |list: &[String]| {
        let parts = wanted.columns.iter().zip(list).filter(|(name, _)| is_key(name)).map(|(_, part)| part.clone());
        parts.collect::<Vec<_>>().join(", ")
    };
    let exact = |(at, column): (usize, &&Column)| column.convert(&format!("r.c{at}"), &column.exact);
    let exact: Vec<String> = columns.iter().enumerate().map(exact).collect();
    let target = of_key(&names);
    // Keep every row that has a NULL in its key, because such rows never conflict with each other.
    let distinct_on = format!("{}, CASE WHEN num_nulls({}) > 0 THEN r.at END", of_key(&exact), of_key(&exact));
    let others = wanted.columns.iter().filter(|name| !is_key(name)).map(|name| quoted(name));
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
