//! A catalog's template, which turns a row into a flow document. Values are inserted into the parsed document, not into
//! its text. A row therefore cannot add a key, and values need no quoting.

mod former;
mod place;
mod row;
mod sample;
mod slot;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;
use tenure_control::catalog::BadRow;
use tenure_document::{
    catalog::{CatalogDocument, TemplatePiece, TemplateValue},
    flow::{
        Document,
        spec::{self, SpecProblem, Values},
    },
    id::FlowId,
};

pub use self::sample::SampleFlow;
use self::{
    place::FieldKind,
    row::{Row, is_within},
    slot::Slot,
};
use super::{
    checked, diagnosis,
    location::{LineColumn, LocatedError},
    recovery::{self, Recovered, Search, are_nested},
    tree::{TreeKey, TreeNode, Value},
};

/// Maximum length of the error message for a row, in bytes. The message may quote a long value.
const MAX_ROW_ERROR_BYTES: usize = 400;
/// Maximum number of warnings about columns that the template uses but no row has.
const MAX_NOTICES: usize = 20;

/// A parsed template, ready to be filled with rows.
#[derive(Debug)]
pub struct Template {
    /// The values in the template's tree, starting with the root. A document built from the template reports each
    /// value's index in this list as its line number. An error in the document can thus be traced back to a path in the
    /// template.
    parts: Vec<Part>,
    only: BTreeMap<String, Values>,
}

#[derive(Debug)]
struct Part {
    path: String,
    shape: Shape,
}

#[derive(Debug)]
enum Shape {
    Fixed(Value),
    Slot(Slot),
    List(Vec<usize>),
    Map(Vec<(String, usize)>),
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
        let (mut template, mut problems) = (Template { parts: Vec::new(), only: catalog.only.clone() }, Vec::new());
        template.add(&catalog.flow, &[], &catalog.secrets, &mut problems);
        let is_parsed = problems.is_empty();
        if template.id().is_none() && problems.iter().all(|it| it.path != "flow.id") {
            problems.push(problem("id", "must contain a column that identifies the row, as in \"c.${feed_id}\""));
        }
        if is_parsed {
            // Reject a column name in `secrets` if the template does not use that column. The name may be misspelt, and
            // the intended column would then be stored unencrypted.
            let used = || template.slots().flat_map(|(_, slot)| slot::columns(&slot.pieces));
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
        let (mut unknown_keys, mut others) = template.problems_with_samples(search);
        let overlap = |one: &SpecProblem, all: &[SpecProblem]| all.iter().any(|it| are_nested(&it.path, &one.path));
        others.retain(|other| !overlap(other, &problems));
        // A placeholder under a misspelt key also causes an error saying that the key does not allow placeholders. Drop
        // that error, and report only the misspelling.
        problems.retain(|problem| !overlap(problem, &unknown_keys));
        problems.append(&mut unknown_keys);
        problems.append(&mut others);
        problems
    }

