//! Lists the fields in which two documents differ.

use serde::Serialize;
use serde_json::Value;
use tenure_document::{
    catalog::CatalogDocument,
    flow::spec::{HIDDEN, HasSecrets},
};

use super::{Catalog, ChangedFields, EarlierVersion};

/// A field that differs between two documents.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FieldChange {
    /// The field's path, such as `sink.postgres.table`.
    pub field: String,
    /// The old value, or `None` if the field is new. Secrets are hidden.
    pub old: Option<Value>,
    /// The new value, or `None` if the field is removed. Secrets are hidden.
    pub new: Option<Value>,
}

/// A part of a document, as it is stored and as it may be shown.
#[derive(Clone, Copy)]
struct Part<'v> {
    stored: &'v Value,
    shown: &'v Value,
}

impl<'v> Part<'v> {
    fn is_secret(self) -> bool {
        self.shown.get("sealed").is_some_and(|value| value == HIDDEN)
    }

    fn keys(self) -> Option<impl Iterator<Item = &'v String>> {
        self.shown.as_object().filter(|_| !self.is_secret()).map(|members| members.keys())
    }

    fn get(self, key: &str) -> Option<Part<'v>> {
        Some(Part { stored: self.stored.get(key)?, shown: self.shown.get(key)? })
    }
}

impl FieldChange {
    /// Compares two documents whose secrets are sealed with the same key, so that equal secrets look alike.
    pub fn between<D: HasSecrets + Serialize>(old: &D, new: &D) -> Vec<FieldChange> {
        let json = |document: &D| serde_json::to_value(document).unwrap_or_default();
        let [old, old_shown, new, new_shown] = [old, &old.hidden(), new, &new.hidden()].map(json);
        let (old, new) = (Part { stored: &old, shown: &old_shown }, Part { stored: &new, shown: &new_shown });
        let mut changes = Vec::new();
        compare("", Some(old), Some(new), &mut changes);
        changes
    }
}

/// Returns the fields of flows that a rollback to `target` restores: those that any later version has changed.
pub fn restored_fields(catalog: &Catalog, target: &EarlierVersion) -> ChangedFields {
    let later = catalog.earlier.iter().filter(|it| it.version.number > target.version.number).map(|it| &it.document);
    let (later, old) = (later.chain([&catalog.document]), &target.document);
    let has_same_rows = |new: &CatalogDocument| {
        (&new.from, &new.each, &new.secrets) == (&old.from, &old.each, &old.secrets)
            && new.templates.iter().map(|it| &it.only).eq(old.templates.iter().map(|it| &it.only))
    };
    // Another list, or another choice of templates, can change any field.
    if !later.clone().all(has_same_rows) {
        return ChangedFields::default();
    }
    let old = for_each_template(old);
    let pairs = later.flat_map(|new| old.iter().zip(for_each_template(new)));
    let changes = pairs.flat_map(|(old, new)| FieldChange::between(old, &new));
    // The catalog's own settings stay in the set, because an empty set would mean all fields.
    ChangedFields::of(changes.map(|it| it.field.strip_prefix("flow.").unwrap_or(&it.field).to_owned()))
}

/// Returns a copy of the catalog for each of its templates, in which `flow` is the complete template.
fn for_each_template(document: &CatalogDocument) -> Vec<CatalogDocument> {
    let shared = CatalogDocument { templates: Vec::new(), ..document.clone() };
    document.flows().into_iter().map(|flow| CatalogDocument { flow: flow.into_owned(), ..shared.clone() }).collect()
}

