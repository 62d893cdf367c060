//! Tracks which parts of a flow document each release of Tenure can read.
//!
//! The schema rejects unknown fields, and a node skips any store record that it cannot read. If a document used a field
//! that an older node does not know, the flow would stop on that node. Such a document is therefore rejected while the
//! older node is in the cluster. Only consecutive releases share a cluster, so the lists of additions hold only what
//! the previous release cannot read.

use std::{fmt, sync::LazyLock};

use serde::Serialize;
use serde_json::Value;

pub use crate::version::Release;
use crate::{
    catalog::CatalogDocument,
    flow::{
        Document,
        spec::{Additions, Codec, Sink, Source},
    },
    id::NodeName,
};

/// The additions to flow documents that do not belong to one source, codec or sink.
const ADDED: Additions = &[];

/// The additions to the fields of a catalog document itself. Its templates are checked like flow documents.
pub const ADDED_TO_CATALOGS: Additions = &[];

/// All [additions](Additions) to flow documents, oldest first. Each connector lists its own.
pub static LATER: LazyLock<Vec<(&str, Release)>> = LazyLock::new(|| {
    let connectors = [Source::ALL, Codec::ALL, Sink::ALL].into_iter().flatten().map(|info| info.added);
    let mut all: Vec<_> = connectors.chain([ADDED]).flatten().copied().collect();
    all.sort_by_key(|(place, since)| (*since, *place));
    all
});

/// Maximum number of nodes listed in an error message.
const MAX_LISTED_NODES: usize = 3;

/// A part of a document that some nodes cannot read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unread {
    /// The path of the unreadable part of the document, such as `sink.sqlite.on_conflict`.
    pub place: &'static str,
    /// The first release that can read this part of the document.
    pub since: Release,
    /// The nodes that cannot read this part of the document, each with its Tenure version. Never empty.
    pub nodes: Vec<(NodeName, String)>,
}

/// Returns the first part of the document that any of `nodes` (name and version) cannot read, together with those
/// nodes. Returns `None` if every node can read the entire document.
pub fn unread<'n>(document: &Document, nodes: impl Iterator<Item = (&'n NodeName, &'n str)>) -> Option<Unread> {
    unread_among(&LATER, document, nodes)
}

/// Returns the first part of a catalog that any of `nodes` cannot read. Every server must be able to read
/// the catalog, because any of them may have to process it. Sealed values in the template are not inspected, so pass
/// the document with its secrets decrypted where possible.
pub fn unread_catalog<'n>(
    document: &CatalogDocument,
    nodes: impl Iterator<Item = (&'n NodeName, &'n str)>,
) -> Option<Unread> {
    unread_catalog_among(&LATER, document, nodes)
}

/// Like [`unread_catalog`], for the given `additions` to flow documents.
pub fn unread_catalog_among<'n>(
    additions: Additions,
    document: &CatalogDocument,
    nodes: impl Iterator<Item = (&'n NodeName, &'n str)>,
) -> Option<Unread> {
    let nodes = Vec::from_iter(nodes);
    let in_templates = || document.flows().iter().find_map(|flow| unread_among(additions, flow, nodes.iter().copied()));
    unread_among(ADDED_TO_CATALOGS, document, nodes.iter().copied()).or_else(in_templates)
}

/// Like [`unread`], for the given `additions`, and for either a document or a template.
fn unread_among<'n>(
    additions: Additions,
    document: &impl Serialize,
    nodes: impl Iterator<Item = (&'n NodeName, &'n str)>,
) -> Option<Unread> {
    let nodes: Vec<_> = nodes.map(|(node, version)| (node, version, Release::of(version))).collect();
    let oldest = nodes.iter().map(|(.., release)| *release).min()?;
    let (place, since) = *used(additions, document, oldest).first()?;
    let older = nodes.into_iter().filter(|(.., release)| *release < since);
    Some(Unread { place, since, nodes: older.map(|(node, version, _)| (node.clone(), version.to_owned())).collect() })
}

/// Returns the oldest release that can read the entire document, given the `additions`. As a shortcut, returns
/// `Release::default()` if the document uses nothing newer than the release `known`.
pub fn needed_among(additions: Additions, document: &Document, known: Release) -> Release {
    used(additions, document, known).into_iter().map(|(_, since)| since).max().unwrap_or_default()
}