    /// Fills the template with sample values, and returns the errors in the resulting flow: first those about unknown
    /// keys, and then all others.
    fn problems_with_samples(&self, search: Search) -> (Vec<SpecProblem>, Vec<SpecProblem>) {
        let located = |fault: &LocatedError| problem(&self.parts[fault.spot.line].path, &fault.message);
        let tree = match self.tree(None) {
            Ok(tree) => tree,
            Err(fault) => return (Vec::new(), vec![located(&fault)]),
        };
        let Recovered { value, faults, repairs } = recovery::read(&tree, search);
        let (unknown_keys, faults): (Vec<_>, Vec<_>) =
            faults.iter().partition(|fault| repairs.unknown_keys.iter().any(|(it, _)| it == *fault));
        let is_of_rows = |path: &str| {
            let within = |own: &str| own == path || own.strip_suffix(".at") == Some(path);
            self.slots().any(|(own, slot)| slot.place != FieldKind::Id && within(own))
        };
        let problems = value.and_then(|document| checked(document).err()).unwrap_or_default();
        let problems = problems.iter().filter(|it| !is_of_rows(&it.path) && !repairs.may_explain(it));
        let others = faults.into_iter().map(located).chain(problems.map(|it| problem(&it.path, &it.message)));
        (unknown_keys.into_iter().map(located).collect(), others.collect())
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
        let columns = self.slots().flat_map(|(_, slot)| slot::columns(&slot.pieces)).collect();
        let notice = |column| {
            format!("no row has a value for the column {column}; check its spelling against the list's column names")
        };
        let has_no_stand_in = |column: &&str| {
            let stand_in = slot::column_named_lower(column);
            !self.lowers(column) || !absent(BTreeSet::from([stand_in.as_str()]), rows).is_empty()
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
        let Some((id, row)) = self.id().zip(Row::of(json)) else { return bad };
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
        let mut unclear = None;
        for (column, values) in &self.only {
            let cell = row.get(column)?;
            if cell
                .as_ref()
                .is_some_and(|cell| cell.had_point_zero && values.include(Some(&format!("{}.0", cell.text))))
            {
                continue;
            }
            let text = cell.map(|cell| cell.text);
            let truth = text.as_deref().and_then(diagnosis::parse_bool).map(|truth| truth.to_string());
            if values.include(text.as_deref()) || truth.as_ref().is_some_and(|truth| values.include(Some(truth))) {
                continue;
            }
            if truth.is_some() || text.is_none_or(|text| text.is_empty()) || !values.are_booleans() {
                return Ok(None);
            }
            unclear = Some(column);
        }
        if let Some(column) = unclear {
            return Err(format!("{column} is neither true (t, yes, y, 1) nor false (f, no, n, 0)"));
        }
        let document = self.document(row).map_err(|problem| problem.to_string())?;
        let all = |problems: Vec<SpecProblem>| problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        Ok(Some(checked(document).map_err(all)?.into_document()))
    }

    fn document(&self, row: &Row<'_>) -> Result<Document, SpecProblem> {
        let located =
            |LocatedError { spot, message }| SpecProblem { path: self.parts[spot.line].path.clone(), message };
        self.tree(Some(row)).and_then(|tree| diagnosis::read(&tree)).map_err(located)
    }

    fn tree(&self, row: Option<&Row<'_>>) -> Result<TreeNode, LocatedError> {
        Ok(self.node(0, row)?.unwrap_or(TreeNode { spot: spot(0), value: Value::Null }))
    }

    /// Builds the document tree for the template value at index `part`. Returns `None` if the value and its key must be
    /// left out of the document.
    fn node(&self, part: usize, row: Option<&Row<'_>>) -> Result<Option<TreeNode>, LocatedError> {
        let here = spot(part);
        let entry = |name: &str, node: TreeNode| (TreeKey { name: name.to_owned(), spot: node.spot }, node);
        let value = match &self.parts[part].shape {
            Shape::Fixed(value) => value.clone(),
            Shape::List(items) => Value::List(
                items.iter().filter_map(|item| self.node(*item, row).transpose()).collect::<Result<_, _>>()?,
            ),
            Shape::Map(entries) => {
                let mut filled = Vec::with_capacity(entries.len());
                for (name, part) in entries {
                    filled.extend(self.node(*part, row)?.map(|node| entry(name, node)));
                }
                Value::Map(filled)
            }
            Shape::Slot(slot) => match slot.fill(row).map_err(|message| LocatedError { spot: here, message })? {
                None => return Ok(None),
                Some(text) if slot.place == FieldKind::Param => {
                    let kind = if slot.is_secret { "value" } else { "text" };
                    Value::Map(vec![entry(kind, TreeNode { spot: here, value: Value::Text(text) })])
                }
                Some(text) => Value::Untyped(text),
            },
        };
        Ok(Some(TreeNode { spot: here, value }))
    }

    fn slots(&self) -> impl Iterator<Item = (&str, &Slot)> {
        self.parts.iter().filter_map(|part| match &part.shape {
            Shape::Slot(slot) => Some((part.path.as_str(), slot)),
            Shape::Fixed(_) | Shape::List(_) | Shape::Map(_) => None,
        })
    }

    /// Returns whether the template contains `${lower(column)}`.
    fn lowers(&self, column: &str) -> bool {
        let mut pieces = self.slots().flat_map(|(_, slot)| &slot.pieces);
        pieces.any(|piece| matches!(piece, TemplatePiece::Column { name, is_lowered: true, .. } if name == column))
    }

    fn id(&self) -> Option<&Slot> {
        self.slots().map(|(_, slot)| slot).find(|slot| slot.place == FieldKind::Id)
    }

    /// Adds the value at `path` and all of its children to `parts`. Returns the index of the value in `parts`.
    fn add(&mut self, value: &TemplateValue, path: &[&str], secrets: &[String], wrong: &mut Vec<SpecProblem>) -> usize {
        let (number, name) = (self.parts.len(), path.join("."));
        if path.last().is_some_and(|key| key.contains("${")) {
            wrong.push(problem(&name, "a key cannot contain a column"));
        }
        self.parts.push(Part { path: name.clone(), shape: Shape::Fixed(Value::Null) });
        let mut inner = |key: &str, value| self.add(value, &[path, &[key]].concat(), secrets, wrong);
        let shape = match value {
            TemplateValue::Map(all) => {
                Ok(Shape::Map(all.iter().map(|(key, it)| (key.clone(), inner(key, it))).collect()))
            }
            TemplateValue::List(all) => {
                Ok(Shape::List(all.iter().zip(0..).map(|(it, at)| inner(&format!("{at}"), it)).collect()))
            }
            TemplateValue::Scalar(scalar) => shape_of(scalar, path, secrets),
        };
        match shape {
            Ok(shape) => self.parts[number].shape = shape,
            Err(why) => wrong.push(problem(&name, &why)),
        }
        number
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

fn shape_of(scalar: &spec::Value, path: &[&str], secrets: &[String]) -> Result<Shape, String> {
    let pieces = match scalar {
        spec::Value::Text(text) => TemplatePiece::parse(text)?,
        spec::Value::Null => return Ok(Shape::Fixed(Value::Null)),
        spec::Value::Bool(truth) => return Ok(Shape::Fixed(Value::Bool(*truth))),
        spec::Value::Number(number) => {
            let whole = number.as_u64().map(Value::Uint).or(number.as_i64().map(Value::Int));
            return Ok(Shape::Fixed(whole.or(number.as_f64().map(Value::Float)).unwrap_or(Value::Null)));
        }
    };
    if let [TemplatePiece::Text(text)] = pieces.as_slice() {
        return Ok(Shape::Fixed(Value::Text(text.clone())));
    }
    let place = FieldKind::of(path)?;
    let secret = slot::columns(&pieces).find(|column| secrets.iter().any(|secret| is_within(column, secret)));
    if let (Some(column), FieldKind::Id | FieldKind::Plain) = (secret, place) {
        return Err(format!(
            "{column} is a secret and would be visible here; secrets are allowed only in `params` and `{{ \
             value: }}`"
        ));
    }
    Ok(Shape::Slot(Slot { is_secret: secret.is_some(), pieces, place, sample: place::sample(path) }))
}

fn spot(part: usize) -> LineColumn {
    LineColumn { line: part, column: 1, width: 1 }
}

/// Builds a catalog error for the given path within the template.
fn problem(path: &str, message: &str) -> SpecProblem {
    SpecProblem { path: format!("flow.{path}").trim_end_matches('.').to_owned(), message: message.to_owned() }
}

#[cfg(test)]
mod tests;
