//! The template of one flow document. Values are inserted into the parsed document, not into its text. A row therefore
//! cannot add a key, and values need no quoting.

use std::collections::BTreeMap;

use super::{
    hosts::HostUses,
    place::{self, FieldKind},
    row::{Row, is_within},
    slot::{self, Slot},
};
use crate::{
    catalog::{CatalogDocument, TemplatePiece, TemplateValue},
    flow::{
        Document,
        spec::{self, ParamItem, SpecProblem, Values},
    },
    load::{
        checked, diagnosis,
        location::{LineColumn, LocatedError},
        recovery::{self, Recovered, Search, are_nested},
        tree::{TreeKey, TreeNode, Value},
    },
};

/// A parsed flow document with placeholders.
#[derive(Debug)]
pub(super) struct FlowTemplate {
    /// The values in the template's tree, starting with the root. A document built from the template reports each
    /// value's index in this list as its line number. An error in the document can thus be traced back to a path in the
    /// template.
    pub(super) parts: Vec<Part>,
    /// The conditions that a row must meet to use this template.
    pub(super) only: BTreeMap<String, Values>,
    pub(super) hosts: HostUses,
    /// The index of the entry in `templates` that completes this template, and the fields that the entry sets.
    entry: Option<(usize, Vec<String>)>,
}

#[derive(Debug)]
pub(super) struct Part {
    pub(super) path: String,
    pub(super) shape: Shape,
}

#[derive(Debug)]
pub(super) enum Shape {
    Fixed(Value),
    Slot(Slot),
    List(Vec<usize>),
    Map(Vec<(String, usize)>),
}

impl FlowTemplate {
    /// Parses as much of each of the catalog's templates as possible. A value with an error is replaced by null. The
    /// result is never empty.
    pub(super) fn parse_all(catalog: &CatalogDocument, problems: &mut Vec<SpecProblem>) -> Vec<FlowTemplate> {
        let mut all = Vec::new();
        for (index, flow) in catalog.flows().iter().enumerate() {
            let choice = catalog.templates.get(index);
            let mut template = FlowTemplate {
                parts: Vec::new(),
                only: choice.map(|choice| choice.only.clone()).unwrap_or_default(),
                hosts: HostUses::default(),
                entry: choice.map(|choice| (index, choice.fields())),
            };
            template.add(flow, &[], &catalog.secrets, problems);
            template.hosts = HostUses::of(&template);
            all.push(template);
        }
        all
    }

    /// Checks that the parameter `name` can be a list. Returns `None` if there is no such parameter.
    pub(super) fn require_list(&self, name: &str) -> Option<Result<(), SpecProblem>> {
        let part = self.param(name)?;
        Some(match &part.shape {
            Shape::List(_) => Ok(()),
            Shape::Slot(slot) if !slot.is_secret && slot.pieces.len() == 1 => Ok(()),
            Shape::Slot(_) | Shape::Fixed(_) | Shape::Map(_) => {
                let message = "`split` needs a list; write one, or a placeholder for a column that is not a secret";
                Err(self.problem(&part.path, message))
            }
        })
    }

    /// Fails if a row has filled the parameter `name` with anything but a list. The value is not converted, because the
    /// parameter would then change its type when `split` is removed.
    pub(super) fn check_filled_list(&self, name: &str, document: &Document) -> Result<(), String> {
        let Some(Part { path, shape: Shape::Slot(slot) }) = self.param(name) else { return Ok(()) };
        if document.params.get(name).and_then(spec::Param::items).is_some() {
            return Ok(());
        }
        let column = slot::columns(&slot.pieces).next().unwrap_or(name);
        Err(format!(
            "{path}: `split` needs a list, but {column} is not an array; write [\"${{{column}}}\"] in the template"
        ))
    }

    fn param(&self, name: &str) -> Option<&Part> {
        let path = format!("params.{name}");
        self.parts.iter().find(|part| part.path == path)
    }

    /// Builds a catalog error for the field at `path`. The error points to the part of the catalog that sets the field.
    pub(super) fn problem(&self, path: &str, message: &str) -> SpecProblem {
        let origin = match &self.entry {
            Some((index, fields)) if path.is_empty() || fields.iter().any(|field| are_nested(field, path)) => {
                format!("templates.{index}.flow")
            }
            Some(_) | None => "flow".to_owned(),
        };
        SpecProblem { path: format!("{origin}.{path}").trim_end_matches('.').to_owned(), message: message.to_owned() }
    }

