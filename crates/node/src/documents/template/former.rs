//! Computes the flow that release 0.2.0 built from a catalog row. That release parsed some values differently: it read
//! `007` in YAML as 7, and left `101.0` in CSV unchanged. The same row may therefore now produce a different flow ID or
//! table name.
//!
//! A flow's stored position is tied to its ID and its table name. An existing flow therefore keeps its old ID and table
//! name.

use serde_json::{Value, value::RawValue};
use tenure_document::{catalog::RowFormat, flow::Document};

use super::Template;

impl Template {
    /// Returns the flow that release 0.2.0 built from this row, if that release read any of its values differently.
    pub fn former_flow(&self, json: &RawValue, format: Option<RowFormat>) -> Option<Document> {
        let former: fn(&Value) -> Option<Value> = match format.filter(|_| self.each.is_none())? {
            RowFormat::Csv if json.get().contains(".0") => as_in_csv,
            RowFormat::Yaml => as_in_yaml,
            RowFormat::Csv | RowFormat::Json | RowFormat::Ndjson => return None,
        };
        let mut row: Value = serde_json::from_str(json.get()).ok()?;
        replace(&mut row, former).then_some(())?;
        let row = serde_json::value::to_raw_value(&row).ok()?;
        self.fill(0, &row).next()?.ok()
    }
}

/// Replaces each scalar that release 0.2.0 read differently. Returns whether any was replaced.
fn replace(value: &mut Value, former: fn(&Value) -> Option<Value>) -> bool {
    let any = |found: bool, inner: &mut Value| replace(inner, former) || found;
    match value {
        Value::Array(items) => items.iter_mut().fold(false, any),
        Value::Object(members) => members.values_mut().fold(false, any),
        single => former(single).map(|before| *single = before).is_some(),
    }
}

/// Converts a floating-point number back to text, because release 0.2.0 read every CSV cell as text.
fn as_in_csv(value: &Value) -> Option<Value> {
    value.is_f64().then(|| value.to_string().into())
}

/// Converts text that looks like a number or a boolean (such as `True`) to that type, as release 0.2.0 did for YAML.
fn as_in_yaml(value: &Value) -> Option<Value> {
    let text = value.as_str().filter(|text| text.len() <= 64)?;
    let may_differ = text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c))
        || ["True", "TRUE", "False", "FALSE"].contains(&text);
    may_differ.then(|| serde_saphyr::from_str::<Value>(text).ok())?.filter(|it| it.is_number() || it.is_boolean())
}
