//! The parts of a document that describe its source's messages. They stay with buffered messages when an edit changes the
//! source, because the new document was written for other input.

use std::collections::BTreeMap;

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use super::{Codec, Column, Document, Each, Param, Spec, Table, Text, Values};

/// A document's codec, and where its tables get their values. It contains no secrets. The spool stores it as JSON, so
/// every later release must be able to read it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct InputFormat {
    codec: Codec,
    tables: Vec<TableInput>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct TableInput {
    name: String,
    columns: IndexMap<String, Column>,
    conditions: BTreeMap<String, Values>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    each: Option<Each>,
}

impl InputFormat {
    /// Returns the format that a document expects.
    pub fn of(Document { codec, sink, .. }: &Document) -> InputFormat {
        let input = |Table { name, columns, .. }: Table<'_>, conditions, each| TableInput {
            name: name.to_owned(),
            columns: columns.clone(),
            conditions,
            each,
        };
        let routes = sink.routes().map(|route| input(route.table, route.conditions.clone(), route.each.cloned()));
        let tables = sink.table().map(|table| input(table, BTreeMap::new(), None)).into_iter().chain(routes).collect();
        let mut codec = Codec::clone(codec);
        // The messages are already redacted, and the setting has a secret.
        if let Codec::Ndjson(json) = &mut codec {
            json.redact = None;
        }
        InputFormat { codec, tables }
    }

    /// Makes `document` read this format. Its tables and the names of their columns remain.
    fn apply(&self, document: &mut Document) {
        document.codec = self.codec.clone();
        // Its pointer was written for the new input, and old records say nothing about the lag of the new source.
        document.supervision.lag = None;
        let names = Vec::from_iter(document.sink.table_names().map(str::to_owned));
        let (has_routes, sink) = (document.sink.has_routes(), document.sink.settings_mut());
        for (index, name) in names.iter().enumerate() {
            let same = self.tables.iter().find(|table| table.name == *name);
            // An unknown table may be one of the old tables under a new name.
            let candidates = same.map_or(&self.tables[..], std::slice::from_ref);
            let columns = if has_routes { sink.routed_columns_mut(index) } else { sink.columns_mut() };
            for (name, column) in columns.into_iter().flat_map(|columns| columns.iter_mut()) {
                if let Some(old) = candidates.iter().find_map(|table| table.columns.get(name)) {
                    column.clone_from(old);
                }
            }
            let renamed =
                self.tables.get(index).filter(|old| self.tables.len() == names.len() && !names.contains(&old.name));
            if let Some(((each, conditions), old)) = sink.routed_selection_mut(index).zip(same.or(renamed)) {
                each.clone_from(&old.each);
                if same.is_some() {
                    conditions.clone_from(&old.conditions);
                }
            }
        }
    }
}

impl Spec {
    /// Returns the document for decoding the input of an earlier connection, or `None` if this document does that. `params`
    /// has the values that the connection's columns stored, and `format` is present if its source was another one.
    ///
    /// The result produces rows for this document's sink. It is not validated, and suits only a decoder.
    pub fn for_earlier_input<'p>(
        &self,
        params: impl IntoIterator<Item = (&'p str, &'p str)>,
        format: Option<&InputFormat>,
    ) -> Option<Spec> {
        let mut document = self.document.clone();
        for (name, value) in params {
            if document.params.get(name).and_then(Param::plain) != Some(value) {
                document.params.insert(name.to_owned(), Text::Plain(value.to_owned()).into());
            }
        }
        if let Some(format) = format.filter(|format| **format != InputFormat::of(self)) {
            format.apply(&mut document);
        }
        (document != self.document).then_some(Spec { document, on_lease_loss: self.on_lease_loss })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn flow(sink: &Value) -> Spec {
        let mut flow = json!({ "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "ndjson": {} } });
        flow["sink"]["sqlite"] = sink.clone();
        flow["sink"]["sqlite"]["path"] = json!("x");
        serde_json::from_str::<Document>(&flow.to_string()).unwrap().check().unwrap()
    }

    fn assert_merged(old: &Value, new: &Value, expected: &Value) {
        let stored = serde_json::to_string(&InputFormat::of(&flow(old))).unwrap();
        let merged = flow(new).for_earlier_input([], Some(&serde_json::from_str(&stored).unwrap()));
        assert_eq!(merged, (expected != new).then(|| flow(expected)));
    }

    #[test]
    fn old_input_keeps_its_pointers_in_a_renamed_table() {
        let old = json!({ "table": "t", "columns": { "at": { "at": "/t", "epoch": "ms" }, "removed": "/r" } });
        let new = json!({ "table": "u", "columns": { "added": "/a", "at": "/time" } });
        let expected = json!({ "table": "u", "columns": { "added": "/a", "at": { "at": "/t", "epoch": "ms" } } });
        assert_merged(&old, &new, &expected);
        assert_merged(&old, &old, &old);
    }

    #[test]
    fn old_input_keeps_the_steps_of_a_listed_table() {
        let sink = |name, each| json!({ "tables": [{ "table": name, "each": each, "columns": { "id": "../id" } }] });
        for name in ["t", "renamed"] {
            assert_merged(&sink("t", "/items"), &sink(name, "/lines"), &sink(name, "/items"));
        }
    }

    #[test]
    fn old_input_keeps_the_conditions_and_the_pointers_of_each_listed_table() {
        let table = |name, kind, columns| json!({ "table": name, "where": { "/type": kind }, "columns": columns });
        let quotes = table("quotes", "q", json!({ "price": "/bid", "size": "/bid_size" }));
        let old = json!({ "tables": [quotes, table("trades", "t", json!({ "price": "/p" }))] });
        let new = json!({ "tables": [table("trades", "trade", json!({ "price": "/price", "size": "/size" }))] });
        assert_merged(
            &old,
            &new,
            &json!({ "tables": [table("trades", "t", json!({ "price": "/p", "size": "/size" }))] }),
        );
    }
}
