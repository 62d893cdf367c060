//! The flow that release 0.2.0 made of a row. It read `007` in YAML as 7, and kept `101.0` in CSV as it was. A position
//! belongs to an id and a table, so a flow that runs under the former ones keeps them.

use serde_json::{Value, value::RawValue};
use tenure_core::{catalog::RowFormat, flow::Document};

use super::Template;

impl Template {
    /// That flow, if 0.2.0 read one of the row's values differently.
    pub fn former_flow(&self, json: &RawValue, format: Option<RowFormat>) -> Option<Document> {
        let former: fn(&Value) -> Option<Value> = match format? {
            RowFormat::Csv if json.get().contains(".0") => as_in_csv,
            RowFormat::Yaml => as_in_yaml,
            RowFormat::Csv | RowFormat::Json | RowFormat::Ndjson => return None,
        };
        let mut row: Value = serde_json::from_str(json.get()).ok()?;
        replace(&mut row, former).then_some(())?;
        self.fill(0, &serde_json::value::to_raw_value(&row).ok()?)?.ok()
    }
}

/// Replaces each single value that has a former reading. True if there was one.
fn replace(value: &mut Value, former: fn(&Value) -> Option<Value>) -> bool {
    let any = |found: bool, inner: &mut Value| replace(inner, former) || found;
    match value {
        Value::Array(items) => items.iter_mut().fold(false, any),
        Value::Object(members) => members.values_mut().fold(false, any),
        single => former(single).map(|before| *single = before).is_some(),
    }
}

/// Every cell was a text.
fn as_in_csv(value: &Value) -> Option<Value> {
    value.is_f64().then(|| value.to_string().into())
}

/// What a YAML library makes of a text that may be a number, or `True`.
fn as_in_yaml(value: &Value) -> Option<Value> {
    let text = value.as_str().filter(|text| text.len() <= 64)?;
    let may_differ = text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c))
        || ["True", "TRUE", "False", "FALSE"].contains(&text);
    may_differ.then(|| serde_saphyr::from_str::<Value>(text).ok())?.filter(|it| it.is_number() || it.is_boolean())
}