fn compare(path: &str, old: Option<Part<'_>>, new: Option<Part<'_>>, changes: &mut Vec<FieldChange>) {
    if old.map(|it| it.stored) == new.map(|it| it.stored) {
        return;
    }
    if let (Some(old), Some(new)) = (old, new)
        && let (Some(old_keys), Some(new_keys)) = (old.keys(), new.keys())
    {
        for key in old_keys.chain(new_keys.filter(|key| old.get(key).is_none())) {
            let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
            compare(&path, old.get(key), new.get(key), changes);
        }
        return;
    }
    // A value that becomes a secret, or stops being one, is probably the same text on both sides.
    let is_secret = [old, new].into_iter().flatten().any(Part::is_secret);
    let is_reference = |value: &Value| value.get("env").or(value.get("file")).is_some();
    let shown =
        |part: Part<'_>| if is_secret && !is_reference(part.shown) { HIDDEN.into() } else { part.shown.clone() };
    changes.push(FieldChange { field: path.to_owned(), old: old.map(shown), new: new.map(shown) });
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tenure_document::flow::Document;

    use super::*;
    use crate::catalog::{CatalogSync, Stamp};

    fn diff(old: &Value, new: &Value) -> Value {
        let document = |params: &Value| -> Document {
            let mut document = json!({
                "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} }, "sink": { "stdout": {} },
            });
            params.as_object().unwrap().iter().for_each(|(key, value)| document[key] = value.clone());
            serde_json::from_value(document).unwrap()
        };
        let changes = FieldChange::between(&document(old), &document(new));
        changes.into_iter().map(|it| json!([it.field, it.old, it.new])).collect()
    }

    #[test]
    fn a_diff_lists_each_changed_added_and_removed_field() {
        let old = json!({ "labels": { "a": "1", "b": "2" } });
        let new = json!({ "labels": { "b": "2", "c": "3" }, "source": { "tcp": { "address": "h:2" } } });
        let wanted = json!([["labels.a", "1", null], ["labels.c", null, "3"], ["source.tcp.address", "h:1", "h:2"]]);
        assert_eq!(diff(&old, &new), wanted);
        assert_eq!(diff(&new, &new), json!([]));
    }

    #[test]
    fn a_rollback_restores_the_fields_of_every_later_version_unless_the_list_has_changed() {
        let restored = |versions: &[(&str, &str, &str)]| {
            let mut documents = versions.iter().map(|(list, table, hello)| {
                let flow = json!({ "sink": { "sqlite": { "table": table } }, "source": { "tcp": { "hello": hello } } });
                serde_json::from_value(json!({ "catalog": "c", "from": { "exec": { "name": list } }, "flow": flow }))
                    .unwrap()
            });
            let first = Catalog::new(documents.next().unwrap(), None);
            let catalog =
                documents.fold(first, |it, next| it.replaced(next, &CatalogSync::default(), Stamp::default(), None));
            json!(restored_fields(&catalog, &catalog.earlier[0]))
        };
        let wanted = json!(["sink.sqlite.table", "source.tcp.hello"]);
        assert_eq!(restored(&[("x", "t", "a"), ("x", "u", "a"), ("x", "t", "b")]), wanted);
        assert_eq!(restored(&[("x", "t", "a"), ("y", "u", "a")]), json!([]));
    }

    #[test]
    fn a_diff_shows_that_a_secret_has_changed_but_never_its_value() {
        let key = |value: Value| json!({ "params": { "key": value } });
        let (one, two) = (key(json!({ "value": "MARKER1" })), key(json!({ "sealed": "MARKER2" })));
        assert_eq!(diff(&one, &two), json!([["params.key", "***", "***"]]));
        assert_eq!(diff(&key(json!("MARKER1")), &one), json!([["params.key", "***", "***"]]));
        assert_eq!(diff(&one, &key(json!({ "env": "KEY" }))), json!([["params.key", "***", { "env": "KEY" }]]));
        assert!(!diff(&json!({}), &one).to_string().contains("MARKER"));
    }

    #[test]
    fn a_rollback_restores_the_fields_that_have_changed_in_any_template() {
        let document = |protocol: &str, hello: &str| -> CatalogDocument {
            let tcp = json!({ "flow": { "source": { "tcp": { "hello": hello } } } });
            let templates = json!([{ "where": { "protocol": protocol }, "flow": {} }, tcp]);
            let catalog =
                json!({ "catalog": "c", "from": { "exec": { "name": "x" } }, "flow": {}, "templates": templates });
            serde_json::from_value(catalog).unwrap()
        };
        let restored = |next| {
            let first = Catalog::new(document("ws", "a"), None);
            let catalog = first.replaced(next, &CatalogSync::default(), Stamp::default(), None);
            json!(restored_fields(&catalog, &catalog.earlier[0]))
        };
        assert_eq!(restored(document("ws", "b")), json!(["source.tcp.hello"]));
        assert_eq!(restored(document("wss", "b")), json!([]));
    }
}
