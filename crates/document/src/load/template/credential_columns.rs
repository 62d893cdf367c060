//! Finds the columns that hold credentials, whether or not the catalog lists them in `secrets`.

use super::{
    Template,
    flow::{FlowTemplate, Shape},
    place::FieldKind,
    row::is_within,
    slot::{self, Slot},
};
use crate::{
    catalog::CatalogDocument,
    credentials::{KnownParams, Secrecy, has_credential, is_credential_name, mark_headers, mark_params},
    flow::{Document, spec::HIDDEN},
};

/// What a catalog's templates do with its columns.
#[derive(Debug, Default)]
pub(super) struct CredentialColumns {
    /// The columns that fill a credential on their own.
    filling: Vec<String>,
    /// The columns that fill a visible field, such as the ID or a label. Sealing them would hide nothing.
    shown: Vec<String>,
    /// `None` if documents are not marked.
    params: Option<KnownParams>,
}

impl CredentialColumns {
    pub(super) fn of(flows: &[FlowTemplate]) -> CredentialColumns {
        let mut found = CredentialColumns::default();
        for flow in flows {
            let sample = flow.document(None).ok();
            let credentials = sample.as_ref().map(Document::params_for_credentials).unwrap_or_default();
            for (param, slot) in slots(flow) {
                let columns = Vec::from_iter(slot::columns(&slot.pieces).map(str::to_owned));
                let is_credential = match (param, slot.place) {
                    (Some(name), _) => credentials.contains(name),
                    (None, FieldKind::Secret) => true,
                    (None, FieldKind::Connection) => slot.pieces.len() == 1,
                    (None, FieldKind::Id | FieldKind::Param | FieldKind::Item | FieldKind::Plain) => {
                        found.shown.extend(columns);
                        continue;
                    }
                };
                if is_credential && columns.len() == 1 {
                    found.filling.extend(columns);
                }
            }
        }
        // A stored flow does not say which template has made it, so all templates must agree on each parameter.
        let mut params = KnownParams::default();
        for (name, slot) in flows.iter().flat_map(slots).filter_map(|(param, slot)| Some((param?, slot))) {
            let own = slot::columns(&slot.pieces).map(|column| found.secrecy(column)).max().unwrap_or(Secrecy::Unknown);
            let known = params.0.entry(name.to_owned()).or_insert(own);
            *known = own.max(*known);
        }
        CredentialColumns { params: Some(params), ..found }
    }

    fn secrecy(&self, column: &str) -> Secrecy {
        let is_among = |columns: &[String]| columns.iter().any(|other| is_within(column, other));
        if is_among(&self.shown) {
            Secrecy::Public
        } else if is_credential_name(column) || is_among(&self.filling) {
            Secrecy::Credential
        } else {
            Secrecy::Unknown
        }
    }

    pub(super) fn contains(&self, column: &str) -> bool {
        self.secrecy(column) == Secrecy::Credential
    }

    /// Marks the credentials of a row's flow.
    pub(super) fn mark(&self, document: Document) -> Document {
        self.params.as_ref().and_then(|known| document.with_credentials_marked(known)).unwrap_or(document)
    }
}

/// Returns the values that are filled from a row, each with the name of the parameter whose text it is.
fn slots(flow: &FlowTemplate) -> impl Iterator<Item = (Option<&str>, &Slot)> {
    flow.parts.iter().filter_map(|part| {
        let Shape::Slot(slot) = &part.shape else { return None };
        let name = part.path.strip_prefix("params.").and_then(|rest| match slot.place {
            FieldKind::Param => Some(rest),
            FieldKind::Plain => rest.strip_suffix(".text").filter(|name| !name.contains('.')),
            FieldKind::Id | FieldKind::Item | FieldKind::Secret | FieldKind::Connection => None,
        });
        Some((name, slot))
    })
}

/// Hides each URL with a credential that an error message quotes.
pub(super) fn without_credentials(message: &str) -> String {
    let parts = message.split('"').enumerate();
    Vec::from_iter(parts.map(|(at, part)| if at % 2 == 1 && has_credential(part) { HIDDEN } else { part })).join("\"")
}

impl Template {
    /// Returns what a catalog knows about the parameters of its flows. Its secrets should be unsealed, because they may
    /// contain placeholders.
    pub fn known_params(catalog: &CatalogDocument) -> KnownParams {
        Template::parse(catalog).0.credentials.params.unwrap_or_default()
    }

    /// Returns a template whose flows have only the secrets that the catalog declares.
    #[must_use]
    pub fn without_marks(mut self) -> Template {
        self.credentials.params = None;
        self
    }
}

