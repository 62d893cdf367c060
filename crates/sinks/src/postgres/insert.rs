//! Writes rows with `INSERT` instead of `COPY`. This is used for `on_conflict`, for tables on which the server refuses
//! `COPY`, and for transactions that write a few rows to each of several tables.
//!
//! The values are sent as one text array per column, and the server casts each value to its column's type.

use std::borrow::Cow;

use tenure_document::flow::{Reason, reason::Code, spec::OnConflict};
use tokio_postgres::types::{ToSql, Type};

use super::{
    definition::{Column, TableSpec, table_error},
    session::Session,
    sql::quoted,
};
use crate::conflict_key::{TableKey, choose, skipped};

/// The columns that uniquely identify a row.
pub(super) struct Key {
    /// The indexes of those columns among the flow's columns. It is empty if the flow needs no key.
    pub(super) cells: Vec<usize>,
    /// The OID of an index on these columns that has `NULLS NOT DISTINCT`. Without one, a row with NULL in its key
    /// conflicts with no other row.
    equal_nulls_index: Option<u32>,
    /// The clause that follows the rows of an `INSERT`, if the flow has `on_conflict: skip`.
    skip_clause: String,
    /// Set if that clause also skips the conflicts in other keys.
    pub(super) warning: Option<Reason>,
}

impl Key {
    /// The query for the unique indexes of the table `$1`. Servers before version 15 lack `indnullsnotdistinct`, and
    /// those before 12 lack `attgenerated`. The stored form of an expression refers to a column as `:varattno N`.
    ///
    /// The last three columns are the index's parts, its condition, and whether the role may name them as a target.
    /// The role must be able to read those columns, and row-level security must let it read the rows that it inserts.
    pub(super) const QUERY: &str =
        "SELECT i.indisprimary, c.names, (to_jsonb(i) ->> 'indnullsnotdistinct' = 'true') IS TRUE,
                   i.indexrelid, i.indpred IS NOT NULL OR i.indexprs IS NOT NULL AS is_special, c.made_up,
                   (SELECT string_agg(pg_get_indexdef(i.indexrelid, k, false), ', ' ORDER BY k)
                      FROM generate_series(1, i.indnkeyatts) k) AS parts, pg_get_expr(i.indpred, i.indrelid),
                   c.may_read IS NOT FALSE AND (NOT row_security_active(i.indrelid) OR EXISTS (
                       SELECT FROM pg_policy p, unnest(p.polroles) AS r(id)
                        WHERE p.polrelid = i.indrelid AND p.polcmd = '*' AND p.polpermissive AND p.polqual IS NOT NULL
                          AND CASE r.id WHEN 0 THEN true ELSE pg_has_role(r.id, 'USAGE') END))
              FROM pg_index i, LATERAL (
                   SELECT coalesce(array_agg(a.attname::text ORDER BY k.at) FILTER (WHERE k.at > 0), '{}') AS names,
                          coalesce(array_agg(a.attname::text) FILTER (WHERE (k.at > 0 OR i.indexprs::text ~ m.mention)
                              AND (a.attidentity <> '' OR coalesce(to_jsonb(a) ->> 'attgenerated', '') = ''
                                   AND pg_get_expr(d.adbin, d.adrelid) !~ '^([0-9'']|true|false)')), '{}') AS made_up,
                          bool_and(has_column_privilege(a.attrelid, a.attnum, 'SELECT')) AS may_read
                     FROM pg_attribute a
                    CROSS JOIN concat(':varattno ', a.attnum, ' ') AS m(mention)
                     LEFT JOIN unnest(i.indkey) WITH ORDINALITY AS k(attribute, at)
                            ON k.attribute = a.attnum AND k.at <= i.indnkeyatts
                     LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
                    WHERE a.attrelid = i.indrelid AND (k.at > 0 OR concat(i.indexprs, i.indpred) ~ m.mention)) c
             WHERE i.indrelid = to_regclass($1) AND i.indisunique AND i.indisvalid AND i.indimmediate
             ORDER BY i.indisprimary DESC, is_special, i.indexrelid";

    pub(super) async fn read(session: &Session, wanted: &TableSpec) -> Result<Key, Option<Reason>> {
        let rows = session.query(Key::QUERY, &[(&wanted.quoted, Type::TEXT)]).await;
        Key::of(wanted, &rows.map_err(|error| table_error(wanted, &error))?).map_err(Some)
    }

    /// Chooses the key from the result of [`Key::QUERY`].
    pub(super) fn of(wanted: &TableSpec, rows: &[tokio_postgres::Row]) -> Result<Key, Reason> {
        let key = |row: &tokio_postgres::Row| TableKey {
            is_primary: row.get(0),
            columns: row.get(1),
            is_special: row.get(4),
            generated: row.get(5),
        };
        let (table, keys) = (&wanted.table, Vec::from_iter(rows.iter().map(key)));
        let cells = if table.needs_key() { choose(table, &keys) } else { Ok(Vec::new()) };
        let cells = cells.map_err(|why| Reason::new(Code::SinkRefuses, format!("postgres {why}")))?;
        let index = keys.iter().zip(rows).find(|(key, row)| key.consists_of(table, &cells) && row.get(2));
        let equal_nulls_index = index.map(|(_, row)| row.get(3));
        let skips = table.on_conflict == Some(OnConflict::Skip);
        let (skip_clause, warning) = if skips { skip_clause(wanted, &keys, rows) } else { (String::new(), None) };
        Ok(Key { cells, equal_nulls_index, skip_clause, warning })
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

/// Returns the clause for `on_conflict: skip`, and a warning if it skips too much. `rows` is the result of
/// [`Key::QUERY`], from which `keys` were read.
///
/// The clause can name one index or cover all of them. If `skip` applies to several but not all, it names the first.
fn skip_clause(wanted: &TableSpec, keys: &[TableKey], rows: &[tokio_postgres::Row]) -> (String, Option<Reason>) {
    let own = Vec::from_iter(rows.iter().zip(skipped(&wanted.table, keys)).filter(|it| it.1).map(|it| it.0));
    let (has_others, any_conflict) = (own.len() < keys.len(), " ON CONFLICT DO NOTHING".to_owned());
    match own.first() {
        None if has_others => (String::new(), None),
        Some(index) if (has_others || own.len() == 1) && index.get::<_, bool>(8) => {
            let condition = index.get::<_, Option<&str>>(7).map(|it| format!(" WHERE {it}")).unwrap_or_default();
            (format!(" ON CONFLICT ({}){condition} DO NOTHING", index.get::<_, &str>(6)), None)
        }
        // Earlier releases needed only the privilege `INSERT`, so such a flow must keep running.
        Some(index) if has_others => {
            let detail = format!(
                "postgres table {} has several unique keys, and the sink's role may not read its key ({}), so \
                 `on_conflict: skip` also discards new records that conflict with another key; grant the role SELECT \
                 on those columns and, with row-level security, a policy FOR ALL; then restart the nodes",
                wanted.name,
                index.get::<_, &str>(6)
            );
            (any_conflict, Some(Reason::new(Code::KeyUnreadable, detail)))
        }
        // The indexes of a view, a foreign table or single partitions are unknown.
        _ => (any_conflict, None),
    }
}

/// Builds the `INSERT` statement for these columns. If the flow updates, new rows replace existing ones, and the last
/// of several rows with the same key wins.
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
        let on_conflict = key.map_or("", |key| key.skip_clause.as_str());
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
