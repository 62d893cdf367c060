//! API types for catalogs: summaries, details and dry-run previews.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tenure_control::catalog::{HostApprovals, MAX_APPROVED_HOSTS};
use tenure_control::{
    catalog::{CatalogStatus, HarmedFlows, HeldFlows},
    flow_status::State,
};
use tenure_document::{
    catalog::BadRow,
    flow::spec::HasSecrets,
    host::Host,
    id::{CatalogName, FlowId},
    moment::Moment,
};
use tenure_node::{backend::CatalogPreview, read_model::ClusterSnapshot, status::MAX_REPORT_AGE};
use utoipa::ToSchema;

use super::{
    DiffView, EffectView, FieldChangeView, HarmView, MissingRowView, PendingWaveView, PositionChangeView, RolloutView,
};

/// All catalogs, at a single revision of the store.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CatalogPage {
    /// The store revision that this response reflects.
    pub revision: u64,
    /// The catalogs, ordered by name.
    pub catalogs: Vec<CatalogLine>,
}

/// A summary of a catalog.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct CatalogLine {
    /// The catalog's name.
    pub name: String,
    /// The kind of source that the list is read from: `postgres`, `mysql`, `dynamodb`, `mongodb`, `http`, `file` or
    /// `exec`.
    pub source: String,
    /// The store revision at which the catalog was last changed.
    pub generation: u64,
    /// True while the catalog and its flows are being removed.
    pub removing: bool,
    /// True if the catalog is waiting for a new read of its list. This is the case after the catalog is applied or a
    /// read is requested. Only a read that starts afterwards clears the flag.
    pub awaits_read: bool,
    /// Milliseconds since the last successful read of the list; null if this server knows of none.
    pub read_age_ms: Option<u64>,
    /// The reason why the last read failed or was ignored; null if it succeeded.
    pub error: Option<String>,
    /// The number of rows in the last successful read, including invalid rows.
    pub rows: usize,
    /// The number of rows that cannot be turned into a flow.
    pub bad_rows: usize,
    /// The number of flows that belong to the catalog.
    pub flows: usize,
    /// The number of the catalog's flows that are running.
    pub running: usize,
    /// The number of rows whose flows have not been created yet.
    pub to_create: usize,
    /// The number of flows that have not been updated to match their rows yet.
    pub to_change: usize,
    /// The number of flows whose rows are no longer in the catalog's list.
    pub missing: usize,
    /// The number of flow removals that are held until an operator approves them.
    pub held_removals: usize,
    /// The number of flow changes that are waiting for approval. They are held because an earlier batch of changes to
    /// the same fields failed.
    pub held_changes: usize,
    /// Why the newest failed wave has failed, such as `4 flows no longer fill the column price`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wave_failure: Option<String>,
    /// The number of the catalog's current version.
    pub version: u64,
    /// True if a user has paused the changes to existing flows. Absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// Present until the current version has reached all flows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutView>,
}

/// The details of a catalog.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CatalogView {
    /// The catalog's summary.
    #[serde(flatten)]
    pub line: CatalogLine,
    /// The catalog document as applied, with its secrets hidden.
    pub spec: serde_json::Value,
    /// The first 1,000 invalid rows.
    pub bad: Vec<BadRowView>,
    /// Warnings about the list as a whole, for example that the template uses a column that no row has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// The first 1,000 hosts that the rows may use, even if they are private or get the template's credentials.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub approved_hosts: Vec<String>,
    /// The first 1,000 flows whose rows are missing, starting with those that will be removed first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_rows: Vec<MissingRowView>,
    /// The flows whose removal is held until an operator approves it.
    pub removals: Option<HeldView>,
    /// The wave (batch of changes) that is being judged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_wave: Option<PendingWaveView>,
    /// The newest failed wave. Lists the flows in that wave that no longer store what they stored before.
    pub failed_wave: Option<HeldView>,
    /// Older failed waves (batches of changes) that are also holding back changes. Each must be approved separately.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_failed_waves: Vec<HeldView>,
    /// The flows that have not recovered since the current version changed them. They were too few to stop its rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub harmed_flows: Option<HeldView>,
}

