//! Decides which of a sink's tables a record goes to. See [`routing`](crate::record::routing) for the resulting row.
//!
//! The record is parsed once for all tables. The fields that the conditions test are read into temporary cells, so
//! routing works with every format, and with the values of an enclosing message.

use std::iter::repeat_n;

use tenure_document::flow::spec::{RecordForm, Spec, Values};

use super::{
    extra_cells::ExtraCells,
    format::{Content, Record},
};
use crate::record::{
    Cell, Rows,
    routing::{RoutedTable, Routing},
};

#[derive(Debug)]
pub(super) struct Router {
    pub(super) routing: Routing,
    /// One rule for each table, except those that have their own `each`.
    rules: Box<[Option<Rule>]>,
    /// The pointers that the conditions test. Their temporary cells follow those of [`ExtraCells`].
    pointers: Box<[Box<str>]>,
    /// Whether a record can lack a field. The other formats do not distinguish that from an empty field.
    is_json: bool,
    has_positions: bool,
}

#[derive(Debug)]
struct Rule {
    /// The index of each cell to test, with its accepted values.
    conditions: Box<[(usize, Values)]>,
    /// The cells of the columns that map to a field of the record.
    fields: Box<[usize]>,
    /// Whether a column stores the entire record or the entire message.
    has_record_column: bool,
    /// All cells that are filled from the record or its message for this table.
    extracted: Box<[usize]>,
}

impl Router {
    /// Returns `None` if the sink has no routes. `columns` has the pointer of each cell of a row.
    pub(super) fn of(spec: &Spec, columns: &[Option<Box<str>>], extra: &ExtraCells) -> Option<Box<Router>> {
        let routing = Routing::of(&spec.sink)?;
        let (mut pointers, mut rules) = (Vec::<Box<str>>::new(), Vec::new());
        for (route, table) in spec.sink.routes().zip(&routing.tables) {
            if route.each.is_some() {
                rules.push(None);
                continue;
            }
            let mut cell_of = |pointer: &str| {
                let index = pointers.iter().position(|it| **it == *pointer).unwrap_or_else(|| {
                    pointers.push(pointer.into());
                    pointers.len() - 1
                });
                extra.end() + index
            };
            let mapped = || table.columns().filter_map(|at| Some((at, columns[at].as_deref()?)));
            rules.push(Some(Rule {
                conditions: route.conditions.iter().map(|(at, values)| (cell_of(at), values.clone())).collect(),
                fields: mapped().filter(|(_, pointer)| pointer.starts_with('/')).map(|(at, _)| at).collect(),
                has_record_column: mapped().any(|(_, pointer)| matches!(pointer, "" | "^")),
                extracted: mapped().flat_map(|(at, _)| extra.with_column(at)).collect(),
            }));
        }
        Some(Box::new(Router {
            routing,
            rules: rules.into(),
            pointers: pointers.into(),
            is_json: spec.codec.capabilities().input == RecordForm::Json,
            has_positions: spec.codec.position().is_some_and(|position| !position.is_cursor()),
        }))
    }

    /// Returns the JSON pointer of each temporary cell that [`Router::route`] needs.
    pub(super) fn extra_pointers(&self) -> impl Iterator<Item = &str> {
        self.pointers.iter().map(|pointer| &**pointer)
    }

    /// Marks the tables that the last row goes to, and clears the values of the others so that they are not converted.
    /// The format has judged the record's content by the columns of all tables, so it is judged again for each table.
    pub(super) fn route(&self, record: &mut Record<'_>, rows: &mut Rows) {
        if matches!(record.content, Content::Filtered) {
            return;
        }
        let (mut content, mut unfit) = (Content::Filtered, None);
        for (rule, table) in self.rules.iter().zip(&self.routing.tables) {
            let Some(rule) = rule else {
                if matches!(content, Content::Filtered) {
                    content = Content::Enclosing;
                }
                continue;
            };
            if !rule.conditions.iter().all(|(at, values)| values.include(text_of(rows.last_cell(*at)))) {
                rule.extracted.iter().for_each(|at| rows.unset(*at));
                continue;
            }
            rows.set(table.flag(), Cell::Bool(true));
            if rule.fields.is_empty() || rule.fields.iter().any(|at| rows.last_cell(*at) != Cell::Null) {
                content = Content::Row;
                continue;
            }
            let keeps_record = rule.has_record_column && (record.mark.is_some() || !self.has_positions);
            if self.is_json && !keeps_record && rule.fields.iter().all(|at| rows.is_last_absent(*at)) {
                unfit = unfit.or(Some(&table.name));
            } else if matches!(content, Content::Filtered | Content::Enclosing) {
                content = Content::NullRow;
            }
        }
        match (unfit, &record.content) {
            (None, _) => record.content = content,
            (Some(_), Content::Invalid(_)) => (),
            (Some(table), _) => {
                let error = format!("the record contains none of the fields that the columns of {table} map to");
                record.content = Content::Invalid(error);
            }
        }
    }

    /// Returns, for each column, whether the last row goes to the column's table.
    pub(super) fn routed_columns(&self, rows: &Rows) -> impl Iterator<Item = bool> + Clone {
        let is_routed = |table: &RoutedTable| rows.last_cell(table.flag()) == Cell::Bool(true);
        self.routing.tables.iter().flat_map(move |table| repeat_n(is_routed(table), table.columns().len()))
    }
}

/// Returns a value as [`Values::include`] expects it.
fn text_of(cell: Cell<'_>) -> Option<&str> {
    match cell {
        Cell::Null => None,
        Cell::Bool(value) => Some(if value { "true" } else { "false" }),
        Cell::Number(text) | Cell::Text(text) | Cell::Json(text) => Some(text),
    }
}