    /// Returns the columns that the placeholders refer to.
    pub(super) fn columns(&self) -> impl Iterator<Item = &str> {
        self.slots().flat_map(|(_, slot)| slot::columns(&slot.pieces))
    }

    /// Fills the template with sample values, and returns the errors in the resulting flow: first those about unknown
    /// keys, and then all others.
    pub(super) fn problems_with_samples(&self, search: Search) -> (Vec<SpecProblem>, Vec<SpecProblem>) {
        let located = |fault: &LocatedError| self.problem(&self.parts[fault.spot.line].path, &fault.message);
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
        let others = faults.into_iter().map(located).chain(problems.map(|it| self.problem(&it.path, &it.message)));
        (unknown_keys.into_iter().map(located).collect(), others.collect())
    }

    /// Builds the document for a row, or with sample values if there is no row.
    pub(super) fn document(&self, row: Option<&Row<'_>>) -> Result<Document, SpecProblem> {
        let located =
            |LocatedError { spot, message }| SpecProblem { path: self.parts[spot.line].path.clone(), message };
        self.tree(row).and_then(|tree| diagnosis::read(&tree)).map_err(located)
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
            Shape::List(items) => {
                let mut filled = Vec::with_capacity(items.len());
                for item in items {
                    match (&self.parts[*item].shape, self.node(*item, row)?) {
                        (Shape::Slot(_), Some(TreeNode { value: Value::List(several), .. })) => filled.extend(several),
                        (_, node) => filled.extend(node),
                    }
                }
                Value::List(filled)
            }
            Shape::Map(entries) => {
                let mut filled = Vec::with_capacity(entries.len());
                for (name, part) in entries {
                    filled.extend(self.node(*part, row)?.map(|node| entry(name, node)));
                }
                Value::Map(filled)
            }
            Shape::Slot(slot) => {
                let filled = slot_value(slot, row, here).map_err(|message| LocatedError { spot: here, message })?;
                let Some(value) = filled else { return Ok(None) };
                value
            }
        };
        Ok(Some(TreeNode { spot: here, value }))
    }

    fn slots(&self) -> impl Iterator<Item = (&str, &Slot)> {
        self.parts.iter().filter_map(|part| match &part.shape {
            Shape::Slot(slot) => Some((part.path.as_str(), slot)),
            Shape::Fixed(_) | Shape::List(_) | Shape::Map(_) => None,
        })
    }

    pub(super) fn id(&self) -> Option<&Slot> {
        self.slots().map(|(_, slot)| slot).find(|slot| slot.place == FieldKind::Id)
    }

    /// Adds the value at `path` and all of its children to `parts`. Returns the index of the value in `parts`.
    fn add(&mut self, value: &TemplateValue, path: &[&str], secrets: &[String], wrong: &mut Vec<SpecProblem>) -> usize {
        let (number, name) = (self.parts.len(), path.join("."));
        if path.last().is_some_and(|key| key.contains("${")) {
            wrong.push(self.problem(&name, "a key cannot contain a column"));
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
            Err(why) => wrong.push(self.problem(&name, &why)),
        }
        number
    }
}

/// Fills in a template value that has placeholders. Returns `None` if it must be left out of the document.
fn slot_value(slot: &Slot, row: Option<&Row<'_>>, spot: LineColumn) -> Result<Option<Value>, String> {
    let node = |value| TreeNode { spot, value };
    if let Some(items) = slot.items(row)? {
        let value = |item| match item {
            ParamItem::Text(text) => Value::Text(text),
            ParamItem::Integer(number) => Value::Int(number),
        };
        return Ok(Some(Value::List(items.into_iter().map(value).map(node).collect())));
    }
    Ok(slot.fill(row)?.map(|text| {
        if slot.place != FieldKind::Param {
            return Value::Untyped(text);
        }
        let name = if slot.is_secret { "value" } else { "text" }.to_owned();
        Value::Map(vec![(TreeKey { name, spot }, node(Value::Text(text)))])
    }))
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
    if let (Some(column), FieldKind::Item) = (secret, place) {
        return Err(format!(
            "{column} is a secret, but the items of a list are visible; give it a parameter of its own"
        ));
    }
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