/// A catalog row that cannot be turned into a flow.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct BadRowView {
    /// The ID of the row's flow; null if the ID is missing or invalid. While any row lacks an ID, the catalog removes
    /// flows only with an operator's approval.
    pub flow: Option<String>,
    /// True if the row has an ID but the ID is invalid. Such a row does not block the removal of flows. A row with no
    /// ID does, until an operator approves the removals.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub invalid_id: bool,
    /// A description of the error in the row.
    pub why: String,
}

/// A set of flows that an operator must review before the catalog continues.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HeldView {
    /// The total number of flows that need review.
    pub count: usize,
    /// The IDs of the first 1,000 flows.
    pub flows: Vec<String>,
    /// A digest that identifies exactly this set. Pass it to `approve`.
    pub digest: String,
    /// For a failed wave (batch of changes), the document fields that may not be changed until approval, such as
    /// `source.tcp.address`. Absent if changes to all fields are held.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
    /// For a failed wave, what is wrong with its flows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub harms: Vec<HarmView>,
}

/// The result of a request concerning a catalog.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CatalogOutcomeView {
    /// The catalog's name.
    pub name: String,
    /// One of `created`, `updated`, `unchanged`, `asked` (a read was requested), `approved`, `paused`, `resumed`,
    /// `removing` or `removed`.
    pub outcome: String,
    /// The store revision at which the change took effect; null in a dry run.
    pub revision: Option<u64>,
    /// The changes that the catalog would make to flows. Present only in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview: Option<PreviewView>,
    /// The flows whose positions the catalog's changes concern.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub positions: Vec<PositionChangeView>,
    /// The reason why the positions could not be checked, for example because the server could not read the rows within
    /// 15 seconds. The catalog was applied nevertheless, and its flows may start again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub positions_error: Option<String>,
    /// The effects of the edit that a user may not intend.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub effects: Vec<EffectView>,
}

/// A preview of the changes that a catalog would make to flows.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PreviewView {
    /// The number of rows in the list.
    pub rows: usize,
    /// The reason why the catalog would ignore the list that was read; null if it would use the list.
    pub error: Option<String>,
    /// The IDs of the flows that would be created.
    pub create: Vec<String>,
    /// The IDs of the existing flows that the catalog would change or take ownership of.
    pub change: Vec<String>,
    /// The IDs of the catalog's flows that have no row, and so would be removed.
    pub remove: Vec<String>,
    /// All invalid rows.
    pub bad: Vec<BadRowView>,
    /// Warnings about the list as a whole, for example that the template uses a column that no row has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// The documents of the first three flows, with their secrets hidden.
    pub samples: Vec<serde_json::Value>,
    /// The fields of the catalog's own document that would change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<FieldChangeView>,
    /// What the catalog would do to flows.
    pub diff: DiffView,
}

impl CatalogLine {
    /// Returns the summaries of all catalogs.
    pub(crate) fn all(snapshot: &ClusterSnapshot, now: Moment) -> Vec<CatalogLine> {
        let records = snapshot.records();
        let mut lines: BTreeMap<&CatalogName, CatalogLine> = BTreeMap::new();
        for (name, catalog) in &records.catalogs {
            let reported = snapshot.catalog_status(name);
            let sync = records.syncs.get(name).map(|sync| &sync.value);
            let requested = sync.map(|sync| sync.reads_requested);
            let current = reported.map(|(status, _)| status).filter(|status| status.generation >= catalog.modified);
            let mut line = CatalogLine {
                name: name.to_string(),
                source: catalog.value.document.from.kind().to_owned(),
                generation: catalog.modified.0,
                removing: catalog.value.forget,
                version: catalog.value.version.number,
                paused: sync.is_some_and(|sync| sync.is_paused),
                rollout: sync.and_then(|sync| RolloutView::of(sync, current)),
                awaits_read: reported
                    .is_none_or(|(it, _)| it.generation < catalog.modified || it.reads_completed < requested),
                ..reported
                    .map(|(status, received_at)| CatalogLine::reported(status, now, received_at))
                    .unwrap_or_default()
            };
            if requested.is_none() {
                (line.awaits_read, line.error) = (false, Some(super::IMPORT_UNFINISHED.to_owned()));
            }
            lines.insert(name, line);
        }
        for count in snapshot.counts(now) {
            let Some(line) = count.catalog.and_then(|name| lines.get_mut(name)) else { continue };
            line.flows += count.flows as usize;
            line.running += if count.state == State::Running { count.flows as usize } else { 0 };
        }
        lines.into_values().collect()
    }

