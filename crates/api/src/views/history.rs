//! API types for the history of catalogs and flows, and for holds.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tenure_control::{
    catalog::{Catalog, CatalogSync, FieldChange},
    store_entry::{
        Flow,
        history::{Stamp, Stamped},
        holds::Hold,
    },
};
use tenure_document::flow::spec::HIDDEN;
use utoipa::ToSchema;

use super::{FieldChangeView, SomeFlowsView};
use crate::archives::timestamp;

/// Equal requests for several flows become one entry if each follows the previous one within this many milliseconds. A
/// command with `--label` sends one request for each flow.
const MAX_COMMAND_GAP_MS: i64 = 60_000;

/// What was done to a catalog and to its flows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CatalogHistoryView {
    /// The catalog's name.
    pub name: String,
    /// The number of the catalog's current version.
    pub version: u64,
    /// The number of the version that a rollback restores by default; null if there is none.
    pub rollback_to: Option<u64>,
    /// The entries, newest first. The catalog's versions are always included, and `limit` applies to the other entries.
    pub entries: Vec<HistoryEntryView>,
}

/// One entry of a history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HistoryEntryView {
    /// For a catalog, one of `applied`, `rolled_back`, `rollout_paused`, `rollout_resumed`, `rollout_finished`,
    /// `wave_failed`, `wave_approved` or `removals_approved`. For flows, one of `suspended`, `held`, `resumed`,
    /// `terminated`, `restarted`, `restarted_from_start`, `seek`, `replay` or `acknowledged`.
    pub action: String,
    /// A human-readable description.
    pub detail: String,
    /// When it was done, by whom, and why.
    #[serde(flatten)]
    pub stamp: StampView,
    /// The number of the version that the entry has created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// How that version differs from the one before it. Absent if the earlier version is no longer kept.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<FieldChangeView>,
    /// The flows that the entry concerns. Present only for an action on flows, in the history of a catalog.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flows: Option<SomeFlowsView>,
}

/// When a change was made, by whom, and why.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct StampView {
    /// The time as in RFC 3339; null for a version that release 0.3.0 or earlier has stored.
    pub at: Option<String>,
    /// The same time in Unix milliseconds.
    pub at_ms: Option<i64>,
    /// The name of the API token; null if the request needed no token, or if Tenure itself has acted.
    pub by: Option<String>,
    /// The request's note.
    pub note: Option<String>,
}

/// The cluster's holds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HoldPage {
    /// The holds, oldest first.
    pub holds: Vec<HoldView>,
}

/// A hold, which suspends every flow that gets certain labels.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HoldView {
    /// The labels that a flow must all have.
    pub labels: BTreeMap<String, String>,
    /// When the hold was placed, by whom, and why.
    #[serde(flatten)]
    pub stamp: StampView,
}

/// The result of placing or releasing a hold.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HoldOutcomeView {
    /// The hold's labels.
    pub hold: BTreeMap<String, String>,
    /// One of `placed`, `released` or `unchanged`.
    pub outcome: String,
    /// The store revision at which the request took effect.
    pub revision: u64,
}

impl From<&Stamp> for StampView {
    fn from(Stamp { at_ms, by, note }: &Stamp) -> StampView {
        StampView { at: Some(timestamp(*at_ms)), at_ms: Some(*at_ms), by: by.clone(), note: note.clone() }
    }
}

impl HoldView {
    /// True if the hold applies to a flow with these labels.
    pub fn covers(&self, labels: &BTreeMap<String, String>) -> bool {
        self.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
    }
}

impl From<&Hold> for HoldView {
    fn from(hold: &Hold) -> HoldView {
        HoldView { labels: hold.labels.clone(), stamp: StampView::from(&hold.stamp) }
    }
}

impl HistoryEntryView {
    fn new(action: &str, detail: impl ToString, stamp: Option<&Stamp>) -> HistoryEntryView {
        let (action, detail, stamp) =
            (action.to_owned(), detail.to_string(), stamp.map(Into::into).unwrap_or_default());
        HistoryEntryView { action, detail, stamp, version: None, changes: Vec::new(), flows: None }
    }

    /// Returns the history of one flow, newest first.
    pub(crate) fn of_flow(flow: &Flow) -> Vec<HistoryEntryView> {
        let actions = flow.actions().iter().rev();
        let mut entries =
            Vec::from_iter(actions.map(|it| HistoryEntryView::new(it.action.code(), &it.action, Some(&it.stamp))));
        if let Some(Stamped { stamp, .. }) = flow.acknowledged.as_deref() {
            let later = flow.actions().iter().filter(|it| it.stamp.at_ms > stamp.at_ms).count();
            entries.insert(later, HistoryEntryView::new("acknowledged", "acknowledged missing records", Some(stamp)));
        }
        entries
    }
}

impl CatalogHistoryView {
    /// Merges the catalog's versions with the `limit` latest of its events and of the actions on `flows`.
    pub(crate) fn of<'f>(
        catalog: &Catalog,
        sync: &CatalogSync,
        flows: impl Iterator<Item = &'f Flow>,
        limit: usize,
    ) -> CatalogHistoryView {
        let events = sync.events.iter().map(|it| HistoryEntryView::new(it.action.code(), &it.action, Some(&it.stamp)));
        let mut others: Vec<HistoryEntryView> = events.chain(commands(flows)).collect();
        others.sort_by_key(|entry| entry.stamp.at_ms);
        let mut entries = versions(catalog);
        entries.extend(others.split_off(others.len().saturating_sub(limit)));
        entries.sort_by_key(|entry| entry.stamp.at_ms);
        entries.reverse();
        CatalogHistoryView {
            name: catalog.document.catalog.to_string(),
            version: catalog.version.number,
            rollback_to: catalog.rollback_target(None).ok().flatten().map(|target| target.version.number),
            entries,
        }
    }
}

