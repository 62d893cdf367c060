//! Chooses the unique key by which a flow finds the stored row of a record.

use crate::wanted_table::WantedTable;

/// A primary key or a unique index that covers all rows of a table.
pub(crate) struct TableKey {
    pub(crate) columns: Vec<String>,
    pub(crate) is_primary: bool,
}

/// Returns the indexes of the flow's columns that form the key. This is the sink's `key`, or else the primary key, or
/// else the only unique index. A key is considered only if the flow writes all of its columns.
///
/// # Errors
/// Returns the cause and the fix if the table has no such key.
pub(crate) fn choose(wanted: &WantedTable, keys: &[TableKey]) -> Result<Vec<usize>, String> {
    let key = find(wanted, keys)?;
    match wanted.newer_by.filter(|cell| key.contains(cell)) {
        Some(cell) => Err(format!(
            "column {} is part of the key of table {}, so it never differs from the stored value; remove `newer_by`, or \
             choose another key",
            wanted.name_of(cell),
            wanted.name
        )),
        None => Ok(key),
    }
}

fn find(wanted: &WantedTable, keys: &[TableKey]) -> Result<Vec<usize>, String> {
    let cells = |key: &TableKey| key.columns.iter().map(|name| wanted.index_of(name)).collect::<Option<Vec<usize>>>();
    let mut usable = Vec::from_iter(keys.iter().filter_map(|key| Some((key.is_primary, cells(key)?))));
    usable.retain(|(_, cells)| !cells.is_empty());
    let table = &wanted.name;
    if !wanted.key.is_empty() {
        let is_declared =
            |cells: &Vec<usize>| cells.len() == wanted.key.len() && wanted.key.iter().all(|cell| cells.contains(cell));
        return usable.into_iter().map(|(_, cells)| cells).find(is_declared).ok_or_else(|| {
            let names = Vec::from_iter(wanted.key.iter().map(|cell| wanted.name_of(*cell))).join(", ");
            format!(
                "table {table} has no primary key or unique index on ({names}); create one, or change the sink's `key`"
            )
        });
    }
    match (usable.iter().position(|(is_primary, _)| *is_primary), usable.len()) {
        (Some(at), _) => Ok(usable.swap_remove(at).1),
        (None, 1) => Ok(usable.swap_remove(0).1),
        (None, 0) => Err(format!(
            "table {table} has no primary key among the flow's columns, and no unique index on them, so `on_conflict` \
             cannot find a record's row; create one"
        )),
        (None, count) => Err(format!(
            "table {table} has no primary key among the flow's columns, and {count} unique indexes on them; name the \
             columns of one in the sink's `key`"
        )),
    }
}