impl CatalogDocument {
    /// Returns this catalog with the credentials marked that are written in its templates, or `None` if there are none.
    pub fn with_credentials_marked(&self) -> Option<CatalogDocument> {
        let (template, _) = Template::parse(self);
        let samples = Vec::from_iter(template.flows.iter().filter_map(|flow| flow.document(None).ok()));
        let samples = Vec::from_iter(samples.into_iter().map(|sample| template.credentials.mark(sample)));
        let is_credential = |name: &str| {
            let mut params = samples.iter().filter_map(|sample| sample.params.get(name)).peekable();
            params.peek().is_some() && params.all(|param| param.plain().is_none())
        };
        let mut marked = self.clone();
        for flow in marked.templates.iter_mut().map(|choice| &mut choice.flow).chain([&mut marked.flow]) {
            mark_headers(flow);
            mark_params(flow, is_credential);
        }
        Some(marked).filter(|marked| marked != self)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::catalog::BadRow;

    /// Returns a catalog without `secrets`, whose template has these `fields`.
    fn catalog(fields: Value) -> CatalogDocument {
        let mut flow = json!({ "id": "c.${id}", "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} },
                               "sink": { "stdout": {} } });
        flow.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        serde_json::from_value(json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": flow })).unwrap()
    }

    fn filled(catalog: &CatalogDocument, row: &str) -> Result<Value, BadRow> {
        let template = Template::new(catalog).unwrap();
        template.fill(1, serde_json::from_str(row).unwrap()).next().unwrap().map(|flow| json!(flow))
    }

    #[test]
    fn a_column_that_is_named_like_a_credential_or_fills_one_is_a_secret_in_every_parameter() {
        let catalog = catalog(json!({
            "params": { "a": "${api_key}", "b": { "text": "${x}" }, "c": "x-${x}", "d": "${y}",
                        "e": { "value": "${y}" }, "f": "${symbol}" },
            "source": { "http": { "url": "http://h/{a}/{c}/{d}/{f}", "headers": { "Authorization": "Bearer {b}" } } },
        }));
        let flow = filled(&catalog, r#"{"id": 1, "api_key": 7.0, "x": "x", "y": "y", "symbol": "s"}"#).unwrap();
        let secret = |text: &str| json!({ "value": text });
        let expected = json!({ "a": secret("7"), "b": secret("x"), "c": secret("x-x"), "d": secret("y"),
                               "e": secret("y"), "f": { "text": "s" } });
        assert_eq!(flow["params"], expected);
    }

    #[test]
    fn a_column_named_key_stays_plain_if_the_flow_shows_or_stores_it() {
        let stored = json!({ "sqlite": { "path": "f", "table": "t", "columns": { "c": { "param": "key" } } } });
        for (field, value) in [
            ("id", json!("c.${key}")),
            ("labels", json!({ "customer": "${key}" })),
            ("source", json!({ "tcp": { "address": "${key}:1" } })),
            ("source", json!({ "http": { "url": "http://{key}.example/" } })),
            ("sink", stored),
        ] {
            let catalog = catalog(json!({ "params": { "key": "${key}" }, field: value }));
            let flow = filled(&catalog, r#"{"id": 1, "key": "k"}"#).unwrap();
            assert_eq!(flow["params"]["key"], json!({ "text": "k" }), "{field}");
        }
        let flow = filled(&catalog(json!({ "params": { "key": "${key}" } })), r#"{"id": 1, "key": ["k"]}"#).unwrap();
        assert_eq!(flow["params"]["key"], json!(["k"]));
    }

    #[test]
    fn the_error_for_a_bad_row_quotes_no_credential() {
        let mut catalog = catalog(json!({ "params": { "u": "${url}" }, "source": { "websocket": { "url": "{u}" } } }));
        for url in ["ftp://me:MARKER@h/", "h/?token=MARKER"] {
            let why = filled(&catalog, &json!({ "id": 1, "url": url }).to_string()).unwrap_err().why;
            assert!(why.contains(r#""***" must start with ws://"#) && !why.contains("MARKER"), "{why}");
        }
        catalog.templates = serde_json::from_value(json!([{ "where": { "token": "t" }, "flow": {} }])).unwrap();
        let why = filled(&catalog, r#"{"id": 1, "token": "MARKER"}"#).unwrap_err().why;
        assert!(why.contains("(token is a secret)"), "{why}");
    }

    #[test]
    fn marking_the_credentials_in_a_template_leaves_its_flows_unchanged() {
        let catalog = catalog(json!({
            "params": { "token": "MARKER", "key": "${key}", "region": "eu" },
            "source": { "http": { "url": "http://h/{token}/{key}/{region}", "headers": { "X-Api-Key": "MARKER" } } },
        }));
        let (marked, row) = (catalog.with_credentials_marked().unwrap(), r#"{"id": 1, "key": "k"}"#);
        assert_eq!(json!(marked).to_string().matches(r#"{"value":"#).count(), 2);
        assert_eq!(json!(marked).to_string().matches(r#"{"value":"MARKER"}"#).count(), 2);
        assert_eq!(filled(&marked, row).unwrap(), filled(&catalog, row).unwrap());
        assert_eq!(marked.with_credentials_marked(), None);
    }
}
