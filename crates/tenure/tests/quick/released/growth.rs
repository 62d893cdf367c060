//! Whether a published interface has only grown: a comparison of two JSON Schemas, or of two OpenAPI documents.
//! Everything that a client of the former one writes must be taken by the latter, and everything that the latter
//! answers must be understood by that client, who passes over fields that it does not know.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// Words of a schema that bind nobody, and those that are compared by name below.
const SAID: &[&str] = &[
    "$defs",
    "$ref",
    "$schema",
    "additionalProperties",
    "allOf",
    "anyOf",
    "const",
    "default",
    "deprecated",
    "description",
    "enum",
    "example",
    "examples",
    "format",
    "items",
    "oneOf",
    "properties",
    "required",
    "title",
    "type",
];
/// The flow document in answers is what a client has written itself: what it may hold is judged where it is asked for.
const ECHOED: &str = "/components/schemas/Flow";

/// What became impossible between two schemas of what people write, each break with its place in the former one.
pub(crate) fn breaks_of_schema(former: &Value, latter: &Value) -> Vec<String> {
    let mut comparison = Comparison::new(former, latter);
    comparison.compare(Way::Asked, comparison.former(""), comparison.latter(""));
    comparison.breaks.into_iter().collect()
}

/// What became impossible between two OpenAPI documents, each break with its place in the former one.
pub(crate) fn breaks_of_api(former: &Value, latter: &Value) -> Vec<String> {
    let mut comparison = Comparison::new(former, latter);
    for (path, calls) in entries(&former["paths"]) {
        for method in entries(calls).map(|(method, _)| method).filter(|method| METHODS.contains(&method.as_str())) {
            comparison.call(&format!("/paths/{}/{method}", escaped(path)));
        }
    }
    comparison.breaks.into_iter().collect()
}

const METHODS: &[&str] = &["get", "put", "post", "delete", "patch", "head", "options"];

/// Which way a value travels: from the client, who knows the former interface, or to it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    Asked,
    Answered,
}

/// A value of a document, and where it is.
#[derive(Clone)]
struct Spot<'a> {
    at: String,
    value: &'a Value,
}

/// One of the forms that a value may have.
struct Shape<'a> {
    /// Its type, its only value, or the only key of a tagged variant.
    kind: String,
    /// More than one where schemas are joined.
    parts: Vec<Spot<'a>>,
}

struct Comparison<'a> {
    former: &'a Value,
    latter: &'a Value,
    /// Schemas name each other, and each pair is compared once.
    done: BTreeSet<(Way, String, String)>,
    breaks: BTreeSet<String>,
}

