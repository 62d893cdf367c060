//! A catalog's templates, which turn a row of its list into flow documents.
//!
//! ```text
//!   row of the list --each--> rows --where--> rows --templates--> one template --placeholders--> flow document
//! ```

mod array;
mod credential_columns;
mod expansion;
mod filter;
mod flow;
mod hosts;
mod items;
mod list_check;
mod place;
mod row;
mod sample;
mod slot;
mod split;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;

use crate::{
    catalog::{BadRow, CatalogDocument, ListSplit, as_later_part},
    flow::{
        Document,
        spec::{SpecProblem, Values},
    },
    id::FlowId,
};

pub use self::sample::SampleFlow;
use self::{
    credential_columns::{CredentialColumns, without_credentials},
    expansion::{Each, Expansion},
    flow::FlowTemplate,
    row::{Row, in_enclosing_row, is_within},
};
use super::{
    checked,
    recovery::{Search, are_nested},
};

/// Maximum length of the error message for a row, in bytes. The message may quote a long value.
const MAX_ROW_ERROR_BYTES: usize = 400;

/// The parsed templates of a catalog, ready to be filled with rows.
#[derive(Debug)]
pub struct Template {
    each: Option<Each>,
    only: BTreeMap<String, Values>,
    /// The templates that a row selects from. There is at least one, and all have the same `id`.
    flows: Vec<FlowTemplate>,
    secrets: Vec<String>,
    credentials: CredentialColumns,
    split: Option<ListSplit>,
}

impl Template {
    /// Parses the templates of a catalog whose secrets have been unsealed.
    ///
    /// # Errors
    /// Fails if a column is used in a field that does not allow one.
    pub fn new(catalog: &CatalogDocument) -> Result<Template, Vec<SpecProblem>> {
        let (mut template, problems) = Template::parse(catalog);
        // A credential in the template needs the same approval before and after it is sealed.
        for (flow, marked) in template
            .flows
            .iter_mut()
            .zip(catalog.with_credentials_marked().iter().flat_map(|it| Template::parse(it).0.flows))
        {
            flow.hosts = marked.hosts;
        }
        if problems.is_empty() { Ok(template) } else { Err(problems) }
    }

    /// Parses as much of the templates as possible. A value with an error is replaced by null.
    fn parse(catalog: &CatalogDocument) -> (Template, Vec<SpecProblem>) {
        let mut problems = Vec::new();
        let flows = FlowTemplate::parse_all(catalog, &mut problems);
        let is_parsed = problems.is_empty();
        if let Some(ListSplit { param, .. }) = catalog.split.as_ref().filter(|_| is_parsed) {
            let found = Vec::from_iter(flows.iter().filter_map(|flow| flow.require_list(param)));
            if found.is_empty() {
                let message = format!("the template has no parameter {param}; add it under `params`");
                problems.push(SpecProblem { path: "split.param".to_owned(), message });
            }
            problems.extend(found.into_iter().filter_map(Result::err));
        }
        if flows[0].id().is_none() && problems.iter().all(|it| it.path != "flow.id") {
            let message = "must contain a column that identifies the row, as in \"c.${feed_id}\"";
            problems.push(flows[0].problem("id", message));
        }
        let used = || flows.iter().flat_map(FlowTemplate::columns);
        if is_parsed {
            // Reject a column name in `secrets` if the template does not use that column. The name may be misspelt, and
            // the intended column would then be stored unencrypted.
            let is_used = |secret: &str| used().any(|column| is_within(column, secret));
            for unused in catalog.secrets.iter().filter(|secret| !is_used(secret)) {
                let enclosing = format!("^/{}", unused.trim_start_matches('/'));
                let hint = if is_used(&enclosing) { format!("; write {enclosing}") } else { String::new() };
                let message = format!("the template does not use a column named {unused}{hint}");
                problems.push(SpecProblem { path: "secrets".to_owned(), message });
            }
        }
        let compared = catalog.only.keys().chain(flows.iter().flat_map(|flow| flow.only.keys())).map(String::as_str);
        let each = catalog.each.as_ref().map(|pointer| Each::new(pointer, used().chain(compared)));
        let (secrets, split) = (catalog.secrets.clone(), catalog.split.clone());
        let credentials = CredentialColumns::of(&flows);
        (Template { each, only: catalog.only.clone(), flows, secrets, credentials, split }, problems)
    }

