//! Builds an example flow from a catalog's template, for commands that have no rows.

use super::{
    Template,
    flow::{FlowTemplate, Shape},
    place::FieldKind,
};
use crate::{
    catalog::CatalogDocument,
    flow::{Spec, spec::SpecProblem},
    load::{recovery::are_nested, tree::Value},
};

/// The flow that a template produces when each placeholder is filled with its default or with a sample value.
#[derive(Debug)]
pub struct SampleFlow {
    /// The flow.
    pub spec: Spec,
    /// The fields that are filled from rows, such as `source.tcp.address`, each with the value that it has in `spec`.
    pub from_rows: Vec<(String, String)>,
}

impl SampleFlow {
    /// Builds an example flow for each of a catalog's templates, in order.
    ///
    /// # Errors
    /// Fails if a template is invalid, or if the sample values do not make a valid flow.
    pub fn all(catalog: &CatalogDocument) -> Result<Vec<SampleFlow>, Vec<SpecProblem>> {
        Template::new(catalog)?.flows.into_iter().map(SampleFlow::of).collect()
    }

    fn of(mut template: FlowTemplate) -> Result<SampleFlow, Vec<SpecProblem>> {
        let rejected = template.sample_spec().err().unwrap_or_default();
        let mut from_rows = Vec::new();
        let is_websocket = template.parts.iter().any(|part| part.path == "source.websocket.url");
        for part in &mut template.parts {
            let Shape::Slot(slot) = &mut part.shape else { continue };
            let is_rejected = rejected.iter().any(|it| are_nested(&it.path, &part.path));
            // A parameter can be invalid only as the start of the source's URL.
            if is_rejected && part.path.starts_with("params.") {
                slot.sample = if is_websocket { "wss://host/" } else { "https://host/" };
            }
            let mut value = slot.fill(None).ok().flatten().unwrap_or_default();
            // No window is valid if the mode is `overlap` by default.
            if is_rejected && part.path == "continuity.window" {
                part.shape = Shape::Fixed(Value::Null);
                continue;
            }
            if is_rejected && let Some(valid) = stand_in(&part.path, slot.place) {
                value = valid;
                part.shape = Shape::Fixed(Value::Text(value.clone()));
            }
            from_rows.push((part.path.clone(), value));
        }
        let located =
            |all: Vec<SpecProblem>| Vec::from_iter(all.iter().map(|it| template.problem(&it.path, &it.message)));
        Ok(SampleFlow { spec: template.sample_spec().map_err(located)?, from_rows })
    }
}

impl FlowTemplate {
    fn sample_spec(&self) -> Result<Spec, Vec<SpecProblem>> {
        self.document(None).map_err(|problem| vec![problem])?.check()
    }
}

/// Returns a valid value for a field whose syntax the template's generic sample value does not satisfy.
fn stand_in(path: &str, place: FieldKind) -> Option<String> {
    let value = match (path.split('.').collect::<Vec<_>>().as_slice(), place) {
        (["sink", "mongodb", ..], FieldKind::Connection) => Some("mongodb://host/database"),
        (_, FieldKind::Connection) => Some("postgres://host/database"),
        (["source", _, "address"], _) => Some("host:1"),
        (["supervision", "on_lease_loss"], _) => Some("ride_through"),
        (["sink", _, "table" | "collection"], _) => Some("records"),
        (["sink", _, "tables" | "collections", index, "table" | "collection"], _) => {
            return Some(format!("records_{index}"));
        }
        (["sink", key, "tables" | "collections", _, rest @ ..], _) => {
            return stand_in(&format!("sink.{key}.{}", rest.join(".")), place);
        }
        (["codec", _, "position" | "each"] | ["codec", _, "position", "at" | "session"], _)
        | (["sink", _, "columns" | "fields", _] | ["sink", _, "columns" | "fields", _, "at"], _) => Some("/field"),
        _ => None,
    };
    value.map(str::to_owned)
}
