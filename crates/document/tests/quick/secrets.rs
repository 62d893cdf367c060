//! Checks that every secret that the schema of a flow document allows is found by the connector that owns it. A secret
//! that is not found would be stored in plain text, and shown by the API.

use serde_json::{Map, Value, json};
use tenure_document::{
    catalog::TemplateValue,
    flow::{
        Document,
        spec::{HasSecrets, Secret},
    },
};

const PASSWORD: &str = "correct-horse";

/// Builds instances of the types of a JSON Schema.
struct Instances(Value);

impl Instances {
    fn resolve<'s>(&'s self, node: &'s Value) -> (&'s str, &'s Value) {
        match node["$ref"].as_str().and_then(|reference| reference.strip_prefix("#/$defs/")) {
            Some(name) => (name, &self.0["$defs"][name]),
            None => ("", node),
        }
    }

    /// Returns the smallest value of a type.
    fn smallest(&self, node: &Value) -> Value {
        let (_, node) = self.resolve(node);
        if let Some(first) = alternatives(node).first() {
            return self.smallest(first);
        }
        if let Some(value) = node.get("const").or(node["enum"].get(0)) {
            return value.clone();
        }
        match node["type"].as_str().or(node["type"][0].as_str()) {
            Some("object") => Value::Object(self.required(node)),
            Some("array") => json!([]),
            Some("boolean") => json!(false),
            Some("integer" | "number") => json!(1),
            // This string is also a valid ID and a valid duration.
            _ => json!("1s"),
        }
    }

    fn required(&self, object: &Value) -> Map<String, Value> {
        let keys = object["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
        keys.map(|key| (key.to_owned(), self.smallest(&object["properties"][key]))).collect()
    }

    /// Returns one value of a type for each place in which the type can hold a secret.
    fn with_a_secret(&self, node: &Value) -> Vec<Value> {
        let (name, node) = self.resolve(node);
        if name == "Secret" {
            return vec![json!({ "value": PASSWORD })];
        }
        let mut all: Vec<Value> = alternatives(node).iter().flat_map(|it| self.with_a_secret(it)).collect();
        let fields = node["properties"].as_object().into_iter().flatten().map(|(key, field)| (key.as_str(), field));
        for (key, field) in fields.chain(node.get("additionalProperties").map(|field| ("key", field))) {
            for value in self.with_a_secret(field) {
                let mut object = self.required(node);
                object.insert(key.to_owned(), value);
                all.push(object.into());
            }
        }
        all.extend(node.get("items").into_iter().flat_map(|item| self.with_a_secret(item)).map(|item| json!([item])));
        all
    }
}

fn alternatives(node: &Value) -> &[Value] {
    node.get("oneOf").or(node.get("anyOf")).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

#[test]
fn every_secret_field_in_the_schema_is_redacted_when_a_document_is_shown() {
    let instances = Instances(schemars::schema_for!(Document).to_value());
    let documents = instances.with_a_secret(&instances.0);
    assert!(documents.iter().any(|json| json["source"]["ingest"]["token"]["value"] == PASSWORD), "{documents:?}");
    assert!(documents.iter().any(|json| json["params"]["key"]["hmac"]["key"]["value"] == PASSWORD), "{documents:?}");
    for json in documents {
        let document: Document = serde_json::from_value(json.clone()).unwrap_or_else(|error| panic!("{json}: {error}"));
        let shown = serde_json::to_string(&document.hidden()).unwrap();
        assert!(!shown.contains(PASSWORD), "the connector's visit_secrets misses the secret in {json}");
        let template: TemplateValue = serde_json::from_value(json.clone()).unwrap();
        let shown = serde_json::to_string(&template.hidden()).unwrap();
        assert!(!shown.contains(PASSWORD), "the connector's secret_fields miss the secret in {json}");
        let is_resolved = document.source_secrets().iter().any(|(_, it)| *it == Secret::Value(PASSWORD.to_owned()));
        // Each request of a backfill has a document of its own.
        let is_elsewhere = ["sink", "backfill"].iter().any(|section| json[section].to_string().contains(PASSWORD));
        assert_eq!(is_resolved, !is_elsewhere, "{json}");
    }
}
