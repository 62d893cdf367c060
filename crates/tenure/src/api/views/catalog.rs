//! Catalogs: in a list, in full, and what applying one would do.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tenure_core::{
    catalog::{BadRow, CatalogStatus, HeldFlows},
    flow::{State, spec::HasSecrets},
    id::{CatalogName, FlowId},
    moment::Moment,
};
use utoipa::ToSchema;

use crate::{api::backend::CatalogPreview, read_model::ClusterSnapshot, status::STALE};

/// All catalogs, as of one revision.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CatalogPage {
    /// As of when.
    pub revision: u64,
    /// In the order of their names.
    pub catalogs: Vec<CatalogLine>,
}

/// A catalog in short.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct CatalogLine {
    /// Its name.
    pub name: String,
    /// `postgres`, `dynamodb`, `mongodb`, `http`, `file` or `exec`.
    pub source: String,
    /// The revision of its record.
    pub generation: u64,
    /// True while it is being removed with its flows.
    pub removing: bool,
    /// True until a read has ended that began after it was last applied, or asked to be read.
    pub awaits_read: bool,
    /// How long ago the last read ended that counted; null if this server knows of none.
    pub read_age_ms: Option<u64>,
    /// Why the last read did not count.
    pub error: Option<String>,
    /// The rows of the last read that counted, bad ones included.
    pub rows: usize,
    /// Rows of which no flow can be made.
    pub bad_rows: usize,
    /// The flows that it has.
    pub flows: usize,
    /// Those of them that run.
    pub running: usize,
    /// Rows whose flows are still to be created.
    pub to_create: usize,
    /// Flows that are still to be changed.
    pub to_change: usize,
    /// Flows without a row.
    pub missing: usize,
    /// Removals that wait for a person.
    pub held_removals: usize,
    /// Changes that wait because a wave that changed the same fields has failed.
    pub held_changes: usize,
}

/// A catalog in full.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CatalogView {
    /// The catalog in short.
    #[serde(flatten)]
    pub line: CatalogLine,
    /// The document as applied, without its secrets.
    pub spec: serde_json::Value,
    /// The first 1,000 bad rows.
    pub bad: Vec<BadRowView>,
    /// What a person should know about the rows as a whole, such as a column that no row has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// The flows whose removal waits for a person.
    pub removals: Option<HeldView>,
    /// The flows that do not run, of the newest wave that holds changes.
    pub failed_wave: Option<HeldView>,
    /// The same for the other waves that hold changes. Each is approved separately.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_failed_waves: Vec<HeldView>,
}

/// A row of which no flow can be made.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct BadRowView {
    /// The flow that it is for; null if its id is missing or invalid. While an id is missing, removals need approval.
    pub flow: Option<String>,
    /// True if its id is filled in but invalid. Such a row holds no removals.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub invalid_id: bool,
    /// What is wrong.
    pub why: String,
}

/// Flows that a person has to look at.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HeldView {
    /// How many.
    pub count: usize,
    /// The first 1,000.
    pub flows: Vec<String>,
    /// Names exactly these, for `approve`.
    pub digest: String,
    /// For a failed wave, the fields whose changes it holds, such as `source.tcp.address`. Absent if it holds all changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
}

/// What a call did to a catalog.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CatalogOutcomeView {
    /// Its name.
    pub name: String,
    /// `created`, `updated`, `unchanged`, `asked`, `approved`, `removing` or `removed`.
    pub outcome: String,
    /// From which revision on it is so; null in a dry run.
    pub revision: Option<u64>,
    /// Only in a dry run: what its rows would do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview: Option<PreviewView>,
}

/// What the rows of a catalog would do.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PreviewView {
    /// How many there are.
    pub rows: usize,
    /// Why the read would not count.
    pub error: Option<String>,
    /// Flows that would be created.
    pub create: Vec<String>,
    /// Flows that would be changed or adopted.
    pub change: Vec<String>,
    /// Flows without a row.
    pub remove: Vec<String>,
    /// Every bad row.
    pub bad: Vec<BadRowView>,
    /// What a person should know about the rows as a whole, such as a column that no row has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// The first three flows in full, without their secrets.
    pub samples: Vec<serde_json::Value>,
}

