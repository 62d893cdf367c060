//! The tables of a flow whose sink has routes, and the rows that each of them would get.

use serde::Serialize;
use serde_json::value::RawValue;
use tenure_codec::record::{Row, routing::Routing};
use tenure_document::flow::Spec;
use tenure_sinks::built;

pub(super) struct TrialRoutes {
    pub(super) routing: Routing,
    /// The result of [`Spec::each_table`].
    flows: Vec<Spec>,
}

/// The rows of one table.
#[derive(Serialize)]
pub(super) struct TableRows {
    pub(super) table: String,
    pub(super) columns: Vec<Box<str>>,
    /// The values of the first rows, in the order of the columns.
    pub(super) rows: Vec<Vec<Box<RawValue>>>,
    /// The number of all rows.
    pub(super) count: u64,
}

impl TrialRoutes {
    /// Returns `None` if the sink has no routes.
    pub(super) fn of(spec: &Spec) -> Option<TrialRoutes> {
        Some(TrialRoutes { routing: Routing::of(&spec.sink)?, flows: spec.each_table() })
    }

    /// Applies [`built::check_row`] for each table that the row goes to.
    pub(super) fn check(&self, row: Row<'_>) -> Result<(), String> {
        let mut tables = self.routing.tables.iter().zip(&self.flows).filter(|(table, _)| table.cells().includes(row));
        tables.try_for_each(|(table, flow)| {
            let checked = built::check_row(&flow.sink, table.cells().of(row));
            checked.map_err(|why| format!("{} {}: {why}", flow.sink.table_noun(), table.name))
        })
    }
}

impl TableRows {
    /// Returns an empty list for each of the sink's routes.
    pub(super) fn of(spec: &Spec) -> Vec<TableRows> {
        let lists = spec.sink.routes().map(|route| TableRows {
            table: route.table.name.to_owned(),
            columns: route.columns().map(|column| column.name.into()).collect(),
            rows: Vec::new(),
            count: 0,
        });
        lists.collect()
    }
}
