//! Checks that a record has the values by which its stored row is found and compared.

use tenure_document::flow::spec::{Conflicts, SinkSettings};

/// The columns for which every record needs a value, because the sink's `key` or `newer_by` names them.
#[derive(Debug, Default)]
pub(crate) struct RequiredColumns(Box<[RequiredColumn]>);

#[derive(Debug)]
pub(crate) struct RequiredColumn {
    pub(crate) name: Box<str>,
    /// The index of the cell that fills the column. A flow that stores entire records has none.
    pub(crate) cell: Option<usize>,
    setting: &'static str,
}

impl RequiredColumns {
    pub(crate) fn of(sink: &dyn SinkSettings) -> RequiredColumns {
        let Conflicts { key, newer_by, .. } = sink.conflicts();
        let column = |name: &str, setting| {
            let cell = sink.table().and_then(|table| table.columns.get_index_of(name));
            RequiredColumn { name: name.into(), cell, setting }
        };
        RequiredColumns(
            key.iter().map(|name| column(name, "key")).chain(newer_by.map(|it| column(it, "newer_by"))).collect(),
        )
    }

    /// # Errors
    /// Returns the error with which a record must be rejected.
    #[inline]
    pub(crate) fn check(&self, is_null: impl Fn(&RequiredColumn) -> bool) -> Result<(), String> {
        self.0.iter().find(|column| is_null(column)).map_or(Ok(()), |RequiredColumn { name, setting, .. }| {
            Err(format!("there is no value for {name}, which the sink's `{setting}` needs; check the column's pointer"))
        })
    }

    /// Like [`RequiredColumns::check`], for a sink that can tell from a cell's index whether it is stored as NULL.
    #[inline]
    pub(crate) fn check_cells(&self, is_null: impl Fn(usize) -> bool) -> Result<(), String> {
        self.check(|column| column.cell.is_some_and(&is_null))
    }
}
