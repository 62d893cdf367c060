//! Tracks which fields of a flow document a change affects. A catalog applies changes to groups of flows, called waves.
//! If a wave fails, later changes are blocked only if they affect the same fields.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tenure_document::flow::Document;

/// Maximum number of fields that a wave records. If more have changed, the wave records only their top-level sections,
/// such as `params`, to keep its store record small.
const MAX_FIELDS: usize = 32;

/// The paths of changed fields, such as `source.tcp.address` or `params.key`. An empty set means all fields, because
/// release 0.2.0 did not record which fields had changed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ChangedFields(BTreeSet<String>);

impl ChangedFields {
    /// Returns the fields that differ between two documents, considering only fields that can restart or move a flow.
    pub(crate) fn between(old: &Document, new: &Document) -> ChangedFields {
        let mut fields = ChangedFields::default();
        let params = old.params.keys().chain(new.params.keys());
        let changed = params.filter(|name| old.params.get(*name) != new.params.get(*name));
        fields.0.extend(changed.map(|name| format!("params.{name}")));
        fields.compare("source", &old.source, &new.source);
        fields.compare("codec", &old.codec, &new.codec);
        fields.compare("sink", &old.sink, &new.sink);
        fields.compare("placement.require", &old.placement.require, &new.placement.require);
        fields.compare("supervision.freshness", &old.supervision.freshness, &new.supervision.freshness);
        fields.compare("supervision.reconnect", &old.supervision.reconnect, &new.supervision.reconnect);
        fields.compare("supervision.lag", &old.supervision.lag, &new.supervision.lag);
        fields.compare("supervision.max_rate", &old.supervision.max_rate, &new.supervision.max_rate);
        fields.compare("supervision.on_lease_loss", &old.supervision.on_lease_loss, &new.supervision.on_lease_loss);
        fields.compare("continuity", &old.continuity, &new.continuity);
        fields.compare("backfill", &old.backfill, &new.backfill);
        fields
    }

    /// Combines the fields of several changes.
    pub(crate) fn union<'a>(all: impl Iterator<Item = &'a ChangedFields>) -> ChangedFields {
        let paths: BTreeSet<&str> = all.flat_map(ChangedFields::paths).collect();
        let are_too_many = paths.len() > MAX_FIELDS;
        let recorded = |path: &str| match path.split_once('.') {
            Some((section, _)) if are_too_many => section.to_owned(),
            _ => path.to_owned(),
        };
        ChangedFields(paths.into_iter().map(recorded).collect())
    }

    /// Creates a set of the given paths.
    pub fn of(paths: impl Iterator<Item = String>) -> ChangedFields {
        ChangedFields::union([ChangedFields(paths.collect())].iter())
    }

    /// True if a field of one set equals or contains a field of the other.
    pub fn overlaps(&self, other: &ChangedFields) -> bool {
        other.is_unknown() || other.paths().any(|path| self.touches(path))
    }

    /// Returns the fields that overlap no field of `other`, or `None` if there are none.
    pub(crate) fn without(&self, other: &ChangedFields) -> Option<ChangedFields> {
        let rest = ChangedFields(self.0.iter().filter(|path| !other.touches(path)).cloned().collect());
        (!rest.is_unknown()).then_some(rest)
    }

    fn touches(&self, path: &str) -> bool {
        let contains = |outer: &str, inner: &str| {
            inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        self.is_unknown() || self.paths().any(|own| contains(own, path) || contains(path, own))
    }

    /// True if it is unknown which fields changed, because none were recorded.
    pub fn is_unknown(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the paths in alphabetical order.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    fn compare<T: PartialEq + Serialize>(&mut self, path: &str, old: &T, new: &T) {
        if old != new {
            let json = |part: &T| serde_json::to_value(part).unwrap_or_default();
            self.descend(path.to_owned(), &json(old), &json(new));
        }
    }

    /// Records the paths of the fields that differ. A path has at most three segments, as in `sink.postgres.columns`,
    /// so all columns of a sink count as one field.
    fn descend(&mut self, path: String, old: &Value, new: &Value) {
        match (old.as_object(), new.as_object()) {
            (Some(before), Some(after)) if old != new && path.matches('.').count() < 2 => {
                for key in before.keys().chain(after.keys()).filter(|key| old[*key] != new[*key]) {
                    self.descend(format!("{path}.{key}"), &old[key], &new[key]);
                }
            }
            _ => drop(self.0.insert(path)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn changed(keys: Value) -> ChangedFields {
        let old = json!({
            "id": "a", "params": { "key": "k" }, "source": { "tcp": { "address": "h:1" } },
            "codec": { "lines": {} }, "sink": { "stdout": {} },
        });
        let mut new = old.clone();
        for (key, value) in keys.as_object().unwrap() {
            new[key] = value.clone();
        }
        ChangedFields::between(&serde_json::from_value(old).unwrap(), &serde_json::from_value(new).unwrap())
    }

    #[test]
    fn two_document_changes_conflict_only_if_they_affect_the_same_field() {
        let port = changed(json!({ "source": { "tcp": { "address": "h:2" } }, "labels": { "a": "b" } }));
        let key = changed(json!({ "params": { "key": "new" }, "labels": { "a": "b" } }));
        let protocol = changed(json!({ "source": { "websocket": { "url": "ws://h/" } } }));
        assert_eq!(json!([port, key]), json!([["source.tcp.address"], ["params.key"]]));
        assert!(!port.overlaps(&key) && port.overlaps(&port));
        assert!(port.overlaps(&protocol) && protocol.overlaps(&port));
        assert!(!key.overlaps(&changed(json!({ "params": { "key": "k", "key2": "new" } }))));
    }

    #[test]
    fn changing_the_continuity_setting_lists_continuity_as_a_changed_field() {
        assert_eq!(json!(changed(json!({ "continuity": { "mode": "overlap" } }))), json!(["continuity"]));
    }

    #[test]
    fn a_wave_stored_by_release_0_2_0_is_assumed_to_have_changed_every_field() {
        let wave: crate::catalog::Wave = serde_json::from_str(r#"{"flows": ["a"], "since": 7}"#).unwrap();
        assert!(wave.fields.overlaps(&changed(json!({ "params": { "key": "new" } }))));
    }

    #[test]
    fn a_long_list_of_changed_fields_is_replaced_by_their_parent_field() {
        let all: Vec<_> = (0..MAX_FIELDS).map(|n| changed(json!({ "params": { format!("p{n}"): "x" } }))).collect();
        assert_eq!(json!(ChangedFields::union(all.iter())), json!(["params"]));
    }
}
