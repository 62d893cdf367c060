//! API types for the differences that a dry run has found, and their consequences.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tenure_control::catalog::FieldChange;
use utoipa::ToSchema;

use super::UnreadSinkView;

/// Maximum number of different pairs of values that a diff lists for one field.
const MAX_VALUES_PER_FIELD: usize = 100;
/// Maximum number of flows that one entry of a diff names.
const MAX_NAMED_FLOWS: usize = 10;

/// What applying documents would do to flows.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct DiffView {
    /// The changes by field, such as `sink.postgres.table`.
    pub fields: BTreeMap<String, FieldDiffView>,
    /// The number of flows that would reconnect to their upstreams.
    pub reconnects: usize,
    /// How many of those flows can lose records meanwhile, because their feeds cannot resume and they have no
    /// `continuity`.
    pub cannot_resume: usize,
    /// The SQL tables that do not exist, or that lack columns.
    pub tables: Vec<TableDiffView>,
    /// The databases whose tables could not be examined.
    pub unread: Vec<UnreadSinkView>,
}

/// The changes of one field in all flows.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct FieldDiffView {
    /// The number of flows in which the field changes.
    pub count: usize,
    /// The first 100 different pairs of values.
    pub values: Vec<ValueDiffView>,
}

/// A field's old and new value, and the flows that have both.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ValueDiffView {
    /// The old value; null if the field is new. A secret is shown as `***`.
    pub old: Option<Value>,
    /// The new value; null if the field is removed.
    pub new: Option<Value>,
    /// The flows.
    #[serde(flatten)]
    pub flows: SomeFlowsView,
}

/// A table that does not match the flows that would write to it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TableDiffView {
    /// The table, as the flows' documents spell it.
    pub table: String,
    /// Whether the table does not exist, or is hidden from the sink's role.
    pub is_absent: bool,
    /// The columns that the table lacks. Empty if it is absent.
    pub missing_columns: Vec<String>,
    /// Whether the flows would create the table or add the columns. Otherwise they would store nothing.
    pub is_fixed_by_flows: bool,
    /// Why the columns cannot be added although the flows have `add_columns`, or which privilege the sink's role lacks, and
    /// the fix. Omitted otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The flows.
    #[serde(flatten)]
    pub flows: SomeFlowsView,
}

/// A number of flows, of which the first are named.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct SomeFlowsView {
    /// The number of flows.
    pub count: usize,
    /// The IDs of the first ten flows.
    pub flows: Vec<String>,
}

/// A field that differs between two versions of a catalog's document.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct FieldChangeView {
    /// The field's path, such as `flow.sink.postgres.table`.
    pub field: String,
    /// The old value; null if the field is new. A secret is shown as `***`.
    pub old: Option<Value>,
    /// The new value; null if the field is removed.
    pub new: Option<Value>,
}

impl FieldChangeView {
    pub(crate) fn all(changes: Vec<FieldChange>) -> Vec<FieldChangeView> {
        changes.into_iter().map(|FieldChange { field, old, new }| FieldChangeView { field, old, new }).collect()
    }
}

impl SomeFlowsView {
    pub(crate) fn one(flow: impl ToString) -> SomeFlowsView {
        SomeFlowsView { count: 1, flows: vec![flow.to_string()] }
    }

    pub(crate) fn add(&mut self, more: SomeFlowsView) {
        self.count += more.count;
        self.flows.extend(more.flows);
        self.flows.truncate(MAX_NAMED_FLOWS);
    }
}

impl DiffView {
    /// Adds the diff of further flows.
    pub fn add(&mut self, more: DiffView) {
        for (field, FieldDiffView { count, values }) in more.fields {
            self.add_field(field, count, values);
        }
        self.reconnects += more.reconnects;
        self.cannot_resume += more.cannot_resume;
        more.tables.into_iter().for_each(|table| self.add_table(table));
        self.unread.extend(more.unread);
    }

    pub(crate) fn add_field(&mut self, field: String, count: usize, values: Vec<ValueDiffView>) {
        let known = self.fields.entry(field).or_default();
        known.count += count;
        for value in values {
            match known.values.iter().position(|it| (&it.old, &it.new) == (&value.old, &value.new)) {
                Some(index) => known.values[index].flows.add(value.flows),
                None if known.values.len() < MAX_VALUES_PER_FIELD => known.values.push(value),
                None => (),
            }
        }
    }

    pub(crate) fn add_table(&mut self, table: TableDiffView) {
        fn key(it: &TableDiffView) -> (bool, &str, bool, &[String], Option<&str>) {
            (it.is_fixed_by_flows, &it.table, it.is_absent, &it.missing_columns, it.cause.as_deref())
        }
        match self.tables.binary_search_by(|it| key(it).cmp(&key(&table))) {
            Ok(index) => self.tables[index].flows.add(table.flows),
            Err(index) => self.tables.insert(index, table),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diff_counts_every_flow_but_lists_a_limited_number_of_values_and_ids() {
        let mut total = DiffView::default();
        for number in 0..300 {
            let value =
                |new: Value| vec![ValueDiffView { old: None, new: Some(new), flows: SomeFlowsView::one(number) }];
            let mut one = DiffView { reconnects: 1, ..DiffView::default() };
            one.add_field("same".to_owned(), 1, value("x".into()));
            one.add_field("each".to_owned(), 1, value(number.into()));
            total.add(one);
        }
        let [same, each] = ["same", "each"].map(|field| &total.fields[field]);
        assert_eq!((total.reconnects, same.count, each.count), (300, 300, 300));
        assert_eq!((same.values.len(), same.values[0].flows.count, same.values[0].flows.flows.len()), (1, 300, 10));
        assert_eq!(each.values.len(), MAX_VALUES_PER_FIELD);
    }
}