impl CatalogLine {
    /// Of every catalog.
    pub(in crate::api) fn all(snapshot: &ClusterSnapshot, now: Moment) -> Vec<CatalogLine> {
        let records = snapshot.records();
        let mut lines: BTreeMap<&CatalogName, CatalogLine> = BTreeMap::new();
        for (name, catalog) in &records.catalogs {
            let told = snapshot.catalog_status(name);
            let asked = records.syncs.get(name).map(|sync| sync.value.asked);
            let mut line = CatalogLine {
                name: name.to_string(),
                source: catalog.value.document.from.kind().to_owned(),
                generation: catalog.modified.0,
                removing: catalog.value.forget,
                awaits_read: told.is_none_or(|(it, _)| it.generation < catalog.modified || it.answered < asked),
                ..told.map(|(status, heard)| CatalogLine::told(status, now, heard)).unwrap_or_default()
            };
            if asked.is_none() {
                (line.awaits_read, line.error) = (false, Some(super::IMPORT_UNFINISHED.to_owned()));
            }
            lines.insert(name, line);
        }
        for (id, flow) in &records.flows {
            let Some(line) = records.owner_of(&flow.value).and_then(|it| lines.get_mut(&it.catalog)) else { continue };
            line.flows += 1;
            line.running += usize::from(snapshot.flow(now, id).is_some_and(|flow| flow.state == State::Running));
        }
        lines.into_values().collect()
    }

    fn told(status: &CatalogStatus, now: Moment, heard: Moment) -> CatalogLine {
        let silence = (now.since(heard) > STALE).then(|| "no coordinator has told of it lately".to_owned());
        CatalogLine {
            read_age_ms: status.read_age_ms.map(|age| age + now.since(heard).as_millis() as u64),
            error: silence.or_else(|| status.error.clone()),
            rows: status.rows,
            bad_rows: status.bad_rows,
            to_create: status.to_create,
            to_change: status.to_change,
            missing: status.missing,
            held_removals: status.held_removals.as_ref().map_or(0, |held| held.count),
            held_changes: status.failed_wave.as_ref().map_or(0, |_| status.held_changes.unwrap_or(status.to_change)),
            ..CatalogLine::default()
        }
    }
}

impl CatalogView {
    pub(in crate::api) fn of(snapshot: &ClusterSnapshot, name: &CatalogName, now: Moment) -> Option<CatalogView> {
        let document = snapshot.records().catalogs.get(name)?.value.document.hidden();
        let status = snapshot.catalog_status(name).map(|(status, _)| status);
        Some(CatalogView {
            line: CatalogLine::all(snapshot, now).into_iter().find(|line| line.name == name.as_str())?,
            spec: serde_json::to_value(document).unwrap_or_default(),
            bad: status.iter().flat_map(|status| &status.bad).map(BadRowView::from).collect(),
            notices: status.map(|status| status.notices.clone()).unwrap_or_default(),
            removals: status.and_then(|status| status.held_removals.as_ref()).map(HeldView::from),
            failed_wave: status.and_then(|status| status.failed_wave.as_ref()).map(HeldView::from),
            earlier_failed_waves: status.iter().flat_map(|it| &it.earlier_failed_waves).map(HeldView::from).collect(),
        })
    }
}

impl From<&BadRow> for BadRowView {
    fn from(row: &BadRow) -> BadRowView {
        let flow = row.flow.as_ref().map(FlowId::to_string);
        BadRowView { flow, invalid_id: row.invalid_id.is_some(), why: row.why.clone() }
    }
}

impl From<&HeldFlows> for HeldView {
    fn from(held: &HeldFlows) -> HeldView {
        let fields = held.fields.paths().map(str::to_owned).collect();
        HeldView { count: held.count, flows: names(&held.flows), digest: held.digest.to_string(), fields }
    }
}

impl From<CatalogPreview> for PreviewView {
    fn from(CatalogPreview { survey, samples, .. }: CatalogPreview) -> PreviewView {
        PreviewView {
            rows: survey.rows,
            error: survey.refusal(),
            create: names(survey.new.keys()),
            change: names(survey.changed.keys()),
            remove: names(&survey.missing),
            bad: survey.bad.iter().map(BadRowView::from).collect(),
            notices: survey.notices,
            samples: samples.iter().map(|flow| serde_json::to_value(flow).unwrap_or_default()).collect(),
        }
    }
}

fn names<'a>(flows: impl IntoIterator<Item = &'a FlowId>) -> Vec<String> {
    flows.into_iter().map(FlowId::to_string).collect()
}
