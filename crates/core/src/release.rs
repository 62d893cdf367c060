//! Tracks which parts of a flow document each release of Tenure can read.
//!
//! The schema rejects unknown fields, and a node skips any store record that it cannot read. If a document used a field
//! that an older node does not know, the flow would stop on that node. Such a document is therefore rejected while the
//! older node is in the cluster.

use std::{fmt, sync::LazyLock};

use serde_json::Value;

pub use crate::version::Release;
use crate::{
    catalog_document::{CatalogDocument, RowSource},
    flow::{
        Document,
        spec::{Additions, Codec, Column, PatternSummary, Sink, Source, TimeFormat},
    },
    id::NodeName,
};

/// The additions to flow documents that do not belong to one source, codec, sink or column.
const ADDED: Additions = &[
    ("codec.csv.position.order.consecutive", Release(0, 4, 0)),
    ("codec.ndjson.position.order.consecutive", Release(0, 4, 0)),
    ("codec.regex.position.order.consecutive", Release(0, 4, 0)),
    ("continuity", Release(0, 4, 0)),
    ("params.*.env", Release(0, 2, 0)),
    ("params.*.file", Release(0, 2, 0)),
    ("params.*.hmac", Release(0, 3, 0)),
    ("params.*.oauth2", Release(0, 3, 0)),
    ("params.*.oauth2.client_auth.private_key_jwt", Release(0, 4, 0)),
    ("params.*.oauth2.key_id", Release(0, 4, 0)),
    ("params.*.oauth2.tls_ca.~env:", Release(0, 4, 0)),
    ("params.*.sealed", Release(0, 2, 0)),
    ("params.*.text", Release(0, 2, 0)),
    ("params.*.value", Release(0, 2, 0)),
    ("sink.*.tls_ca.~env:", Release(0, 4, 0)),
    ("source.*.tls_ca.~env:", Release(0, 4, 0)),
    ("source.*.tls_cert.~env:", Release(0, 4, 0)),
    ("source.*.tls_key.~env:", Release(0, 4, 0)),
    ("source.finite", Release(0, 2, 0)),
    ("source.login", Release(0, 4, 0)),
    ("supervision.lag", Release(0, 4, 0)),
    ("supervision.reconnect", Release(0, 2, 0)),
];

/// All [additions](Additions) to flow documents since the first release, oldest first. Each connector lists its own.
pub static LATER: LazyLock<Vec<(&str, Release)>> = LazyLock::new(|| {
    let connectors = [Source::ALL, Codec::ALL, Sink::ALL].into_iter().flatten().map(|info| info.added);
    let mut all: Vec<_> = connectors.chain([Column::ADDED, ADDED]).flatten().copied().collect();
    all.sort_by_key(|(place, since)| (*since, place.contains(" with "), *place));
    all
});

/// The patterns that release 0.3.0 knows, each with the name of the syntax that it rejects there.
const PATTERNS: [(&str, &str); 2] = [
    ("/codec/regex/pattern", "the syntax of a character class in codec.regex.pattern"),
    ("/codec/regex/ignore", "the syntax of a character class in codec.regex.ignore"),
];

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
    let nodes: Vec<_> = nodes.map(|(node, version)| (node, version, Release::of(version))).collect();
    let oldest = nodes.iter().map(|(.., release)| *release).min()?;
    let (place, since) = *used(document, oldest).first()?;
    let older = nodes.into_iter().filter(|(.., release)| *release < since);
    Some(Unread { place, since, nodes: older.map(|(node, version, _)| (node.clone(), version.to_owned())).collect() })
}

/// Returns the nodes that do not support catalogs, if there are any.
pub fn unread_catalogs<'n>(nodes: impl Iterator<Item = (&'n NodeName, &'n str)>) -> Option<Unread> {
    unread_since("catalogs", Release(0, 2, 0), nodes)
}

/// Returns the first part of a catalog that any of `nodes` cannot read. Every server must be able to read the catalog,
/// because any of them may have to process it. Sealed values in the template are not inspected, so pass the document
/// with its secrets decrypted where possible.
pub fn unread_catalog<'n>(
    document: &CatalogDocument,
    nodes: impl Iterator<Item = (&'n NodeName, &'n str)>,
) -> Option<Unread> {
    let nodes: Vec<_> = nodes.collect();
    let oldest = nodes.iter().map(|(_, version)| Release::of(version)).min()?;
    unread_catalogs(nodes.iter().copied()).or_else(|| {
        let (place, since) = catalog_addition(document, oldest)?;
        unread_since(place, since, nodes.iter().copied())
    })
}