impl<'a> Comparison<'a> {
    fn new(former: &'a Value, latter: &'a Value) -> Comparison<'a> {
        Comparison { former, latter, done: BTreeSet::new(), breaks: BTreeSet::new() }
    }

    fn former(&self, at: &str) -> Spot<'a> {
        Spot::find(self.former, at)
    }

    fn latter(&self, at: &str) -> Spot<'a> {
        Spot::find(self.latter, at)
    }

    fn broken(&mut self, at: &str, what: impl AsRef<str>) {
        self.breaks.insert(format!("{at}: {}", what.as_ref()));
    }

    fn call(&mut self, at: &str) {
        let (former, latter) = (self.former(at), self.latter(at));
        if latter.value.is_null() {
            return self.broken(at, "is gone");
        }
        self.parameters(&former, &latter);
        let (was, is) = (former.below("requestBody"), latter.below("requestBody"));
        if is.value["required"] == true && was.value["required"] != true {
            self.broken(at, "a body is demanded now");
        }
        self.content(Way::Asked, &was, &is);
        for (code, _) in entries(&former.value["responses"]) {
            let (was, is) = (former.below("responses").below(code), latter.below("responses").below(code));
            match is.value.is_null() {
                true => self.broken(&was.at, "is gone"),
                false => self.content(Way::Answered, &was, &is),
            }
        }
    }

    fn parameters(&mut self, former: &Spot<'a>, latter: &Spot<'a>) {
        let (was, is) = (former.below("parameters").items(), latter.below("parameters").items());
        let same = |a: &Spot<'_>, b: &Spot<'_>| ["name", "in"].iter().all(|key| a.value[key] == b.value[key]);
        for old in &was {
            match is.iter().find(|new| same(old, new)) {
                Some(new) => self.compare(Way::Asked, old.below("schema"), new.below("schema")),
                None => self.broken(&old.at, format!("{} is gone", old.value["name"])),
            }
        }
        for new in is.iter().filter(|new| new.value["required"] == true) {
            if !was.iter().any(|old| same(old, new) && old.value["required"] == true) {
                self.broken(&former.at, format!("the parameter {} is demanded now", new.value["name"]));
            }
        }
    }

    fn content(&mut self, way: Way, former: &Spot<'a>, latter: &Spot<'a>) {
        for (kind, _) in entries(&former.value["content"]) {
            let (was, is) = (former.below("content").below(kind), latter.below("content").below(kind));
            match is.value.is_null() {
                true => self.broken(&was.at, "is gone"),
                false => self.compare(way, was.below("schema"), is.below("schema")),
            }
        }
    }

    fn compare(&mut self, way: Way, former: Spot<'a>, latter: Spot<'a>) {
        let (before, now) = (&former.value["default"], &latter.value["default"]);
        if way == Way::Asked && before != now {
            self.broken(&former.at, format!("its default was {before} and is {now}"));
        }
        let (former, latter) = (former.resolved(self.former), latter.resolved(self.latter));
        let echoed = way == Way::Answered && former.at == ECHOED;
        if echoed || !self.done.insert((way, former.at.clone(), latter.at.clone())) {
            return;
        }
        let (was, is) = (former.shapes(self.former), latter.shapes(self.latter));
        let (written, read) = if way == Way::Asked { (&was, &is) } else { (&is, &was) };
        for writes in written {
            // Of several objects, the one that requires the same fields is meant. Then the other fields decide.
            let in_common = |reads: &&Shape<'a>| {
                let (required, fields) = (reads.required().intersection(&writes.required()).count(), reads.fields());
                (required, writes.fields().keys().filter(|name| fields.contains_key(*name)).count())
            };
            match (read.iter().rev().filter(|reads| reads.takes(writes)).max_by_key(in_common), way) {
                (Some(reads), Way::Asked) => {
                    self.rules(writes.at(), writes, reads);
                    self.insides(way, writes, reads);
                }
                (Some(reads), Way::Answered) => {
                    self.rules(reads.at(), writes, reads);
                    self.insides(way, reads, writes);
                }
                (None, Way::Asked) => self.broken(writes.at(), format!("{} is not taken any more", writes.kind)),
                (None, Way::Answered) => self.broken(&former.at, format!("{} is a new answer", writes.kind)),
            }
        }
    }

    /// What the reader holds a value to must be so by what the writer is held to.
    fn rules(&mut self, at: &str, writes: &Shape<'a>, reads: &Shape<'a>) {
        for (word, rule) in reads.parts.iter().flat_map(|part| entries(part.value)) {
            let held = writes.parts.iter().map(|part| &part.value[word]).find(|held| !held.is_null());
            let (rule_number, held_number) = (rule.as_f64(), held.and_then(Value::as_f64));
            let kept = match word.as_str() {
                said if SAID.contains(&said) => true,
                least if least.starts_with("min") => held_number >= rule_number,
                most if most.starts_with("max") => held_number.is_some() && held_number <= rule_number,
                _ => held == Some(rule),
            };
            if !kept {
                self.broken(at, format!("{word} {rule} was {}", held.unwrap_or(&Value::Null)));
            }
        }
    }

    fn insides(&mut self, way: Way, former: &Shape<'a>, latter: &Shape<'a>) {
        let (was, is) = (former.fields(), latter.fields());
        let (had, has) = (former.required(), latter.required());
        for (name, field) in was {
            match is.get(name) {
                None => self.broken(&field.at, "is gone"),
                Some(now) => {
                    if way == Way::Answered && had.contains(name) && !has.contains(name) {
                        self.broken(&field.at, "may be missing now");
                    }
                    self.compare(way, field, now.clone());
                }
            }
        }
        if way == Way::Asked {
            has.difference(&had).for_each(|name| self.broken(former.at(), format!("{name:?} is demanded now")));
            if latter.is_closed() && !former.is_closed() {
                self.broken(former.at(), "further keys are not taken any more");
            }
        }
        for inner in ["items", "additionalProperties"] {
            match (former.part(inner), latter.part(inner)) {
                (Some(was), Some(is)) => self.compare(way, was, is),
                (Some(was), None) => self.broken(&was.at, "is gone"),
                (None, _) => (),
            }
        }
    }
}

impl<'a> Spot<'a> {
    fn find(root: &'a Value, at: &str) -> Spot<'a> {
        Spot { at: at.to_owned(), value: root.pointer(at).unwrap_or(&Value::Null) }
    }

    fn below(&self, key: &str) -> Spot<'a> {
        Spot { at: format!("{}/{}", self.at, escaped(key)), value: &self.value[key] }
    }

