//! The entries of a catalog's `templates`, from which each row selects one.

use std::{borrow::Cow, collections::BTreeMap};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CatalogDocument, TemplateValue};
use crate::flow::spec::{SpecProblem, Values};

/// Maximum number of entries in `templates`. Each one is validated as a complete flow document.
const MAX_TEMPLATES: usize = 32;
/// The fields of a flow that an entry adds to. It replaces any other field.
const MERGED_FIELDS: [&str; 2] = ["labels", "params"];

/// The part of the template that applies only to some rows.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TemplateChoice {
    /// The rows that use this entry, for example `{ protocol: tcp }`. It is written like the catalog's own `where`.
    /// Default: all rows that match no earlier entry.
    #[serde(rename = "where", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub only: BTreeMap<String, Values>,
    /// Fields of the flow document, except `id`. `labels` and `params` are added to those of the catalog's `flow`. Any
    /// other field, such as `source`, replaces the one in the catalog's `flow`.
    #[schemars(with = "BTreeMap<String, serde_json::Value>")]
    pub flow: TemplateValue,
}

impl TemplateChoice {
    /// Returns the paths of the fields that this entry sets, such as `source` and `params.key`.
    pub fn fields(&self) -> Vec<String> {
        let TemplateValue::Map(fields) = &self.flow else { return Vec::new() };
        let paths = |(field, value): (&String, &TemplateValue)| match value {
            TemplateValue::Map(added) if MERGED_FIELDS.contains(&field.as_str()) => {
                Vec::from_iter(added.keys().map(|key| format!("{field}.{key}")))
            }
            _ => vec![field.clone()],
        };
        fields.iter().flat_map(paths).collect()
    }

    fn applied_to(&self, shared: &TemplateValue) -> TemplateValue {
        let mut complete = shared.clone();
        if let (TemplateValue::Map(all), TemplateValue::Map(own)) = (&mut complete, &self.flow) {
            for (field, value) in own {
                match (all.get_mut(field), value) {
                    (Some(TemplateValue::Map(known)), TemplateValue::Map(added))
                        if MERGED_FIELDS.contains(&field.as_str()) =>
                    {
                        known.extend(added.clone());
                    }
                    _ => drop(all.insert(field.clone(), value.clone())),
                }
            }
        }
        complete
    }
}

impl CatalogDocument {
    /// Returns the complete template for each entry of `templates`, or just `flow` if there are no entries.
    pub fn flows(&self) -> Vec<Cow<'_, TemplateValue>> {
        if self.templates.is_empty() {
            return vec![Cow::Borrowed(&self.flow)];
        }
        self.templates.iter().take(MAX_TEMPLATES).map(|choice| Cow::Owned(choice.applied_to(&self.flow))).collect()
    }

    pub(super) fn problems_of_choices(&self) -> Vec<SpecProblem> {
        if self.templates.len() > MAX_TEMPLATES {
            let message = format!("has more than {MAX_TEMPLATES} entries; divide the rows between several catalogs");
            return vec![SpecProblem { path: "templates".to_owned(), message }];
        }
        let mut all = Vec::new();
        for (index, choice) in self.templates.iter().enumerate() {
            let mut add = |field: &str, message: &str| {
                all.push(SpecProblem { path: format!("templates.{index}{field}"), message: message.to_owned() });
            };
            if choice.only.is_empty() && index + 1 < self.templates.len() {
                add("", "matches every row, so the later entries are never used; add `where`, or move it to the end");
            }
            if !matches!(choice.flow, TemplateValue::Map(_)) {
                add(".flow", "must be a mapping with fields of a flow, such as `source`");
            }
            if choice.flow.get("id").is_some() {
                add(".flow.id", "a row must keep its ID when it selects another template; set `id` only in `flow`");
            }
        }
        all
    }
}
