//! Chooses the unique key by which a flow finds the stored row of a record.

use crate::wanted_table::WantedTable;

/// A primary key or a unique index.
#[derive(Default)]
pub(crate) struct TableKey {
    /// The names of the columns, without any expressions.
    pub(crate) columns: Vec<String>,
    pub(crate) is_primary: bool,
    /// Whether the index is partial or has an expression.
    pub(crate) is_special: bool,
    /// The indexed columns for which the database makes up a value if a row has none, such as the next number of a
    /// sequence. A constant default does not count, and neither does a column that is computed from others.
    pub(crate) generated: Vec<String>,
}

impl TableKey {
    /// Returns the indexes of the flow's columns that form this key, if the flow can find a row by them.
    pub(crate) fn cells(&self, wanted: &WantedTable) -> Option<Vec<usize>> {
        if self.is_special || self.columns.is_empty() {
            return None;
        }
        self.columns.iter().map(|name| wanted.index_of(name)).collect()
    }

    /// True if the key consists of exactly these columns of the flow.
    pub(crate) fn consists_of(&self, wanted: &WantedTable, cells: &[usize]) -> bool {
        self.cells(wanted).is_some_and(|own| own.len() == cells.len() && cells.iter().all(|cell| own.contains(cell)))
    }
}

/// Returns whether `on_conflict: skip` applies to each of the keys. A conflict in any other key does not prove that the
/// record is stored, so the row must be rejected.
///
/// `skip` applies to the key that [`choose`] finds. Without a declared `key`, the keys that include the time of arrival
/// are passed over, because a repeat arrives at another time. If there is no such key, `skip` applies to every key whose
/// values the database does not make up.
pub(crate) fn skipped(wanted: &WantedTable, keys: &[TableKey]) -> Vec<bool> {
    let has_arrival_time =
        |key: &TableKey| key.cells(wanted).is_some_and(|it| it.iter().any(|cell| wanted.arrival_times.contains(cell)));
    let chosen = find(wanted, keys.iter().filter(|key| !wanted.key.is_empty() || !has_arrival_time(key)));
    let applies = |key: &TableKey| match &chosen {
        Ok(cells) => key.consists_of(wanted, cells),
        Err(_) => key.generated.iter().all(|name| wanted.index_of(name).is_some()),
    };
    keys.iter().map(applies).collect()
}

/// Returns the indexes of the flow's columns that form the key. This is the sink's `key`, or else the primary key, or
/// else the only unique index. A key is considered only if the flow writes all of its columns.
///
/// # Errors
/// Returns the cause and the fix if the table has no such key.
pub(crate) fn choose(wanted: &WantedTable, keys: &[TableKey]) -> Result<Vec<usize>, String> {
    let key = find(wanted, keys.iter())?;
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

fn find<'k>(wanted: &WantedTable, keys: impl Iterator<Item = &'k TableKey>) -> Result<Vec<usize>, String> {
    let mut usable = Vec::from_iter(keys.filter_map(|key| Some((key.is_primary, key.cells(wanted)?))));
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