    fn items(&self) -> Vec<Spot<'a>> {
        let items = self.value.as_array().into_iter().flatten().enumerate();
        items.map(|(place, value)| Spot { at: format!("{}/{place}", self.at), value }).collect()
    }

    /// What it refers to, if it does.
    fn resolved(self, root: &'a Value) -> Spot<'a> {
        match self.value["$ref"].as_str() {
            Some(target) => Spot::find(root, target.trim_start_matches('#')).resolved(root),
            None => self,
        }
    }

    fn shapes(&self, root: &'a Value) -> Vec<Shape<'a>> {
        let variants = ["oneOf", "anyOf"].into_iter().flat_map(|word| self.below(word).items());
        let variants: Vec<Shape<'a>> =
            variants.flat_map(|variant| variant.resolved(root).shapes(root)).map(Shape::tagged).collect();
        if !variants.is_empty() {
            return variants;
        }
        let joined = self.below("allOf").items();
        if !joined.is_empty() {
            let parts = joined.into_iter().map(|part| part.resolved(root)).collect();
            return vec![Shape { kind: "object".to_owned(), parts }];
        }
        let shape = |kind: String| Shape { kind, parts: vec![self.clone()] };
        let (only, values, types) = (&self.value["const"], &self.value["enum"], &self.value["type"]);
        match (only, values, types) {
            (Value::Null, Value::Null, Value::Null) => vec![shape("anything".to_owned())],
            (Value::Null, Value::Null, Value::Array(types)) => types.iter().map(|t| shape(word(t))).collect(),
            (Value::Null, Value::Null, one) => vec![shape(word(one))],
            (Value::Null, values, _) => values.as_array().into_iter().flatten().map(|v| shape(v.to_string())).collect(),
            (only, ..) => vec![shape(only.to_string())],
        }
    }
}

impl<'a> Shape<'a> {
    /// A variant that is an object with one key is known by that.
    fn tagged(self) -> Shape<'a> {
        let (fields, required) = (self.fields(), self.required());
        match (fields.len(), required.first()) {
            (1, Some(key)) if self.is_closed() => Shape { kind: format!("{{{key}}}"), ..self },
            _ => self,
        }
    }

    fn at(&self) -> &str {
        self.parts.first().map_or("", |part| &part.at)
    }

    fn takes(&self, other: &Shape<'_>) -> bool {
        let is_text = other.kind.starts_with('"');
        self.kind == other.kind
            || self.kind == "anything"
            || self.kind == "number" && other.kind == "integer"
            || self.kind == "string" && is_text
            // An object with one required field looks like a tagged variant until it gets a second field.
            || self.kind == "object" && other.kind.starts_with('{')
    }

    fn is_closed(&self) -> bool {
        self.parts.iter().any(|part| part.value["additionalProperties"] == false)
    }

    fn fields(&self) -> BTreeMap<&'a str, Spot<'a>> {
        let fields = self.parts.iter().map(|part| part.below("properties"));
        fields.flat_map(|of| entries(of.value).map(move |(name, _)| (name.as_str(), of.below(name)))).collect()
    }

    fn required(&self) -> BTreeSet<&'a str> {
        let lists = self.parts.iter().filter_map(|part| part.value["required"].as_array());
        lists.flatten().filter_map(Value::as_str).collect()
    }

    /// A schema within it; none if there is only a yes or a no.
    fn part(&self, word: &str) -> Option<Spot<'a>> {
        self.parts.iter().map(|part| part.below(word)).find(|part| part.value.is_object())
    }
}

/// Every place that a document of this schema may have something at: keys joined by dots, `*` for any key, and last
/// the values of an enum, or `[]` for a list.
pub(crate) fn places(schema: &Value) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    gather(schema, Spot::find(schema, ""), "", &mut found);
    found
}

fn gather(root: &Value, spot: Spot<'_>, place: &str, found: &mut BTreeSet<String>) {
    let below = |key: &str| if place.is_empty() { key.to_owned() } else { format!("{place}.{key}") };
    for shape in spot.resolved(root).shapes(root) {
        let any_key = shape.part("additionalProperties").map(|inner| ("*", inner));
        for (key, inner) in shape.fields().into_iter().chain(any_key) {
            gather(root, inner, &below(key), found);
            found.insert(below(key));
        }
        if shape.kind == "array" {
            found.insert(below("[]"));
            shape.part("items").into_iter().for_each(|item| gather(root, item, &below("[]"), found));
        }
        if shape.kind.starts_with('"') {
            found.insert(below(shape.kind.trim_matches('"')));
        }
    }
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn word(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// A key as JSON pointers have it.
fn escaped(key: &str) -> String {
    key.replace('~', "~0").replace('/', "~1")
}
