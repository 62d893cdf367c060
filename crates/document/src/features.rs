//! Tracks the cargo features that a node was built with, and those that a flow needs. Every build can read every
//! document, but only a node with a connector's feature can run that connector.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    catalog::{CatalogDocument, TemplateValue},
    flow::{
        Document,
        spec::{SINK_FEATURES, Sink},
    },
};

/// The feature that a flow with `ndjson.decode` needs.
const DECODE: &str = "decode";
/// The features that concern a flow's input. Apart from [`DECODE`], each one is needed by the source of the same name.
const SOURCE_FEATURES: &[&str] = &[DECODE, "kafka", "mqtt", "nats"];

/// Returns the names of the features that placement considers.
fn all_names() -> impl Iterator<Item = &'static str> {
    SOURCE_FEATURES.iter().chain(SINK_FEATURES).copied()
}

/// A set of optional connectors. It is stored as a list of names.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Features(u32);

impl Features {
    /// All features, as in a release package.
    pub const ALL: Features = Features((1 << (SOURCE_FEATURES.len() + SINK_FEATURES.len())) - 1);

    /// Returns the features with these names. Other names, such as those of a later release, are ignored.
    pub fn named<'n>(names: impl IntoIterator<Item = &'n str>) -> Features {
        let indexes = names.into_iter().filter_map(|name| all_names().position(|known| known == name));
        Features(indexes.fold(0, |bits, index| bits | (1 << index)))
    }

    /// Returns the features that a node needs to run a flow.
    pub fn of_flow(document: &Document) -> Features {
        let decode = document.codec.binary_format().map(|_| DECODE);
        let s3 = matches!(&document.sink, Sink::Http(http) if http.s3.is_some()).then_some("s3");
        Features::named([document.source.kind(), document.sink.kind()].into_iter().chain(decode).chain(s3))
    }

    /// Returns the features that a node needs to run the flows of a catalog.
    pub fn of_catalog(document: &CatalogDocument) -> Features {
        let of_template = |flow: &TemplateValue| {
            let sections = ["source", "sink"].map(|key| flow.get(key));
            let ndjson = flow.get("codec").and_then(|codec| codec.get("ndjson"));
            let is_used = |name: &&str| sections.iter().chain([&ndjson]).flatten().any(|it| it.get(name).is_some());
            Features::named(all_names().filter(is_used))
        };
        Features(document.flows().iter().fold(0, |bits, flow| bits | of_template(flow).0))
    }

    /// Returns the names, with the sources first.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        all_names().filter(move |name| self.contains(Features::named([*name])))
    }

    /// True if this set has every feature of `other`.
    pub fn contains(self, other: Features) -> bool {
        self.0 & other.0 == other.0
    }

    /// True if the set has no feature.
    pub fn is_empty(&self) -> bool {
        self.0 == 0
    }

    /// Explains how to get a node with these features.
    pub fn remedy(self) -> String {
        format!("use a release package, or build with `--features {self}`")
    }
}

/// Formats the set as the argument of cargo's `--features`.
impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.names()).join(","))
    }
}

impl Serialize for Features {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Vec::from_iter(self.names()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Features {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Features, D::Error> {
        Ok(Features::named(Vec::<String>::deserialize(deserializer)?.iter().map(String::as_str)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unknown_feature_name_from_a_later_release_is_ignored() {
        let features: Features = serde_json::from_value(json!(["nats", "pulsar", "kafka"])).unwrap();
        assert_eq!(json!(features), json!(["kafka", "nats"]));
        assert!(Features::ALL.contains(features) && !features.contains(Features::ALL));
    }

    #[test]
    fn a_catalog_needs_a_build_feature_for_an_mqtt_source_but_not_for_a_mongodb_sink() {
        let flow = json!({ "labels": { "nats": "x" }, "source": { "mqtt": {} }, "sink": { "mongodb": {} } });
        let catalog = json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": flow });
        assert_eq!(Features::of_catalog(&serde_json::from_value(catalog).unwrap()).to_string(), "mqtt");
    }

    #[test]
    fn a_catalog_needs_the_build_features_of_all_its_templates() {
        let templates = ["mqtt", "nats"].map(|kind| json!({ "flow": { "source": { kind: {} } } }));
        let catalog =
            json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": {}, "templates": templates });
        assert_eq!(Features::of_catalog(&serde_json::from_value(catalog).unwrap()).to_string(), "mqtt,nats");
    }
}
