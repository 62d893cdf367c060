//! A catalog's template, which turns a row into a flow document.

mod filter;
mod flow;
mod former;
mod place;
mod row;
mod sample;
mod slot;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;
use tenure_control::catalog::BadRow;
use tenure_document::{
    catalog::CatalogDocument,
    flow::{
        Document,
        spec::{SpecProblem, Values},
    },
    id::FlowId,
};

pub use self::sample::SampleFlow;
use self::{
    flow::{FlowTemplate, problem},
    row::{Row, is_within},
};
use super::{
    checked,
    recovery::{Search, are_nested},
};

/// Maximum length of the error message for a row, in bytes. The message may quote a long value.
const MAX_ROW_ERROR_BYTES: usize = 400;
/// Maximum number of warnings about columns that the template uses but no row has.
const MAX_NOTICES: usize = 20;

/// A parsed template, ready to be filled with rows.
#[derive(Debug)]
pub struct Template {
    flow: FlowTemplate,
    only: BTreeMap<String, Values>,
}

impl Template {
    /// Parses the template of a catalog whose secrets have been unsealed.
    ///
    /// # Errors
    /// Fails if a column is used in a field that does not allow one.
    pub fn new(catalog: &CatalogDocument) -> Result<Template, Vec<SpecProblem>> {
        let (template, problems) = Template::parse(catalog);
        if problems.is_empty() { Ok(template) } else { Err(problems) }
    }

    /// Parses as much of the template as possible. A value with an error is replaced by null.
    fn parse(catalog: &CatalogDocument) -> (Template, Vec<SpecProblem>) {
        let mut problems = Vec::new();
        let flow = FlowTemplate::parse(&catalog.flow, &catalog.secrets, &mut problems);
        let template = Template { flow, only: catalog.only.clone() };
        let is_parsed = problems.is_empty();
        if template.flow.id().is_none() && problems.iter().all(|it| it.path != "flow.id") {
            problems.push(problem("id", "must contain a column that identifies the row, as in \"c.${feed_id}\""));
        }
        if is_parsed {
            // Reject a column name in `secrets` if the template does not use that column. The name may be misspelt, and
            // the intended column would then be stored unencrypted.
            let used = || template.flow.slots().flat_map(|(_, slot)| slot::columns(&slot.pieces));
            for unused in catalog.secrets.iter().filter(|secret| !used().any(|column| is_within(column, secret))) {
                let message = format!("the template does not use a column named {unused}");
                problems.push(SpecProblem { path: "secrets".to_owned(), message });
            }
        }
        (template, problems)
    }

    /// Returns all errors in a catalog's template that do not depend on the rows.
    pub(super) fn problems_of(catalog: &CatalogDocument, search: Search) -> Vec<SpecProblem> {
        let (template, mut problems) = Template::parse(catalog);
        let (mut unknown_keys, mut others) = template.flow.problems_with_samples(search);
        let overlap = |one: &SpecProblem, all: &[SpecProblem]| all.iter().any(|it| are_nested(&it.path, &one.path));
        others.retain(|other| !overlap(other, &problems));
        // A placeholder under a misspelt key also causes an error saying that the key does not allow placeholders. Drop
        // that error, and report only the misspelling.
        problems.retain(|problem| !overlap(problem, &unknown_keys));
        problems.append(&mut unknown_keys);
        problems.append(&mut others);
        problems
    }

    /// Returns a column that the catalog's `where` filter requires but that none of these rows has. Without this check,
    /// the filter would silently exclude every row.
    pub fn unknown_column(&self, rows: &[Box<RawValue>]) -> Option<&str> {
        let needed = self.only.iter().filter(|(_, values)| !values.include(None));
        absent(needed.map(|(column, _)| column.as_str()).collect(), rows).pop_first()
    }

    /// Returns a warning for each column that the template uses but no row has. Without the warning, a placeholder with
    /// a misspelt column name would silently use its default value.
    pub fn notices(&self, rows: &[Box<RawValue>]) -> Vec<String> {
        let columns = self.flow.slots().flat_map(|(_, slot)| slot::columns(&slot.pieces)).collect();
        let notice = |column| {
            format!("no row has a value for the column {column}; check its spelling against the list's column names")
        };
        let has_no_stand_in = |column: &&str| {
            let stand_in = slot::column_named_lower(column);
            !self.flow.lowers(column) || !absent(BTreeSet::from([stand_in.as_str()]), rows).is_empty()
        };
        absent(columns, rows).into_iter().filter(has_no_stand_in).take(MAX_NOTICES).map(notice).collect()
    }

    /// Builds the flow for a row, or returns `None` if `where` excludes the row. `number` is the row's number, for
    /// errors.
    pub fn fill(&self, number: usize, json: &RawValue) -> Option<Result<Document, BadRow>> {
        let row = Row::of(json);
        let filled = row
            .as_ref()
            .ok_or_else(|| "the row is not an object with columns".to_owned())
            .and_then(|row| self.flow(row));
        filled.map_err(|why| self.bad_row(number, json, &why)).transpose()
    }

    fn bad_row(&self, number: usize, json: &RawValue, why: &str) -> BadRow {
        let shortened = |text: &str| text[..text.floor_char_boundary(MAX_ROW_ERROR_BYTES)].to_owned();
        let mut bad = BadRow { flow: None, why: format!("row {number}: {}", shortened(why)), invalid_id: None };
        let Some((id, row)) = self.flow.id().zip(Row::of(json)) else { return bad };
        if let Some(flow) = id.fill(Some(&row)).ok().flatten().and_then(|id| FlowId::new(&id).ok()) {
            return BadRow::of(flow, shortened(why));
        }
        bad.invalid_id = id.normalised(&row).map(|id| shortened(&id));
        if let Some(column) = id.column_with_capitals(&row) {
            bad.why =
                format!("{}; if the only problem is capital letters, write ${{lower({column})}} in flow.id", bad.why);
        }
        bad
    }

    fn flow(&self, row: &Row<'_>) -> Result<Option<Document>, String> {
        if !filter::selects(&self.only, row)? {
            return Ok(None);
        }
        let document = self.flow.document(row).map_err(|problem| problem.to_string())?;
        let all = |problems: Vec<SpecProblem>| problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        Ok(Some(checked(document).map_err(all)?.into_document()))
    }
}

/// Returns the columns for which no row has a value. The result is empty if there are no rows.
fn absent<'c>(mut columns: BTreeSet<&'c str>, rows: &[Box<RawValue>]) -> BTreeSet<&'c str> {
    for row in rows.iter().filter_map(|row| Row::of(row)) {
        columns.retain(|column| matches!(row.get(column), Ok(None)));
        if columns.is_empty() {
            break;
        }
    }
    if rows.is_empty() { BTreeSet::new() } else { columns }
}

#[cfg(test)]
mod tests;