/// Returns the first part of a catalog that is newer than the release `known`.
fn catalog_addition(document: &CatalogDocument, known: Release) -> Option<(&'static str, Release)> {
    let since = Release(0, 3, 0);
    let place = match &document.from {
        _ if known >= since => None,
        RowSource::DynamoDb(from) if from.role_arn.is_some() => Some("from.dynamodb.role_arn"),
        RowSource::MySql(_) => Some("from.mysql"),
        RowSource::Http(from) if from.paged.is_some() => Some("from.http.paged"),
        _ => document.flow.uses_lower().then_some("`lower` in a template"),
    };
    place.map(|place| (place, since)).or_else(|| {
        let mut later = LATER.iter().copied().filter(|(_, added)| *added > known).peekable();
        later.peek()?;
        let template = serde_json::to_value(&document.flow).ok()?;
        later.find(|(place, _)| is_used(&template, place)).or_else(|| syntax_addition(&template, known))
    })
}

pub(crate) fn unread_since<'n>(
    place: &'static str,
    since: Release,
    nodes: impl Iterator<Item = (&'n NodeName, &'n str)>,
) -> Option<Unread> {
    let older = nodes.filter(|(_, version)| Release::of(version) < since);
    let nodes: Vec<_> = older.map(|(node, version)| (node.clone(), version.to_owned())).collect();
    (!nodes.is_empty()).then_some(Unread { place, since, nodes })
}

/// Returns the oldest release that can read the entire document. As a shortcut, returns `Release::default()` if the
/// document uses nothing newer than the release `known`.
pub fn needed(document: &Document, known: Release) -> Release {
    used(document, known).into_iter().map(|(_, since)| since).max().unwrap_or_default()
}

/// Returns the document's features that are newer than the release `known`. Skips inspecting the document if no feature
/// has been added since that release.
fn used(document: &Document, known: Release) -> Vec<(&'static str, Release)> {
    let mut places: Vec<_> = LATER.iter().copied().filter(|(_, since)| *since > known).collect();
    if !places.is_empty() {
        // A document is plain data with string keys, so serialising it to memory cannot fail.
        let json = serde_json::to_value(document).expect("a flow document always serialises to JSON");
        places.retain(|(place, _)| is_used(&json, place));
        places.extend(syntax_addition(&json, known));
    }
    // `LATER` cannot describe these additions: `{now}`, for example, is not new if a parameter has that name.
    if known < Release(0, 3, 0) {
        places.extend(document.placeholder_since_0_3().map(|placeholder| (placeholder, Release(0, 3, 0))));
    }
    places
}

/// Returns the first pattern or time format of a document or a template that the release `known` rejects.
fn syntax_addition(json: &Value, known: Release) -> Option<(&'static str, Release)> {
    let since = Release(0, 4, 0);
    let sinks = json["sink"].as_object().into_iter().flat_map(|sinks| sinks.values());
    let columns = sinks.flat_map(|sink| [&sink["columns"], &sink["fields"]]).filter_map(Value::as_object).flatten();
    let mut formats = columns.filter_map(|(_, column)| column["format"].as_str());
    let lacks_year = known < since && formats.any(TimeFormat::lacks_year);
    lacks_year.then_some(("a column's `format` without a year", since)).or_else(|| pattern_addition(json, known))
}

/// Returns the first pattern of a document or a template that the release `known` rejects.
///
/// Release 0.3.0 also limits `\w`, `\b` and `(?i)` to ASCII, but they do not count as additions. Stored flows use them,
/// and would be moved to the first upgraded node, while their catalogs would stop until the last one is upgraded.
fn pattern_addition(json: &Value, known: Release) -> Option<(&'static str, Release)> {
    let since = Release(0, 4, 0);
    let is_new = |pointer: &str| {
        let pattern = json.pointer(pointer).and_then(Value::as_str);
        pattern.is_some_and(|pattern| PatternSummary::of(pattern).is_ok_and(|it| it.has_class_since_0_4))
    };
    PATTERNS.into_iter().find(|(pointer, _)| known < since && is_new(pointer)).map(|(_, place)| (place, since))
}

/// True if a document or a template uses the addition `place`.
fn is_used(json: &Value, place: &str) -> bool {
    place.split(" with ").all(|place| is_there(json, place))
}

