//! Renders the field reference of flows and catalogs from their JSON Schemas.
//!
//! Each named type of a schema is described once, on the most specific page that covers all of its uses: the page of
//! one connector, the common page of all sources, codecs or sinks, or the page of the document. If only one field uses
//! a type, the type's title is that field's path, such as `source.ingest.signature`.

use std::collections::BTreeMap;

use serde_json::Value;
use tenure_testbed::manual::{anchor, prose, table};

const FLOW_PAGE: &str = "reference/flow.md";
const CATALOG_PAGE: &str = "reference/catalog.md";
/// The fields of a flow that choose a connector, and the common page of those connectors.
const FAMILIES: [(&str, &str); 3] =
    [("source", "sources/common.md"), ("codec", "codecs/common.md"), ("sink", "sinks/columns.md")];
const SHARED_FIELDS: &str = "Shared fields";

/// Returns the generated text of each page, by the page's path below `docs/`.
pub(crate) fn pages(flow: &Value, catalog: &Value) -> BTreeMap<String, String> {
    let flow = Reference::new(flow, FLOW_PAGE);
    let mut catalog = Reference::new(catalog, CATALOG_PAGE);
    for (name, place) in &mut catalog.places {
        if flow.definition(name) == &catalog.schema["$defs"][*name] {
            place.clone_from(&flow.places[name]);
        }
    }
    let mut pages = flow.render();
    pages.extend(catalog.render().remove_entry(CATALOG_PAGE));
    pages
}

/// Where a named type is described.
#[derive(Clone)]
struct ManualSection {
    page: String,
    /// `None` if the type is the subject of its page.
    title: Option<String>,
}

/// A field's name and schema.
type Field<'s> = (&'s str, &'s Value);

struct Reference<'s> {
    schema: &'s Value,
    page: &'static str,
    places: BTreeMap<&'s str, ManualSection>,
    /// The named types, in the order in which a depth-first walk reaches them.
    order: Vec<&'s str>,
}