    fn reported(status: &CatalogStatus, now: Moment, received_at: Moment) -> CatalogLine {
        let silence = (now.since(received_at) > MAX_REPORT_AGE)
            .then(|| "no coordinator has reported this catalog's status recently".to_owned());
        CatalogLine {
            read_age_ms: status.read_age_ms.map(|age| age + now.since(received_at).as_millis() as u64),
            error: silence.or_else(|| status.error.clone()),
            rows: status.rows,
            bad_rows: status.bad_rows,
            to_create: status.to_create,
            to_change: status.to_change,
            missing: status.missing,
            held_removals: status.held_removals.as_ref().map_or(0, |held| held.count),
            held_changes: status.failed_wave.as_ref().map_or(0, |_| status.held_changes),
            wave_failure: status
                .failed_wave
                .as_ref()
                .filter(|it| !it.harms.is_empty())
                .map(|it| HarmedFlows::summary(&it.harms)),
            ..CatalogLine::default()
        }
    }
}

/// The result of testing a row.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RowTrialView {
    /// The error of the first flow that would store nothing useful; null if the row works.
    pub error: Option<String>,
    /// For each flow of the row, what `tenure try --output json` prints. A flow that was not tried has only `flow`,
    /// `error` and possibly `warnings`.
    #[schema(value_type = Vec<Object>)]
    pub flows: Vec<serde_json::Value>,
}

impl CatalogView {
    pub(crate) fn of(snapshot: &ClusterSnapshot, name: &CatalogName, now: Moment) -> Option<CatalogView> {
        let document = snapshot.records().catalogs.get(name)?.value.document.hidden();
        let status = snapshot.catalog_status(name).map(|(status, _)| status);
        let held = |held: &HeldFlows| HeldView {
            count: held.count,
            flows: names(&held.flows),
            digest: held.digest.to_string(),
            fields: held.fields.paths().map(str::to_owned).collect(),
            harms: HarmView::all(&held.harms, snapshot, now),
        };
        Some(CatalogView {
            line: CatalogLine::all(snapshot, now).into_iter().find(|line| line.name == name.as_str())?,
            spec: serde_json::to_value(document).unwrap_or_default(),
            bad: status.iter().flat_map(|status| &status.bad).map(BadRowView::from).collect(),
            notices: status.map(|status| status.notices.clone()).unwrap_or_default(),
            approved_hosts: HostApprovals::of(snapshot.records(), name)
                .approved()
                .take(MAX_APPROVED_HOSTS)
                .map(Host::to_string)
                .collect(),
            missing_rows: MissingRowView::list(snapshot, name, now, |_| true),
            removals: status.and_then(|status| status.held_removals.as_ref()).map(held),
            pending_wave: status
                .and_then(|it| it.pending_wave.as_ref())
                .map(|it| PendingWaveView::of(it, snapshot, now)),
            failed_wave: status.and_then(|status| status.failed_wave.as_ref()).map(held),
            harmed_flows: status.and_then(|status| status.harmed_flows.as_ref()).map(held),
            earlier_failed_waves: status.iter().flat_map(|it| &it.earlier_failed_waves).map(held).collect(),
        })
    }
}

impl From<&BadRow> for BadRowView {
    fn from(row: &BadRow) -> BadRowView {
        let flow = row.flow.as_ref().map(FlowId::to_string);
        BadRowView { flow, invalid_id: row.invalid_id.is_some(), why: row.why.clone() }
    }
}

impl PreviewView {
    pub(crate) fn of(CatalogPreview { changes, survey, samples, .. }: CatalogPreview, diff: DiffView) -> PreviewView {
        PreviewView {
            rows: survey.rows,
            error: survey.rejection(),
            create: names(survey.new.keys()),
            change: names(survey.changed.keys()),
            remove: names(&survey.missing),
            bad: survey.bad.iter().map(BadRowView::from).collect(),
            notices: survey.notices,
            samples: samples.iter().map(|flow| serde_json::to_value(flow).unwrap_or_default()).collect(),
            changes: FieldChangeView::all(changes),
            diff,
        }
    }
}

fn names<'a>(flows: impl IntoIterator<Item = &'a FlowId>) -> Vec<String> {
    flows.into_iter().map(FlowId::to_string).collect()
}