    /// Returns all errors in a catalog's templates that do not depend on the rows.
    pub(super) fn problems_of(catalog: &CatalogDocument, search: Search) -> Vec<SpecProblem> {
        let (template, mut problems) = Template::parse(catalog);
        let (mut unknown_keys, mut others) = (Vec::new(), Vec::new());
        for (more_keys, more_others) in template.flows.iter().map(|flow| flow.problems_with_samples(search)) {
            unknown_keys.extend(more_keys);
            others.extend(more_others);
        }
        let overlap = |one: &SpecProblem, all: &[SpecProblem]| all.iter().any(|it| are_nested(&it.path, &one.path));
        others.retain(|other| !overlap(other, &problems));
        // A placeholder under a misspelt key also causes an error saying that the key does not allow placeholders. Drop
        // that error, and report only the misspelling.
        problems.retain(|problem| !overlap(problem, &unknown_keys));
        problems.append(&mut unknown_keys);
        problems.append(&mut others);
        // Every template finds an error in the fields that the templates share.
        let mut reported = BTreeSet::new();
        problems.retain(|problem| reported.insert(problem.to_string()));
        problems
    }

    /// Builds the flows for a row of the list: one for each element of `each`, or else one for the row itself. Those
    /// that `where` excludes are left out. `split` is not applied yet. `number` is the row's number, for errors.
    pub fn fill<'a>(
        &'a self,
        number: usize,
        json: &'a RawValue,
    ) -> impl Iterator<Item = Result<Document, BadRow>> + Send + 'a {
        let rows = self.expand(json);
        (0..rows.count()).filter_map(move |index| {
            let filled = match rows.row(index) {
                Ok(row) => self.flow(&row),
                Err(_) if rows.enclosing_row().is_some_and(|row| self.excludes_enclosing(&row)) => Ok(None),
                Err(why) => Err(why),
            };
            let bad =
                |why: String| self.bad_row(&rows.name(number, index), rows.row(index).ok(), &without_credentials(&why));
            filled.map_err(bad).transpose().map(|flow| flow.map(|document| self.credentials.mark(document)))
        })
    }

    /// Returns the size of the values such as `^/symbols`, which [`Template::fill`] reads again for each element.
    pub fn enclosing_bytes(&self, json: &RawValue) -> usize {
        self.expand(json).enclosing_bytes()
    }

    fn expand<'a>(&'a self, json: &'a RawValue) -> Expansion<'a> {
        Expansion::of(json, self.each.as_ref())
    }

    /// True if `where` excludes all elements of this enclosing row.
    fn excludes_enclosing(&self, row: &Row<'_>) -> bool {
        filter::selects(self.only.iter().filter(|(column, _)| in_enclosing_row(column).is_some()), row) == Ok(false)
    }

    fn bad_row(&self, name: &str, row: Option<Row<'_>>, why: &str) -> BadRow {
        let shortened = |text: &str| text[..text.floor_char_boundary(MAX_ROW_ERROR_BYTES)].to_owned();
        let mut bad = BadRow { flow: None, why: format!("{name}: {}", shortened(why)), invalid_id: None };
        let Some((id, row)) = self.flows[0].id().zip(row) else { return bad };
        let flow = id.fill(Some(&row)).ok().flatten().and_then(|id| FlowId::new(&id).ok());
        // A bad row must not claim a flow that `split` has created for another row.
        if let Some(flow) = flow.filter(|id| self.split.is_none() || as_later_part(id).is_none()) {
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
        let template = self.choose(row)?;
        let mut document = template.document(Some(row)).map_err(|problem| problem.to_string())?;
        document.row_hosts = template.hosts.in_document(&document);
        let all = |problems: Vec<SpecProblem>| problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        let Some(split) = &self.split else { return Ok(Some(checked(document).map_err(all)?.into_document())) };
        template.check_filled_list(&split.param, &document)?;
        checked(split::largest_part(split, &document)?).map_err(all)?;
        Ok(Some(document))
    }

    /// Returns the first template that the row matches.
    fn choose(&self, row: &Row<'_>) -> Result<&FlowTemplate, String> {
        for flow in &self.flows {
            if filter::selects(&flow.only, row)? {
                return Ok(flow);
            }
        }
        let describe = |column: &String| match row.get(column) {
            _ if self.secrets.iter().any(|secret| is_within(column, secret)) => format!("{column} is a secret"),
            _ if self.credentials.contains(column) => format!("{column} is a secret"),
            Ok(Some(cell)) => format!("{column} is {:?}", cell.text),
            Ok(None) | Err(_) => format!("{column} has no value"),
        };
        let compared = BTreeSet::from_iter(self.flows.iter().flat_map(|flow| flow.only.keys()));
        let values = Vec::from_iter(compared.into_iter().map(describe)).join(", ");
        Err(format!("the row matches no entry of `templates` ({values}); correct the row, or add an entry"))
    }
}

#[cfg(test)]
mod nested_tests;
#[cfg(test)]
mod tests;