fn is_there(value: &Value, place: &str) -> bool {
    let parts = place.split_once('.').filter(|_| !place.starts_with('~'));
    let (key, rest) = parts.map_or((place, None), |(key, rest)| (key, Some(rest)));
    let goes_on = |inner: &Value| rest.is_none_or(|rest| is_there(inner, rest));
    match value {
        Value::Object(map) if key == "*" => map.values().any(goes_on),
        Value::Object(map) => map.get(key).is_some_and(goes_on),
        Value::String(text) => rest.is_none() && key.strip_prefix('~').map_or(text == key, |part| text.contains(part)),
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
        match place.split_once(".~") {
            Some((place, text)) => write!(f, " cannot read {text:?} in {place}")?,
            None => write!(f, " cannot read {place}")?,
        }
        write!(f, ", which was added in release {}", self.since)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_time_zone_and_a_format_without_a_year_require_release_0_4_0() {
        for (column, minor) in [
            (json!({ "at": "/t", "format": "%F %T" }), 3),
            (json!({ "at": "/t", "format": "%b %e %T" }), 4),
            (json!({ "at": "/t", "time_zone": "Asia/Tokyo" }), 4),
        ] {
            let flow = document(json!({ "sqlite": { "path": "f", "table": "t", "columns": { "t": column } } }));
            assert_eq!(needed(&flow, Release::default()), Release(0, minor, 0), "{column}");
        }
    }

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

    fn refused(document: &Document, versions: &[&str]) -> Option<String> {
        let names: Vec<NodeName> = (1..=versions.len()).map(|n| NodeName::new(&format!("n{n}")).unwrap()).collect();
        unread(document, names.iter().zip(versions.iter().copied())).map(|unread| unread.to_string())
    }

    #[test]
    fn the_compatibility_error_names_the_older_node_and_the_unsupported_field() {
        let skips = sqlite(json!({ "on_conflict": "skip" }));
        let message = refused(&skips, &["0.2.0", "0.1.0"]).unwrap();
        assert_eq!(message, "n2 (release 0.1.0) cannot read sink.sqlite.on_conflict, which was added in release 0.2.0");
        assert_eq!(refused(&skips, &["0.2.0", "0.2.1", "0.10.0", "1.0.0"]), None);
        let url = json!({ "env": "PG" });
        let empty = document(json!({ "postgres": { "url": url, "table": "t", "empty_as_null": true } }));
        assert!(refused(&empty, &["0.1.0"]).unwrap().contains("sink.postgres.empty_as_null"));
    }

    #[test]
    fn new_column_options_and_types_need_release_0_3_0() {
        for column in [
            json!({ "at": "/d", "date_order": "dmy" }),
            json!({ "at": "/d", "type": "text[]" }),
            json!({ "at": "/d", "type": "public.mood" }),
        ] {
            let document = sqlite(json!({ "columns": { "d": column } }));
            assert!(refused(&document, &["0.2.0"]).is_some() && refused(&document, &["0.3.0"]).is_none(), "{column}");
        }
        assert_eq!(refused(&sqlite(json!({ "columns": { "d": { "at": "/d", "type": "text" } } })), &["0.2.0"]), None);
    }

    #[test]
    fn the_consecutive_position_order_needs_release_0_4_0() {
        for (kind, mut settings) in [("ndjson", json!({})), ("csv", json!({})), ("regex", json!({ "pattern": "." }))] {
            settings["position"] = json!({ "at": "/n", "order": "consecutive" });
            let mut flow = sqlite(json!({}));
            flow.codec = serde_json::from_value(json!({ kind: settings })).unwrap();
            assert!(refused(&flow, &["0.3.0"]).is_some() && refused(&flow, &["0.4.0"]).is_none(), "{kind}");
        }
    }

    #[test]
    fn a_pattern_needs_release_0_4_0_only_if_release_0_3_0_rejects_its_syntax() {
        let node = NodeName::new("n1").unwrap();
        let is_refused = |settings: Value, version: &str| {
            let (mut flow, codec) = (sqlite(json!({})), json!({ "regex": settings }));
            flow.codec = serde_json::from_value(codec.clone()).unwrap();
            let catalog = json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": { "codec": codec } });
            let catalog = unread_catalog(&serde_json::from_value(catalog).unwrap(), [(&node, version)].into_iter());
            assert_eq!(catalog.map(|it| it.to_string()), refused(&flow, &[version]));
            assert_eq!(needed(&flow, Release::of(version)) == Release(0, 4, 0), refused(&flow, &[version]).is_some());
            refused(&flow, &[version]).is_some()
        };
        for new in [r"\pL", r"[\P{Greek}]", "[a&&b]", "[a-z--b]", "[a~~b]", "[a[bc]]", r"(?i)[\x41-\x5a]"] {
            for settings in [json!({ "pattern": new }), json!({ "pattern": ".", "ignore": new })] {
                assert!(is_refused(settings.clone(), "0.3.0") && !is_refused(settings, "0.4.0"), "{new}");
            }
        }
        for old in [r"(?i)\<\w+\b[a-z]", r"(?-u).", r"\\p", "[[:alpha:]&~-]", r"[\x41-\x5a]"] {
            assert!(!is_refused(json!({ "pattern": old, "ignore": old }), "0.3.0"), "{old}");
        }
    }

    #[test]
    fn a_certificate_in_a_variable_needs_release_0_4_0() {
        let flow = |ca: &str| document(json!({ "http": { "url": "https://h", "tls_ca": ca } }));
        assert!(refused(&flow("env:CA"), &["0.3.0"]).is_some() && refused(&flow("env:CA"), &["0.4.0"]).is_none());
        assert_eq!(refused(&flow("ca.pem"), &["0.3.0"]), None);
    }

    #[test]
    fn an_http_sink_without_chunked_encoding_needs_release_0_4_0() {
        let flow = |chunked: bool| document(json!({ "http": { "url": "https://h", "chunked": chunked } }));
        let message = refused(&flow(false), &["0.4.0", "0.3.0"]).unwrap();
        assert_eq!(message, "n2 (release 0.3.0) cannot read sink.http.chunked, which was added in release 0.4.0");
        assert_eq!((refused(&flow(false), &["0.4.0"]), refused(&flow(true), &["0.3.0"])), (None, None));
    }

    #[test]
    fn the_new_settings_of_conversations_need_release_0_4_0() {
        let old = json!({ "to": { "at": "/ping" } });
        for (settings, place) in [
            (json!({ "answers": [old, { "to": { "match": "a" } }] }), "answers[].to.match"),
            (json!({ "hello": [{ "send": "a" }, { "expect": { "match": "a" } }] }), "hello[].expect.match"),
            (json!({ "answers": [{ "to": { "at": "/id" }, "then": "store" }] }), "answers[].then"),
            (json!({ "keepalive": { "every": "9s", "timeout": "5s" } }), "keepalive.timeout"),
            (json!({ "hello": [{ "expect": { "at": "", "save": { "a": "" } } }] }), "hello[].expect.save"),
            (json!({ "hello": [{ "request": { "url": "http://h" } }] }), "hello[].request"),
        ] {
            let (mut flow, mut source) = (sqlite(json!({})), json!({ "tcp": settings }));
            source["tcp"]["address"] = json!("h:1");
            flow.source = serde_json::from_value(source).unwrap();
            assert!(refused(&flow, &["0.3.0"]).unwrap().contains(place), "{place}");
            assert_eq!(refused(&flow, &["0.4.0"]), None);
        }
    }

    #[test]
    fn a_lag_limit_needs_release_0_4_0() {
        let mut flow = sqlite(json!({}));
        flow.supervision = serde_json::from_value(json!({ "lag": { "at": "/ts", "max": "1m" } })).unwrap();
        assert!(refused(&flow, &["0.3.0"]).is_some() && refused(&flow, &["0.4.0"]).is_none());
    }

    #[test]
    fn continuity_needs_release_0_4_0_in_a_flow_and_in_a_catalog() {
        let mut flow = sqlite(json!({}));
        flow.continuity = serde_json::from_value(json!({ "mode": "overlap" })).unwrap();
        let message = refused(&flow, &["0.4.0", "0.3.0"]).unwrap();
        assert_eq!(message, "n2 (release 0.3.0) cannot read continuity, which was added in release 0.4.0");
        assert_eq!(refused(&flow, &["0.4.0"]), None);

        let template = json!({ "continuity": { "mode": "${mode}" } });
        let catalog = json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": template });
        let catalog: CatalogDocument = serde_json::from_value(catalog).unwrap();
        let node = NodeName::new("n1").unwrap();
        let place = |version: &str| unread_catalog(&catalog, [(&node, version)].into_iter()).map(|it| it.place);
        assert_eq!((place("0.3.0"), place("0.4.0")), (Some("continuity"), None));
    }

    #[test]
    fn a_finite_http_source_needs_release_0_3_0() {
        let refusal = |source: Value| {
            let flow = json!({ "id": "a", "source": source, "codec": { "lines": {} }, "sink": { "stdout": {} } });
            refused(&serde_json::from_value(flow).unwrap(), &["0.2.0"])
        };
        assert_eq!(
            refusal(json!({ "http": { "url": "http://h" }, "finite": true })).unwrap(),
            "n1 (release 0.2.0) cannot read source.finite with source.http, which was added in release 0.3.0"
        );
        assert_eq!(refusal(json!({ "http": { "url": "http://h" } })), None);
        assert_eq!(refusal(json!({ "exec": { "name": "x" }, "finite": true })), None);
    }

    #[test]
    fn a_catalog_with_a_role_arn_or_the_lower_function_needs_release_0_3_0() {
        let node = NodeName::new("n1").unwrap();
        let unread = |role: Option<&str>, label: &str, version: &str| {
            let from = json!({ "dynamodb": { "table": "t", "role_arn": role } });
            let catalog = json!({ "catalog": "c", "from": from, "flow": { "labels": { "l": label } } });
            unread_catalog(&serde_json::from_value(catalog).unwrap(), [(&node, version)].into_iter()).map(|it| it.place)
        };
        assert_eq!(unread(Some("arn"), "${a}", "0.2.0"), Some("from.dynamodb.role_arn"));
        assert_eq!(unread(None, "${lower(a)}", "0.2.0"), Some("`lower` in a template"));
        assert_eq!(unread(None, "$${lower(a)}", "0.2.0"), None);
        assert_eq!(unread(None, "${a}", "0.1.0"), Some("catalogs"));
        assert_eq!(unread(Some("arn"), "${lower(a)}", "0.3.0"), None);
    }

    #[test]
    fn a_catalog_needs_the_release_that_added_the_fields_in_its_template() {
        let node = NodeName::new("n1").unwrap();
        let unread = |codec: Value, version: &str| {
            let catalog = json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": { "codec": codec } });
            unread_catalog(&serde_json::from_value(catalog).unwrap(), [(&node, version)].into_iter()).map(|it| it.place)
        };
        for (codec, version, expected) in [
            (json!({ "ndjson": {} }), "0.2.0", None),
            (json!({ "csv": {} }), "0.2.0", Some("codec.csv")),
            (json!({ "csv": {} }), "0.3.0", None),
            (json!({ "csv": { "trim": true } }), "0.3.0", Some("codec.csv.trim")),
            (json!({ "csv": { "trim": true } }), "0.4.0", None),
        ] {
            assert_eq!(unread(codec.clone(), version), expected, "{codec} on {version}");
        }
    }

    #[test]
    fn a_document_without_new_fields_is_accepted_for_nodes_of_any_release() {
        assert_eq!(refused(&sqlite(json!({})), &["0.1.0", ""]), None);
        // Explicit default values are not serialised, so they do not count as new fields.
        assert_eq!(refused(&sqlite(json!({ "empty_as_null": false, "on_conflict": null })), &["0.1.0"]), None);
    }

    #[test]
    fn an_unparsable_version_counts_as_the_oldest_release() {
        let skips = sqlite(json!({ "on_conflict": "update" }));
        for odd in ["", "simulated", "0.2", "0.2.0.1", "0.2-rc1", "0.2.0-", "+0.2.0", "0.02.0", "0.2.x", "0.2.99999"] {
            assert_eq!(Release::of(odd), Release::default(), "{odd:?}");
            assert!(refused(&skips, &[odd]).is_some(), "{odd:?}");
        }
    }

    #[test]
    fn a_release_candidate_counts_as_its_release() {
        let skips = sqlite(json!({ "on_conflict": "skip" }));
        let node = NodeName::new("n1").unwrap();
        for version in ["0.3.0-rc1", "0.3.0-rc.1", "0.3.0-alpha-2", "0.3.0+g585f761", "0.3.0-rc1+build.5"] {
            assert_eq!(Release::of(version), Release(0, 3, 0), "{version}");
            assert_eq!(refused(&skips, &[version]), None, "{version}");
            assert_eq!(unread_catalogs([(&node, version)].into_iter()), None, "{version}");
        }
        assert!(refused(&skips, &["0.1.0-rc1"]).unwrap().starts_with("n1 (release 0.1.0-rc1) cannot read"));
    }

    #[test]
    fn a_document_requires_the_release_that_introduced_its_newest_field() {
        let skips = sqlite(json!({ "on_conflict": "skip" }));
        assert_eq!(needed(&skips, Release::default()), Release(0, 2, 0));
        assert_eq!(needed(&skips, Release(0, 2, 0)), Release::default());
        assert_eq!(needed(&sqlite(json!({})), Release::default()), Release::default());
    }

    #[test]
    fn the_compatibility_error_lists_at_most_three_older_nodes() {
        let message = refused(&sqlite(json!({ "on_conflict": "skip" })), &["0.1.0"; 5]).unwrap();
        assert!(
            message.starts_with("n1 (release 0.1.0), n2 (release 0.1.0), n3 (release 0.1.0) and 2 more "),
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
}