impl<'s> Reference<'s> {
    fn new(schema: &'s Value, page: &'static str) -> Reference<'s> {
        let mut reference = Reference { schema, page, places: BTreeMap::new(), order: Vec::new() };
        reference.visit(schema, "", page);
        reference
    }

    fn definition(&self, name: &str) -> &'s Value {
        &self.schema["$defs"][name]
    }

    fn is_shared(&self, name: &str) -> bool {
        self.schema.to_string().matches(&format!("\"#/$defs/{name}\"")).count() > 1
    }

    /// Chooses a place for each named type that `node` refers to. `node` has the title `path`, and is on `page`.
    fn visit(&mut self, node: &'s Value, path: &str, page: &str) {
        if let Some(name) = referenced(node) {
            let place = self.place(name, path, page);
            let known = self.places.insert(name, place.clone());
            self.order.extend(known.is_none().then_some(name));
            if known.is_none_or(|known| known.page != place.page) {
                self.visit(self.definition(name), place.title.as_deref().unwrap_or(path), &place.page);
            }
        }
        // `backfill` refers to types of connectors, and must not change their places.
        let mut children = Vec::from_iter(properties(node));
        children.sort_by_key(|(key, _)| *key == "backfill");
        for (key, child) in children {
            self.visit(child, format!("{path}.{key}").trim_start_matches('.'), page);
        }
        let containers = ["items", "additionalProperties"].into_iter().filter_map(|key| node.get(key));
        alternatives(node).iter().chain(containers).for_each(|child| self.visit(child, path, page));
    }

    /// Returns the place of a type, taking into account one more use of it.
    fn place(&self, name: &str, path: &str, page: &str) -> ManualSection {
        if let Some(known) = self.places.get(name) {
            if path.starts_with("backfill") {
                return known.clone();
            }
            let family = common_page(page).filter(|common| common_page(&known.page) == Some(common));
            let page = if known.page == page { page } else { family.unwrap_or(self.page) };
            return ManualSection { page: page.to_owned(), title: known.title.clone() };
        }
        let (field, kind) = path.split_once('.').unwrap_or((path, ""));
        let is_taken = self.places.values().any(|place| place.title.as_deref() == Some(path));
        match FAMILIES.iter().find(|(family, _)| *family == field) {
            Some((_, common)) if kind.is_empty() => ManualSection { page: (*common).to_owned(), title: None },
            Some(_) if !kind.contains('.') && self.definition(name)["type"] == "object" => {
                ManualSection { page: format!("{field}s/{kind}.md"), title: None }
            }
            _ => {
                let title = if is_taken || self.is_shared(name) { name } else { path };
                ManualSection { page: page.to_owned(), title: Some(title.to_owned()) }
            }
        }
    }

    fn render(&self) -> BTreeMap<String, String> {
        let mut pages = BTreeMap::from([(self.page.to_owned(), self.section(self.schema, self.page, &[]))]);
        for name in self.order.iter().filter(|name| self.places[*name].title.is_none()) {
            let page = &self.places[name].page;
            let common = common_page(page).expect("a connector has a family");
            let shared = self.shared_fields(common);
            let text = if page == common {
                self.section(self.definition(name), page, &[]) + &self.shared_section(common, &shared)
            } else {
                self.section(self.definition(name), page, &Vec::from_iter(shared.iter().map(|(field, _)| *field)))
            };
            pages.insert(page.clone(), text);
        }
        let (shared, single): (Vec<&str>, Vec<&str>) = self.order.iter().partition(|name| self.is_shared(name));
        for name in single.into_iter().chain(shared).filter(|name| self.inline_values(name).is_none()) {
            if let ManualSection { page, title: Some(title) } = &self.places[name] {
                let section = self.section(self.definition(name), page, &[]);
                *pages.entry(page.clone()).or_default() += &format!("### {title}\n\n{section}");
            }
        }
        pages
    }

    /// Returns the optional fields that are the same in several connectors of a family, with those connectors' names.
    fn shared_fields(&self, common: &str) -> Vec<(Field<'s>, Vec<&str>)> {
        let mut all: Vec<(Field<'s>, Vec<&str>)> = Vec::new();
        for name in &self.order {
            let (ManualSection { page, title }, node) = (&self.places[name], self.definition(name));
            if title.is_some() || page == common || common_page(page) != Some(common) {
                continue;
            }
            let connector = page.split(['/', '.']).nth(1).expect("a page is in a directory");
            for field in properties(node).into_iter().filter(|(key, _)| !is_required(node, key)) {
                match all.iter_mut().find(|(known, _)| *known == field) {
                    Some((_, connectors)) => connectors.push(connector),
                    None => all.push((field, vec![connector])),
                }
            }
        }
        all.retain(|(_, connectors)| connectors.len() > 1);
        all.sort_by_key(|((key, _), _)| *key);
        all
    }

    fn shared_section(&self, page: &str, shared: &[(Field<'s>, Vec<&str>)]) -> String {
        let row = |((key, field), connectors): &(Field<'s>, Vec<&str>)| {
            let connectors = format!("`{}`", connectors.join("`, `"));
            [format!("`{key}`"), connectors, self.type_of(field, page), self.description(key, field)]
        };
        format!("### {SHARED_FIELDS}\n\n{}", table(["Field", "Used by", "Type", "Description"], shared.iter().map(row)))
    }

    /// Describes a type on `page`. Its `shared` fields are only named.
    fn section(&self, node: &Value, page: &str, shared: &[Field<'_>]) -> String {
        let mut text = node["description"].as_str().map(|it| format!("{}\n\n", prose(it))).unwrap_or_default();
        let is_shared = |field: &Field<'_>| shared.contains(field) && !is_required(node, field.0);
        let (named, described): (Vec<_>, Vec<_>) = properties(node).into_iter().partition(is_shared);
        if !described.is_empty() {
            let row = |(key, field): Field<'_>| {
                let required = if is_required(node, key) { " (required)" } else { "" };
                [format!("`{key}`{required}"), self.type_of(field, page), self.description(key, field)]
            };
            text += &table(["Field", "Type", "Description"], described.into_iter().map(row));
        } else if !alternatives(node).is_empty() {
            let description = |form: &Value| form["description"].as_str().unwrap_or_default().to_owned();
            let rows = alternatives(node).iter().map(|form| [self.type_of(form, page), description(form)]);
            text += &table(["Form", "Description"], rows);
        }
        if let Some(common) = common_page(page).filter(|_| !named.is_empty()) {
            let names = Vec::from_iter(named.iter().map(|(key, _)| *key)).join("`, `");
            text += &format!("These [shared fields](../{common}#{}) also apply: `{names}`.\n\n", anchor(SHARED_FIELDS));
        }
        text
    }

    /// Returns the values of an enumeration that only one field uses. They are described in the row of that field.
    fn inline_values(&self, name: &str) -> Option<&'s [Value]> {
        let values = alternatives(self.definition(name));
        let is_enumeration = !values.is_empty() && values.iter().all(|value| value["const"].is_string());
        (is_enumeration && !self.is_shared(name)).then_some(values)
    }

    fn description(&self, key: &str, field: &Value) -> String {
        let own = field["description"].as_str().unwrap_or_else(|| panic!("the field {key} has no description"));
        let types = [field].into_iter().chain(alternatives(field)).filter_map(referenced);
        let value = |it: &Value| Some(format!(" `{}`: {}", it["const"].as_str()?, it["description"].as_str()?));
        own.to_owned()
            + &types.filter_map(|name| self.inline_values(name)).flatten().filter_map(value).collect::<String>()
    }

    fn type_of(&self, node: &Value, page: &str) -> String {
        if let Some(name) = referenced(node) {
            return match self.inline_values(name) {
                Some(_) => self.type_of(self.definition(name), page),
                None => self.link(name, page),
            };
        }
        if let Some(constant) = node["const"].as_str() {
            return format!("`{constant}`");
        }
        if let [(key, value)] = properties(node)[..] {
            return format!("`{key}`: {}", self.type_of(value, page));
        }
        // An optional field also accepts null, which is not worth listing.
        let forms: Vec<_> = alternatives(node).iter().filter(|form| form["type"] != "null").collect();
        if !forms.is_empty() {
            return forms.into_iter().map(|form| self.type_of(form, page)).collect::<Vec<_>>().join(" or ");
        }
        match node["type"].as_str().or(node["type"][0].as_str()).unwrap_or_else(|| panic!("no type in {node}")) {
            "array" => format!("list of {}", self.type_of(&node["items"], page)),
            "object" if node["additionalProperties"].is_object() => {
                format!("map from string to {}", self.type_of(&node["additionalProperties"], page))
            }
            "object" => "map".to_owned(),
            scalar => scalar.to_owned(),
        }
    }

    fn link(&self, name: &str, from: &str) -> String {
        let ManualSection { page, title } = &self.places[name];
        let file = if page == from { String::new() } else { format!("../{page}") };
        match title {
            Some(title) => format!("[{title}]({file}#{})", anchor(title)),
            None => format!("[map]({file}#fields)"),
        }
    }
}

/// Returns the common page of the sources, codecs or sinks, if `page` is about one of those.
fn common_page(page: &str) -> Option<&'static str> {
    FAMILIES.iter().map(|(_, common)| *common).find(|common| common.split('/').next() == page.split('/').next())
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
