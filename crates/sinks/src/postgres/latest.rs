//! The statement for `on_conflict: merge` and `newer_by`.
//!
//! Its effect is that of applying the rows one after the other, although it changes each stored row only once:
//!
//! 1. It locks the stored rows in the order of their keys, so that two such statements do not deadlock.
//! 2. It drops each row that is older than the stored row, or than an earlier row with the same key.
//! 3. It combines the remaining rows of each key, taking the last value that is present in each column.
//! 4. It updates the stored rows, and inserts the others. An upsert alone would not do, because the server checks
//!    `NOT NULL` before it looks for a conflict, and because its update cannot tell a missing field from NULL.
//!
//! An `INSERT` with a query cannot use the keyword `DEFAULT`, so the statement contains the expressions of the defaults.
//!
//! The parameters are one text array for each column, and one with a digit for each column, which is 1 if the value is
//! present. The result has the number of each dropped row, counted from 1.

use super::{
    definition::{Column, TableSpec},
    insert::Key,
    sql::quoted,
};

pub(super) fn statement(wanted: &TableSpec, columns: &[&Column], unique: &Key) -> String {
    let key = &unique.cells;
    let (table, newer_by, all) = (&wanted.quoted, wanted.table.newer_by, Vec::from_iter(0..columns.len()));
    let others = Vec::from_iter(all.iter().copied().filter(|cell| !key.contains(cell)));
    let list = |cells: &[usize], separator: &str, item: &dyn Fn(usize) -> String| {
        Vec::from_iter(cells.iter().map(|cell| item(*cell))).join(separator)
    };
    let name = |cell: usize| quoted(&wanted.columns[cell]);
    let cast = |cell: usize| columns[cell].convert(&format!("r.c{cell}"), &columns[cell].cast);
    let default =
        |cell: usize| columns[cell].default.as_ref().filter(|_| wanted.table.merges() && !key.contains(&cell));
    let new_value = |cell: usize| match default(cell) {
        Some(default) => {
            format!("CASE WHEN r.has{cell} THEN {} ELSE ({default})::{} END", cast(cell), columns[cell].cast)
        }
        None => cast(cell),
    };
    let exact = |cell: usize| columns[cell].comparable(&format!("r.c{cell}"));

    let arrays = list(&all, ", ", &|cell| format!("${}::text[]", cell + 1));
    let (cells, presence) = (list(&all, ", ", &|cell| format!("c{cell}")), all.len() + 1);
    let key_values = list(key, ", ", &|cell| format!("{} AS k{cell}", exact(cell)));
    let key_cells = list(key, ", ", &|cell| format!("r.c{cell}"));
    let alone = unique.number_if_alone(&key_cells);
    let group = list(key, "", &|cell| format!("k{cell}, ")) + "alone";
    let has_key = list(key, " AND ", &|cell| format!("t.{} = r.k{cell}", name(cell)));
    let (version, stored_version) = match newer_by {
        Some(cell) => (exact(cell), format!("t.{}", name(cell))),
        None => ("0".to_owned(), "0".to_owned()),
    };
    // `has_key` finds no row for a key with NULL. This slower search is made only for such a key.
    let found_version = match unique.are_nulls_equal().filter(|_| newer_by.is_some()) {
        Some(_) => format!(
            "CASE WHEN r.alone IS NULL AND num_nulls({key_cells}) > 0 \
             THEN (SELECT {stored_version} FROM {table} t WHERE {} LIMIT 1 FOR NO KEY UPDATE) ELSE s.version END",
            list(key, " AND ", &|cell| format!(
                "(t.{0} = r.k{cell} OR t.{0} IS NULL AND r.k{cell} IS NULL)",
                name(cell)
            ))
        ),
        None => "s.version".to_owned(),
    };
    let latest = list(&all, ", ", &|cell| {
        let is_present = format!("substr(presence, {}, 1) = '1'", cell + 1);
        format!(
            "(array_agg(c{cell} ORDER BY at DESC) FILTER (WHERE {is_present}))[1] AS c{cell}, \
             bool_or({is_present}) AS has{cell}"
        )
    });
    let changes = list(&others, ", ", &|cell| {
        format!("{0} = CASE WHEN r.has{cell} THEN {1} ELSE t.{0} END", name(cell), cast(cell))
    });
    // An insert conflicts only with a row that another transaction has added since this statement began, or with a NULL
    // in a key that has `NULLS NOT DISTINCT`.
    let is_inserted = list(key, " AND ", &|cell| format!("r.k{cell} IS NOT DISTINCT FROM EXCLUDED.{}", name(cell)));
    let late_changes = list(&others, ", ", &|cell| match wanted.table.merges() {
        true if default(cell).is_some() => format!(
            "{0} = CASE WHEN (SELECT bool_or(r.has{cell}) FROM tenure_combined r WHERE {is_inserted}) \
             THEN EXCLUDED.{0} ELSE t.{0} END",
            name(cell)
        ),
        true => format!(
            "{0} = CASE WHEN num_nulls(EXCLUDED.{0}) = 0 OR num_nulls(t.{0}) = 1 THEN EXCLUDED.{0} \
             WHEN (SELECT bool_or(r.has{cell}) FROM tenure_combined r WHERE {is_inserted}) THEN NULL ELSE t.{0} END",
            name(cell)
        ),
        false => format!("{0} = EXCLUDED.{0}", name(cell)),
    });
    let is_current = newer_by.map(|cell| format!("WHERE (EXCLUDED.{0} < t.{0}) IS NOT TRUE", name(cell)));
    let (names, values, key_names) = (list(&all, ", ", &name), list(&all, ", ", &new_value), list(key, ", ", &name));
    // `alone` gives a row that cannot conflict a group of its own. The versions are ranked, because not every type has
    // `max`.
    format!(
        "WITH tenure_given AS (
            SELECT r.*, {key_values}, {alone} AS alone, {version} AS version
              FROM unnest({arrays}, ${presence}::text[]) WITH ORDINALITY AS r({cells}, presence, at)),
         tenure_ranked AS (
            SELECT *, rank() OVER (PARTITION BY {group} ORDER BY version) AS place FROM tenure_given),
         tenure_judged AS (
            SELECT r.*, s.is_stored IS TRUE AS is_stored,
                   r.place < r.best OR (r.version < {found_version}) IS TRUE AS is_older
              FROM (SELECT *, max(place) OVER (PARTITION BY {group} ORDER BY at) AS best
                      FROM tenure_ranked ORDER BY {group}) r
              LEFT JOIN LATERAL (SELECT true AS is_stored, {stored_version} AS version FROM {table} t
                                  WHERE {has_key} FOR NO KEY UPDATE) s ON true),
         tenure_combined AS (
            SELECT {group}, bool_or(is_stored) AS is_stored, {latest}
              FROM tenure_judged WHERE NOT is_older GROUP BY {group}),
         tenure_updated AS (
            UPDATE {table} t SET {changes} FROM tenure_combined r WHERE r.is_stored AND {has_key}),
         tenure_inserted AS (
            INSERT INTO {table} AS t ({names}) OVERRIDING SYSTEM VALUE
            SELECT {values} FROM tenure_combined r WHERE NOT r.is_stored ORDER BY {order}
                ON CONFLICT ({key_names}) DO UPDATE SET {late_changes} {is_current})
         SELECT at FROM tenure_judged WHERE is_older",
        order = list(key, ", ", &|cell| format!("r.k{cell}")),
        is_current = is_current.unwrap_or_default(),
    )
}
