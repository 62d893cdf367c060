//! The part of [`Archive::missing_columns`](tenure_connector::sink::archive::Archive::missing_columns) that the SQL sinks
//! share.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use tenure_connector::sink::archive::TableCheck;
use tenure_document::flow::Spec;

use crate::{
    repeat_key::RepeatKey,
    wanted_table::{FoundTable, SqlDialect, WantedTable},
};

/// Flows whose tables are to be checked.
pub(crate) struct TableChecks {
    /// One flow for each table of the original flows.
    pub(crate) flows: Vec<Spec>,
    /// The name of each table, once.
    pub(crate) tables: Vec<String>,
}

impl TableChecks {
    pub(crate) fn of(flows: Vec<Arc<Spec>>) -> TableChecks {
        let flows = Vec::from_iter(flows.iter().flat_map(|flow| flow.each_table()));
        let names: BTreeSet<&str> = flows.iter().filter_map(|flow| flow.sink.table()).map(|table| table.name).collect();
        let tables = names.into_iter().map(str::to_owned).collect();
        TableChecks { flows, tables }
    }

    /// Compares each flow with its table. `found` has one item for each of [`TableChecks::tables`].
    #[cfg(feature = "mysql")]
    pub(crate) fn compare(&self, dialect: &'static SqlDialect, found: &[FoundTable]) -> Vec<TableCheck> {
        self.compare_with_types(dialect, found, |_, _| None)
    }

    /// Returns the declared types of the columns that flows would add.
    pub(crate) fn types_to_add(&self, dialect: &'static SqlDialect, found: &[FoundTable]) -> BTreeSet<String> {
        let mut types = BTreeSet::new();
        self.compare_with_types(dialect, found, |_, sql_type| {
            types.insert(sql_type.to_owned());
            None
        });
        types
    }

    /// Compares each flow with its table in `found`. `refusal` takes the name of a table and the declared type of a new
    /// column, and returns why the column cannot be added.
    pub(crate) fn compare_with_types(
        &self,
        dialect: &'static SqlDialect,
        found: &[FoundTable],
        mut refusal: impl FnMut(&str, &str) -> Option<String>,
    ) -> Vec<TableCheck> {
        let found: HashMap<&str, &FoundTable> = self.tables.iter().map(String::as_str).zip(found).collect();
        self.flows
            .iter()
            .filter_map(|flow| check(flow, dialect, found.get(flow.sink.table()?.name)?, &mut refusal))
            .collect()
    }
}

fn check(
    flow: &Spec,
    dialect: &'static SqlDialect,
    found: &FoundTable,
    refusal: &mut impl FnMut(&str, &str) -> Option<String>,
) -> Option<TableCheck> {
    let wanted = WantedTable::of(flow.sink.settings(), dialect);
    let missing = Vec::from_iter(wanted.missing(found).iter().map(|column| column.name.to_string()));
    let (is_absent, is_fixed_by_flow, cause) = match found {
        FoundTable::Absent { can_create } => {
            (true, *can_create && RepeatKey::of(flow).is_none_or(|key| key.missing_table_error().is_none()), None)
        }
        FoundTable::Present { .. } if missing.is_empty() => return None,
        FoundTable::Present { .. } if !wanted.adds_columns => (false, false, None),
        FoundTable::Present { .. } => {
            let cause = match wanted.columns_to_add(found) {
                Err(why) => Some(why),
                Ok(columns) => columns.into_iter().find_map(|column| {
                    let why = refusal(&wanted.name, &(dialect.column_type)(column.nullable_type().as_deref()))?;
                    Some(wanted.cannot_add(&[column], format!("{why}; change the column's `type`, or add it yourself")))
                }),
            };
            (false, cause.is_none(), cause)
        }
    };
    Some(TableCheck { flow: flow.id.clone(), table: wanted.name.into(), is_absent, missing, is_fixed_by_flow, cause })
}
