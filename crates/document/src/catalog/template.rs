//! A flow document template. Its placeholders are not filled in yet, so its values are untyped.

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use super::TemplatePiece;
use crate::flow::spec::{Codec, HasSecrets, Sealed, Secret, Sink, Source, Value};

/// The paths within a parameter that can hold a secret. Sources and sinks list their own.
const PARAM_SECRETS: [&[&str]; 5] =
    [&[], &["oauth2", "client_id"], &["oauth2", "client_secret"], &["oauth2", "refresh_token"], &["hmac", "key"]];

/// A template, or a part of one. Keys keep their order, because it determines the order of a table's columns.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum TemplateValue {
    /// A scalar value.
    Scalar(Value),
    /// A list.
    List(Vec<TemplateValue>),
    /// A mapping.
    Map(IndexMap<String, TemplateValue>),
}

impl TemplateValue {
    /// Returns the value under `key`, if this is a mapping.
    pub fn get(&self, key: &str) -> Option<&TemplateValue> {
        if let TemplateValue::Map(entries) = self { entries.get(key) } else { None }
    }

    /// True if switching from the `former` template to this one leaves every valid flow ID unchanged. Adding
    /// `lower(..)` to the ID changes nothing, because valid IDs are already in lower case. Removing `lower(..)` can
    /// change IDs.
    pub fn keeps_ids_of(&self, former: &TemplateValue) -> bool {
        let pieces = |template: &TemplateValue| template.get("id")?.pieces();
        match (pieces(former), pieces(self)) {
            (Some(old), Some(new)) => {
                old.len() == new.len() && old.iter().zip(&new).all(|(old, new)| old == new || old.lowered() == *new)
            }
            _ => former.get("id") == self.get("id"),
        }
    }

    fn pieces(&self) -> Option<Vec<TemplatePiece>> {
        if let TemplateValue::Scalar(Value::Text(text)) = self { TemplatePiece::parse(text).ok() } else { None }
    }

    fn change_at(&mut self, place: &[&str], change: &mut dyn FnMut(&mut Secret)) {
        if let (TemplateValue::List(items), ["*", rest @ ..]) = (&mut *self, place) {
            return items.iter_mut().for_each(|item| item.change_at(rest, change));
        }
        let TemplateValue::Map(entries) = self else { return };
        if let [first, rest @ ..] = place {
            let matching = entries.iter_mut().filter(|(key, _)| *first == "*" || first == key);
            return matching.for_each(|(_, value)| value.change_at(rest, change));
        }
        let Some((key, TemplateValue::Scalar(Value::Text(text)))) = entries.first() else { return };
        let mut secret = match key.as_str() {
            "value" => Secret::Value(text.clone()),
            "sealed" => Secret::Sealed(Sealed(text.clone())),
            _ => return,
        };
        change(&mut secret);
        let (key, text) = match secret {
            Secret::Env(name) => ("env", name),
            Secret::File(path) => ("file", path),
            Secret::Value(text) => ("value", text),
            Secret::Sealed(Sealed(text)) => ("sealed", text),
        };
        *entries = IndexMap::from([(key.to_owned(), TemplateValue::Scalar(Value::Text(text)))]);
    }
}

impl HasSecrets for TemplateValue {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        for path in PARAM_SECRETS {
            self.change_at(&[&["params", "*"], path].concat(), change);
        }
        self.change_at(&["source", "login", "*", "request", "headers", "*"], change);
        let sections = [(&["source"][..], Source::ALL), (&["codec"], Codec::ALL), (&["sink"], Sink::ALL)];
        let of_backfill = [(&["backfill"][..], Source::ALL), (&["backfill", "codec"], Codec::ALL)];
        for (section, connectors) in sections.into_iter().chain(of_backfill) {
            for (key, path) in connectors.iter().flat_map(|info| info.secret_fields.iter().map(|path| (info.key, path)))
            {
                self.change_at(&[section, &[key], &Vec::from_iter(path.split('.'))].concat(), change);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::Document;

    #[test]
    fn the_only_allowed_change_to_an_id_template_is_adding_the_lower_function() {
        let with_id = |id: &str| serde_json::from_value::<TemplateValue>(serde_json::json!({ "id": id })).unwrap();
        for (old, new, is_kept) in [
            ("c.${a}.${b|x}", "c.${lower(a)}.${lower(b)|x}", true),
            ("c.${lower(a)}", "c.${lower(a)}", true),
            ("c.${lower(a)}", "c.${a}", false),
            ("c.${a}", "c.${lower(b)}", false),
            ("c.${a}", "d.${lower(a)}", false),
            ("c.${a}", "c.${lower(a)}.x", false),
            ("c.${a|x}", "c.${lower(a)|y}", false),
        ] {
            assert_eq!(with_id(new).keeps_ids_of(&with_id(old)), is_kept, "{old} to {new}");
        }
    }

    #[test]
    fn a_template_hides_the_same_secrets_as_a_flow_document() {
        let text = r#"{"id": "a", "labels": {"value": "shown"}, "params": {"key": {"value": "MARKER"}},
            "source": {"websocket": {"url": "ws://h/", "headers": {"x-key": {"value": "MARKER"}}}},
            "codec": {"lines": {}}, "sink": {"postgres": {"url": {"value": "MARKER"}, "table": "t"}}}"#;
        let flow: Document = serde_json::from_str(text).unwrap();
        let shown = serde_json::to_value(serde_json::from_str::<TemplateValue>(text).unwrap().hidden()).unwrap();
        assert_eq!(shown, serde_json::to_value(flow.hidden()).unwrap());
        assert!(!format!("{shown} {flow:?}").contains("MARKER") && shown["labels"]["value"] == "shown");
    }
}