/// Returns the additions that the document uses and that are newer than the release `known`. Skips inspecting the
/// document if nothing has been added since that release.
fn used(additions: Additions, document: &impl Serialize, known: Release) -> Vec<(&'static str, Release)> {
    let mut places: Vec<_> = additions.iter().copied().filter(|(_, since)| *since > known).collect();
    if !places.is_empty() {
        // A document is plain data with string keys, so serialising it to memory cannot fail.
        let json = serde_json::to_value(document).expect("a flow document always serialises to JSON");
        places.retain(|(place, _)| is_there(&json, place));
    }
    places
}

/// True if a document or a template uses the addition `place`.
fn is_there(value: &Value, place: &str) -> bool {
    let (key, rest) = place.split_once('.').map_or((place, None), |(key, rest)| (key, Some(rest)));
    let goes_on = |inner: &Value| rest.is_none_or(|rest| is_there(inner, rest));
    match value {
        Value::Object(map) if key == "*" => map.values().any(goes_on),
        Value::Object(map) => map.get(key).is_some_and(goes_on),
        Value::String(text) => rest.is_none() && text == key,
        Value::Array(items) => key == "[]" && (rest.is_none() || items.iter().any(goes_on)),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

impl fmt::Display for Unread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named =
            self.nodes.iter().take(MAX_LISTED_NODES).map(|(node, version)| format!("{node} (release {version})"));
        f.write_str(&named.collect::<Vec<_>>().join(", "))?;
        if self.nodes.len() > MAX_LISTED_NODES {
            write!(f, " and {} more", self.nodes.len() - MAX_LISTED_NODES)?;
        }
        let place = self.place.trim_end_matches(".[]").replace(".[]", "[]");
        write!(f, " cannot read {place}, which was added in release {}", self.since)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Existing fields, listed as if they were new.
    const ADDITIONS: Additions = &[
        ("sink.sqlite.on_conflict", Release(1, 2, 0)),
        ("sink.sqlite.empty_as_null", Release(1, 2, 0)),
        ("sink.*.columns.*.type.jsonb", Release(1, 3, 0)),
        ("source.tcp.answers.[].then", Release(1, 3, 0)),
    ];

    fn document(sink: Value) -> Document {
        serde_json::from_value(json!({
            "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "ndjson": { "position": "/seq" } },
            "sink": sink }))
        .unwrap()
    }

    fn sqlite(more: Value) -> Document {
        let mut sink = json!({ "path": "x.db", "table": "t", "columns": { "on_conflict": "/empty_as_null" } });
        sink.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        document(json!({ "sqlite": sink }))
    }

    fn refused(document: &impl Serialize, versions: &[&str]) -> Option<String> {
        let names: Vec<NodeName> = (1..=versions.len()).map(|n| NodeName::new(&format!("n{n}")).unwrap()).collect();
        unread_among(ADDITIONS, document, names.iter().zip(versions.iter().copied())).map(|unread| unread.to_string())
    }

    #[test]
    fn the_compatibility_error_names_the_older_node_and_the_unsupported_field() {
        let skips = sqlite(json!({ "on_conflict": "skip" }));
        let message = refused(&skips, &["1.2.0", "1.1.0"]).unwrap();
        assert_eq!(message, "n2 (release 1.1.0) cannot read sink.sqlite.on_conflict, which was added in release 1.2.0");
        assert_eq!(refused(&skips, &["1.2.0", "1.2.1", "1.10.0", "2.0.0"]), None);
    }

    #[test]
    fn a_new_value_of_an_old_field_is_refused() {
        let typed = |name: &str| sqlite(json!({ "columns": { "d": { "at": "/d", "type": name } } }));
        let message = refused(&typed("jsonb"), &["1.2.0"]).unwrap();
        assert!(message.contains("cannot read sink.*.columns.*.type.jsonb,"), "{message}");
        assert_eq!(refused(&typed("text"), &["1.2.0"]), None);
    }

    fn refusal_of_source(source: Value) -> Option<String> {
        let mut flow = sqlite(json!({}));
        flow.source = serde_json::from_value(source).unwrap();
        refused(&flow, &["1.2.0"])
    }

    #[test]
    fn a_new_field_is_found_in_any_item_of_a_list() {
        let (old, new) = (json!({ "to": { "at": "/ping" } }), json!({ "to": { "at": "/id" }, "then": "store" }));
        let refusal = |answers: Value| refusal_of_source(json!({ "tcp": { "address": "h:1", "answers": answers } }));
        assert!(refusal(json!([old, new])).unwrap().contains("cannot read source.tcp.answers[].then,"));
        assert_eq!(refusal(json!([old])), None);
    }

    #[test]
    fn a_catalog_needs_the_release_that_added_the_fields_in_its_template() {
        let flow = json!({ "sink": { "sqlite": { "on_conflict": "${rule}" } } });
        let catalog = json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": flow });
        let template = serde_json::from_value::<CatalogDocument>(catalog).unwrap().flow;
        assert!(refused(&template, &["1.1.0"]).unwrap().contains("sink.sqlite.on_conflict"));
        assert_eq!(refused(&template, &["1.2.0"]), None);
    }

    #[test]
    fn a_document_without_new_fields_is_accepted_for_nodes_of_any_release() {
        assert_eq!(refused(&sqlite(json!({})), &["1.1.0", ""]), None);
        // Explicit default values are not serialised, so they do not count as new fields.
        assert_eq!(refused(&sqlite(json!({ "empty_as_null": false, "on_conflict": null })), &["1.1.0"]), None);
    }

    #[test]
    fn an_unparsable_version_counts_as_the_oldest_release() {
        let skips = sqlite(json!({ "on_conflict": "update" }));
        for odd in ["", "simulated", "1.2", "1.2.0.1", "1.2-rc1", "1.2.0-", "+1.2.0", "1.02.0", "1.2.x", "1.2.99999"] {
            assert_eq!(Release::of(odd), Release::default(), "{odd:?}");
            assert!(refused(&skips, &[odd]).is_some(), "{odd:?}");
        }
    }

    #[test]
    fn a_release_candidate_counts_as_its_release() {
        let skips = sqlite(json!({ "on_conflict": "skip" }));
        for version in ["1.2.0-rc1", "1.2.0-rc.1", "1.2.0-alpha-2", "1.2.0+g585f761", "1.2.0-rc1+build.5"] {
            assert_eq!(Release::of(version), Release(1, 2, 0), "{version}");
            assert_eq!(refused(&skips, &[version]), None, "{version}");
        }
        assert!(refused(&skips, &["1.1.0-rc1"]).unwrap().starts_with("n1 (release 1.1.0-rc1) cannot read"));
    }

    #[test]
    fn a_document_requires_the_release_that_introduced_its_newest_field() {
        let both = sqlite(json!({ "on_conflict": "skip", "columns": { "d": { "at": "/d", "type": "jsonb" } } }));
        assert_eq!(needed_among(ADDITIONS, &both, Release::default()), Release(1, 3, 0));
        assert_eq!(needed_among(ADDITIONS, &both, Release(1, 3, 0)), Release::default());
        assert_eq!(needed_among(ADDITIONS, &sqlite(json!({})), Release::default()), Release::default());
    }

    #[test]
    fn the_compatibility_error_lists_at_most_three_older_nodes() {
        let message = refused(&sqlite(json!({ "on_conflict": "skip" })), &["1.1.0"; 5]).unwrap();
        assert!(
            message.starts_with("n1 (release 1.1.0), n2 (release 1.1.0), n3 (release 1.1.0) and 2 more "),
            "{message}"
        );
    }

    #[test]
    fn a_field_path_with_a_wildcard_or_a_value_matches_the_expected_fields() {
        let json = serde_json::to_value(sqlite(json!({}))).unwrap();
        let has = |place: &str| is_there(&json, place);
        for there in ["sink.sqlite", "sink.sqlite.columns.*", "sink.*.path", "codec.ndjson.position./seq"] {
            assert!(has(there), "{there}");
        }
        for absent in ["sink.postgres", "path", "sink.sqlite.path.x", "codec.ndjson.position./seq.x", "sink.*.*.at"] {
            assert!(!has(absent), "{absent}");
        }
    }

    #[test]
    fn a_new_field_is_found_in_any_template_of_a_catalog() {
        let templates = json!([{ "flow": {} }, { "flow": { "sink": { "sqlite": { "on_conflict": "skip" } } } }]);
        let catalog =
            json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": {}, "templates": templates });
        let (catalog, node) = (serde_json::from_value(catalog).unwrap(), NodeName::new("n1").unwrap());
        let unread = unread_catalog_among(ADDITIONS, &catalog, [(&node, "1.1.0")].into_iter());
        assert_eq!(unread.map(|it| it.place), Some("sink.sqlite.on_conflict"));
    }
}
