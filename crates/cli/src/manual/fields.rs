//! Renders the field reference of a document from its JSON Schema.
//!
//! Each named type of the schema gets a section. If only one field uses a type, the section's title is that field's
//! path, such as `source.tcp`. Types that several fields share are listed last, under their own names.

use std::collections::BTreeMap;

use serde_json::Value;
use tenure_testbed::manual::{anchor, prose, table};

/// Renders all fields of the document that `schema` describes.
pub(crate) fn fields(schema: &Value) -> String {
    let mut reference = Reference { schema, titles: BTreeMap::new(), order: Vec::new() };
    reference.visit(schema, "");
    let (shared, single): (Vec<&str>, Vec<&str>) = reference.order.iter().partition(|name| reference.is_shared(name));
    let mut text = reference.section("Top-level fields", schema);
    for name in single.into_iter().chain(shared) {
        text += &reference.section(&reference.titles[name], &schema["$defs"][name]);
    }
    text
}

struct Reference<'s> {
    schema: &'s Value,
    /// The heading of each named type's section.
    titles: BTreeMap<&'s str, String>,
    /// The named types, in the order in which a depth-first walk reaches them.
    order: Vec<&'s str>,
}

impl<'s> Reference<'s> {
    fn is_shared(&self, name: &str) -> bool {
        self.schema.to_string().matches(&format!("\"#/$defs/{name}\"")).count() > 1
    }

    /// Chooses a title for each named type that `node` refers to. `path` is the title of `node` itself.
    fn visit(&mut self, node: &'s Value, path: &str) {
        if let Some(name) = referenced(node).filter(|name| !self.titles.contains_key(name)) {
            let is_taken = self.titles.values().any(|title| title == path);
            let title = if is_taken || self.is_shared(name) { name.to_owned() } else { path.to_owned() };
            self.titles.insert(name, title.clone());
            self.order.push(name);
            self.visit(&self.schema["$defs"][name], &title);
        }
        for (key, child) in properties(node) {
            self.visit(child, format!("{path}.{key}").trim_start_matches('.'));
        }
        let containers = ["items", "additionalProperties"].into_iter().filter_map(|key| node.get(key));
        alternatives(node).iter().chain(containers).for_each(|child| self.visit(child, path));
    }

    fn section(&self, title: &str, node: &Value) -> String {
        let mut text = format!("## {title}\n\n");
        if let Some(description) = node["description"].as_str() {
            text += &format!("{}\n\n", prose(description));
        }
        if !properties(node).is_empty() {
            let row = |(key, field): (&str, &Value)| {
                let description = field["description"].as_str();
                let description = description.unwrap_or_else(|| panic!("{title}.{key} has no description"));
                let required = if is_required(node, key) { "yes" } else { "no" };
                [format!("`{key}`"), self.type_of(field), required.to_owned(), description.to_owned()]
            };
            text += &table(["Field", "Type", "Required", "Description"], properties(node).into_iter().map(row));
        } else if !alternatives(node).is_empty() {
            let row = |form: &Value| [self.type_of(form), form["description"].as_str().unwrap_or_default().to_owned()];
            text += "Use one of these forms:\n\n";
            text += &table(["Form", "Description"], alternatives(node).iter().map(row));
        }
        text
    }

    fn type_of(&self, node: &Value) -> String {
        if let Some(name) = referenced(node) {
            return format!("[{}](#{})", self.titles[name], anchor(&self.titles[name]));
        }
        if let Some(constant) = node["const"].as_str() {
            return format!("`{constant}`");
        }
        if let [(key, value)] = properties(node)[..] {
            return format!("`{key}`: {}", self.type_of(value));
        }
        // An optional field also accepts null, which is not worth listing.
        let forms: Vec<_> = alternatives(node).iter().filter(|form| form["type"] != "null").collect();
        if !forms.is_empty() {
            return forms.into_iter().map(|form| self.type_of(form)).collect::<Vec<_>>().join(" or ");
        }
        match node["type"].as_str().or(node["type"][0].as_str()).unwrap_or_else(|| panic!("no type in {node}")) {
            "array" => format!("list of {}", self.type_of(&node["items"])),
            "object" if node["additionalProperties"].is_object() => {
                format!("map from string to {}", self.type_of(&node["additionalProperties"]))
            }
            "object" => "map".to_owned(),
            scalar => scalar.to_owned(),
        }
    }
}

fn referenced(node: &Value) -> Option<&str> {
    node["$ref"].as_str()?.strip_prefix("#/$defs/")
}

fn is_required(node: &Value, key: &str) -> bool {
    node["required"].as_array().is_some_and(|keys| keys.iter().any(|required| required == key))
}

/// Returns the required fields in the order of their declaration, and then the optional fields by name.
fn properties(node: &Value) -> Vec<(&str, &Value)> {
    let rank = |key: &str| node["required"].as_array().and_then(|keys| keys.iter().position(|it| it == key));
    let mut all: Vec<_> = node["properties"].as_object().into_iter().flatten().map(|(k, v)| (k.as_str(), v)).collect();
    all.sort_by_key(|(key, _)| (rank(key).unwrap_or(usize::MAX), *key));
    all
}

fn alternatives(node: &Value) -> &[Value] {
    node["oneOf"].as_array().or(node["anyOf"].as_array()).map_or(&[], Vec::as_slice)
}