fn versions(catalog: &Catalog) -> Vec<HistoryEntryView> {
    let earlier = catalog.earlier.iter().map(|it| (&it.version, &it.document));
    let (mut entries, mut previous) = (Vec::new(), None);
    for (version, document) in earlier.chain([(&catalog.version, &catalog.document)]) {
        let before = previous.replace((version.number, document)).filter(|(number, _)| number + 1 == version.number);
        let changes = before.map(|(_, before)| FieldChange::between(before, document)).unwrap_or_default();
        let action = if version.restores.is_some() { "rolled_back" } else { "applied" };
        entries.push(HistoryEntryView {
            version: Some(version.number),
            changes: FieldChangeView::all(changes),
            ..HistoryEntryView::new(action, version, version.stamp.as_ref())
        });
    }
    hide_later_secrets(&mut entries);
    entries
}

/// Hides all values of a field that is a secret in any version. It may have been plain text by mistake at first.
fn hide_later_secrets(entries: &mut [HistoryEntryView]) {
    let is_secret = |it: &&FieldChangeView| [&it.old, &it.new].into_iter().flatten().any(|value| value == HIDDEN);
    let secrets: Vec<String> =
        entries.iter().flat_map(|it| &it.changes).filter(is_secret).map(|it| it.field.clone()).collect();
    for change in entries.iter_mut().flat_map(|entry| &mut entry.changes) {
        for rest in secrets.iter().filter_map(|secret| secret.strip_prefix(&change.field)) {
            let values = [&mut change.old, &mut change.new].into_iter().flatten();
            let found = values.filter_map(|value| value.pointer_mut(&rest.replace('.', "/")));
            found.filter(|value| !value.is_object()).for_each(|value| *value = HIDDEN.into());
        }
    }
}

/// Returns one entry for each command that has changed some of the flows.
fn commands<'f>(flows: impl Iterator<Item = &'f Flow>) -> Vec<HistoryEntryView> {
    let mut actions = Vec::from_iter(flows.flat_map(|flow| flow.actions().iter().map(|it| (it, &flow.document.id))));
    actions.sort_by_key(|(it, _)| it.stamp.at_ms);
    let (mut entries, mut open) = (Vec::<HistoryEntryView>::new(), BTreeMap::new());
    for (Stamped { action, stamp }, id) in actions {
        let (index, last_ms, ids) = open.entry((action, &stamp.by, &stamp.note)).or_insert((0, 0, BTreeSet::new()));
        if ids.is_empty() || ids.contains(id) || stamp.at_ms.saturating_sub(*last_ms) > MAX_COMMAND_GAP_MS {
            (*index, *ids) = (entries.len(), BTreeSet::new());
            entries.push(HistoryEntryView::new(action.code(), action, Some(stamp)));
        }
        *last_ms = stamp.at_ms;
        ids.insert(id);
        entries[*index].flows.get_or_insert_default().add(SomeFlowsView::one(id));
    }
    entries
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tenure_control::store_entry::history::FlowAction;

    use super::*;

    #[test]
    fn a_value_that_a_later_version_makes_a_secret_is_hidden_in_the_whole_history() {
        let mut documents = [
            json!({}),
            json!({ "params": { "key": "MARKER", "n": 1 } }),
            json!({ "params": { "key": { "value": "MARKER" } } }),
        ]
        .map(|flow| {
            serde_json::from_value(json!({ "catalog": "c", "from": { "exec": { "name": "x" } }, "flow": flow }))
                .unwrap()
        })
        .into_iter();
        let first = Catalog::new(documents.next().unwrap(), None);
        let catalog =
            documents.fold(first, |it, next| it.replaced(next, &CatalogSync::default(), Stamp::default(), None));
        let entries = versions(&catalog);
        assert_eq!(entries[1].changes[0].new, Some(json!({ "key": "***", "n": 1 })));
        assert!(!json!(entries).to_string().contains("MARKER"));
    }

    #[test]
    fn the_requests_of_one_command_become_one_entry() {
        let flow = |id: &str, actions: &[(FlowAction, i64, &str)]| {
            let document = json!({ "id": id, "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} }, "sink": { "stdout": {} } });
            actions.iter().fold(Flow::new(serde_json::from_value(document).unwrap()), |flow, (action, at_ms, by)| {
                flow.with_action(action.clone(), Stamp { at_ms: *at_ms, by: Some((*by).to_owned()), note: None })
            })
        };
        let flows = [
            flow(
                "a",
                &[(FlowAction::Suspend, 1, "ann"), (FlowAction::Resume, 5, "ann"), (FlowAction::Suspend, 9, "ann")],
            ),
            flow("b", &[(FlowAction::Suspend, 2, "ann")]),
            flow("c", &[(FlowAction::Suspend, 3, "bob")]),
            flow("d", &[(FlowAction::Suspend, 99_000, "ann")]),
        ];
        let line = |it: HistoryEntryView| format!("{} {}", it.action, it.flows.unwrap().flows.join(","));
        let lines = Vec::from_iter(commands(flows.iter()).into_iter().map(line));
        assert_eq!(lines, ["suspended a,b", "suspended c", "resumed a", "suspended a", "suspended d"]);
    }
}
