//! Compares new flow documents with the stored ones and with their tables, for a dry run.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tenure_connector::sink::archive::{Archive, TableCheck};
use tenure_control::{
    catalog::FieldChange,
    store_entry::{Desired, Flow},
};
use tenure_document::{
    flow::{Document, reason::Code},
    id::{CatalogName, FlowId},
    sharing::Shared,
};
use tenure_flow_rules::backlog::{is_live, keeps_connection};
use tenure_node::read_model::ObservedFlow;
use tokio::time::Instant;

use crate::{
    app::App,
    archives::{ArchiveLocation, ArchiveQuery},
    views::{DiffView, SomeFlowsView, TableDiffView, UnreadSinkView, ValueDiffView},
};

/// Maximum total size of the documents in one query. It must fit into one request to another node.
const MAX_QUERY_BYTES: usize = 1024 * 1024;
/// Maximum number of different sinks in one query.
const MAX_SINKS_PER_QUERY: usize = 200;
/// Maximum number of concurrent queries for one request.
const MAX_CONCURRENT_QUERIES: usize = 6;
/// Maximum time for all queries of one request. Tables that have not been examined by then are reported as such.
const TABLES_TIMEOUT: Duration = Duration::from_secs(20);

/// Finds the tables and columns that flows with one database would miss.
#[derive(Serialize, Deserialize)]
pub(crate) struct ColumnsQuery {
    /// One flow for each different sink.
    documents: Vec<Shared<Document>>,
}

/// The flows that share a node and a database.
struct SinkGroup {
    location: ArchiveLocation,
    query: ColumnsQuery,
    /// For each document of the query, all flows that have its sink.
    flows: Vec<Vec<FlowId>>,
    bytes: usize,
}

impl App {
    /// Returns what applying `documents` would do. Their secrets must be sealed like those of the stored flows.
    pub(crate) async fn diff<'d>(&self, documents: impl Iterator<Item = &'d Document>) -> DiffView {
        let (mut diff, mut groups) = (DiffView::default(), BTreeMap::<_, Vec<SinkGroup>>::new());
        for new in documents {
            // Yield regularly, because flows run on this thread too.
            tokio::task::consume_budget().await;
            let (old, holder, is_refused) = {
                let (now, snapshot) = (self.backend.now(), self.backend.read_model().snapshot());
                let flow = snapshot.flow(now, &new.id);
                let holder = flow.as_ref().and_then(|flow| ArchiveLocation::of(&snapshot, flow, now).holder);
                let is_refused = flow.as_ref().is_some_and(is_refused);
                (flow.map(|flow| Arc::clone(&flow.record.value)), holder, is_refused)
            };
            old.iter().for_each(|old| add_flow(&mut diff, old, new));
            let has_new_sink = old.is_none_or(|old| old.document.sink != new.sink);
            let Some(database) = new.sink.database().filter(|_| has_new_sink || is_refused) else { continue };
            let groups = groups.entry((holder.as_ref().map(|it| it.node.clone()), database)).or_default();
            if !groups.last_mut().is_some_and(|group| group.add(new)) {
                let location = ArchiveLocation { document: new.clone().into(), holder };
                let mut group =
                    SinkGroup { location, query: ColumnsQuery { documents: Vec::new() }, flows: Vec::new(), bytes: 0 };
                group.add(new);
                groups.push(group);
            }
        }
        let (deadline, mut reads) = (Instant::now() + TABLES_TIMEOUT, Vec::new());
        for group in groups.into_values().flatten() {
            reads.push(self.examine(group, deadline));
        }
        let mut reads = stream::iter(reads).buffered(MAX_CONCURRENT_QUERIES);
        while let Some(read) = reads.next().await {
            match read {
                Ok(tables) => tables.into_iter().for_each(|table| diff.add_table(table)),
                Err(unread) => diff.unread.push(unread),
            }
        }
        diff
    }

    /// Returns the documents of a catalog's flows whose sink refuses their writes.
    pub(crate) fn refused_flows(&self, catalog: &CatalogName) -> Vec<Shared<Document>> {
        let snapshot = self.backend.read_model().snapshot();
        let owned = snapshot.flows(self.backend.now(), None).filter(|flow| flow.catalog == Some(catalog));
        owned.filter(is_refused).map(|flow| flow.record.value.document.clone()).collect()
    }

    async fn examine(&self, group: SinkGroup, deadline: Instant) -> Result<Vec<TableDiffView>, UnreadSinkView> {
        let SinkGroup { location, query, flows, .. } = group;
        let checks = self.read_archive_until(deadline, &location, &query, &flows.concat()).await?;
        let view = |TableCheck { flow, table, is_absent, missing, is_fixed_by_flow, cause }| {
            let mut all = SomeFlowsView::default();
            flows.iter().find(|ids| ids[0] == flow)?.iter().for_each(|id| all.add(SomeFlowsView::one(id)));
            Some(TableDiffView {
                table,
                is_absent,
                missing_columns: missing,
                is_fixed_by_flows: is_fixed_by_flow,
                cause,
                flows: all,
            })
        };
        Ok(checks.into_iter().filter_map(view).collect())
    }
}

fn is_refused(flow: &ObservedFlow<'_>) -> bool {
    let last_error =
        flow.status.and_then(|status| status.report.last_error.as_ref()).filter(|_| flow.down_for.is_some());
    flow.reason.iter().chain(last_error).any(|reason| reason.code == Code::SinkRefuses)
}

fn add_flow(diff: &mut DiffView, flow: &Flow, new: &Document) {
    let old = &*flow.document;
    for FieldChange { field, old, new: value } in FieldChange::between(old, new) {
        diff.add_field(field, 1, vec![ValueDiffView { old, new: value, flows: SomeFlowsView::one(&new.id) }]);
    }
    let stays_connected = !old.needs_restart(new) || (is_live(old) && keeps_connection(old, new));
    if flow.desired == Desired::Run && !stays_connected {
        diff.reconnects += 1;
        diff.cannot_resume += usize::from(is_live(old) && old.continuity.is_none());
    }
}

impl SinkGroup {
    /// Adds a flow. Returns false if the group has no room for its sink.
    fn add(&mut self, document: &Document) -> bool {
        if let Some(index) = self.query.documents.iter().position(|it| it.sink == document.sink) {
            self.flows[index].push(document.id.clone());
            return true;
        }
        let bytes = self.bytes + serde_json::to_vec(document).map_or(0, |json| json.len());
        let has_room = self.flows.is_empty() || (self.flows.len() < MAX_SINKS_PER_QUERY && bytes <= MAX_QUERY_BYTES);
        if has_room {
            self.query.documents.push(document.clone().into());
            self.flows.push(vec![document.id.clone()]);
            self.bytes = bytes;
        }
        has_room
    }
}

impl ArchiveQuery for ColumnsQuery {
    const NAME: &str = "columns";
    type Reply = Vec<TableCheck>;

    async fn run(&self, archive: &dyn Archive, _: &FlowId) -> Result<Vec<TableCheck>, String> {
        let specs = self.documents.iter().filter_map(|document| document.clone().check().ok()).map(Arc::new).collect();
        archive.missing_columns(specs).await.map_err(|reason| reason.detail)
    }
}
