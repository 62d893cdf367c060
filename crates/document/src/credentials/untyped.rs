//! Marks the credentials that are written in a template, or in a flow document that is read like one.

use indexmap::IndexMap;

use super::names::is_credential_name;
use crate::{catalog::TemplateValue, flow::spec::Value};

/// Marks the fixed text of each header that is named like a credential.
pub(crate) fn mark_headers(value: &mut TemplateValue) {
    match value {
        TemplateValue::Scalar(_) => (),
        TemplateValue::List(items) => items.iter_mut().for_each(mark_headers),
        TemplateValue::Map(entries) => {
            for (key, inner) in entries {
                match (key.as_str(), inner) {
                    ("headers", TemplateValue::Map(headers)) => {
                        headers.iter_mut().filter(|(name, _)| is_credential_name(name)).for_each(|(_, it)| mark(it));
                    }
                    // A saved value may be named `headers`, and come from a `cookie`.
                    ("save", _) => (),
                    (_, inner) => mark_headers(inner),
                }
            }
        }
    }
}

/// Marks the fixed text of each parameter of `flow` that `is_credential`.
pub(crate) fn mark_params(flow: &mut TemplateValue, is_credential: impl Fn(&str) -> bool) {
    if let TemplateValue::Map(fields) = flow
        && let Some(TemplateValue::Map(params)) = fields.get_mut("params")
    {
        params.iter_mut().filter(|(name, _)| is_credential(name)).for_each(|(_, param)| mark(param));
    }
}

/// Turns `TEXT` or `{ text: TEXT }` into `{ value: TEXT }`, unless it may have a placeholder or would be trimmed.
fn mark(value: &mut TemplateValue) {
    if let fixed @ TemplateValue::Scalar(Value::Text(text)) = value.get("text").unwrap_or(value)
        && !text.is_empty()
        && !text.contains('{')
        && text == text.trim()
    {
        *value = TemplateValue::Map(IndexMap::from([("value".to_owned(), fixed.clone())]));
    }
}
