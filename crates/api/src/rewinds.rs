//! Finds the position that each flow had before a catalog's bad version reached it, for `catalog rollback --rewind`.
//!
//! An edit restarts a flow, and the gap ledger records the stored position at each restart.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tenure_connector::sink::archive::Archive;
use tenure_document::{
    flow::{Document, guarantees::sends_position},
    id::FlowId,
};
use tenure_flow_rules::gap::{Gap, reasons::UPDATED};
use tenure_node::read_model::ObservedFlow;
use tokio::time::Instant;

use crate::{
    app::App,
    archives::{ArchiveLocation, ArchiveQuery, ledger_cause},
    problem::Problem,
    views::RewindView,
};

/// Maximum number of flows in one query, so that all of their gaps fit into [`MAX_GAPS_PER_QUERY`].
const MAX_FLOWS_PER_QUERY: usize = 50;
const MAX_GAPS_PER_QUERY: usize = MAX_FLOWS_PER_QUERY * tenure_flow_rules::gap::MAX_GAPS_PER_FLOW;
/// Maximum number of concurrent queries for one request.
const MAX_CONCURRENT_QUERIES: usize = 6;
/// Maximum time for all queries of one request.
const POSITIONS_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads the positions at which flows with one database were first edited in a recent period.
#[derive(Serialize, Deserialize)]
pub(crate) struct RewindQuery {
    flows: Vec<FlowId>,
    window_ms: u64,
    has_several_edits: bool,
}

impl App {
    /// Plans the rewind of the flows that get the `restored` documents. The first bad version was applied at `since_ms`.
    /// `has_several_edits` is true if other versions have followed it.
    ///
    /// # Errors
    /// Fails if a database cannot be read, because a later request could no longer rewind its flows.
    pub(crate) async fn plan_rewinds(
        &self,
        restored: Vec<&Document>,
        since_ms: i64,
        has_several_edits: bool,
    ) -> Result<Vec<RewindView>, Problem> {
        let window_ms = self.unix_ms().saturating_sub(since_ms).max(0) as u64;
        let (mut views, mut groups) = (Vec::new(), BTreeMap::<_, Vec<(ArchiveLocation, RewindQuery)>>::new());
        for new in restored {
            tokio::task::consume_budget().await;
            let (now, snapshot) = (self.backend.now(), self.backend.read_model().snapshot());
            let Some(flow) = snapshot.flow(now, &new.id).filter(|it| !it.record.value.document.same_pipeline(new))
            else {
                continue;
            };
            let skipped = obstacle(&flow, new).map(str::to_owned);
            if let Some(database) = new.sink.database().filter(|_| skipped.is_none()) {
                let queries = groups.entry((flow.assignment.map(|it| it.node.clone()), database)).or_default();
                match queries.last_mut().filter(|(_, query)| query.flows.len() < MAX_FLOWS_PER_QUERY) {
                    Some((_, query)) => query.flows.push(new.id.clone()),
                    None => {
                        let query = RewindQuery { flows: vec![new.id.clone()], window_ms, has_several_edits };
                        queries.push((ArchiveLocation::of(&snapshot, &flow, now), query));
                    }
                }
            }
            views.push(RewindView {
                flow: new.id.to_string(),
                position: None,
                may_repeat: !new.sink.has_keys(),
                skipped,
            });
        }
        let (deadline, mut reads) = (Instant::now() + POSITIONS_TIMEOUT, Vec::new());
        for (location, query) in groups.values().flatten() {
            reads.push(self.read_archive_until(deadline, location, query, &query.flows));
        }
        let (mut reads, mut positions) = (stream::iter(reads).buffered(MAX_CONCURRENT_QUERIES), BTreeMap::new());
        while let Some(read) = reads.next().await {
            positions.extend(read.map_err(|unread| {
                Problem::unavailable(format!(
                    "cannot read the earlier position of {}: {}",
                    unread.flows[0], unread.error
                ))
                .hint("nothing was changed; try again, or roll back without --rewind")
            })?);
        }
        for view in &mut views {
            view.position = positions.remove(&view.flow);
            view.may_repeat &= view.position.is_some();
            if view.position.is_none() {
                view.skipped.get_or_insert_with(|| "the gap ledger has no position from before the change".to_owned());
            }
        }
        Ok(views)
    }
}

/// Returns the reason why a flow is not rewound when it gets the document `new`.
fn obstacle(flow: &ObservedFlow<'_>, new: &Document) -> Option<&'static str> {
    let record = &flow.record.value;
    if record.position_change(new, false).is_some_and(|change| !change.may_keep_position()) {
        Some("it returns to another table or position field, and resumes from its position there")
    } else if !sends_position(new) && !new.source.capabilities().keeps_position {
        Some("its upstream cannot be asked for earlier records")
    } else {
        new.sink.database().is_none().then_some("its sink keeps no gap ledger")
    }
}

/// Returns a position that is not after the first edit. A flow that was failing at that time has no gap for the edit, so
/// with several edits, only the earliest gap is certain to precede the first one.
fn position_before_edit(gaps: &[Gap], has_several_edits: bool) -> Option<&String> {
    let gap = gaps.iter().find(|gap| gap.reason == UPDATED && !has_several_edits).or(gaps.first())?;
    gap.position_before.as_ref().filter(|position| !position.is_empty())
}

impl ArchiveQuery for RewindQuery {
    const NAME: &str = "rewinds";
    type Reply = BTreeMap<String, String>;

    async fn run(&self, archive: &dyn Archive, _: &FlowId) -> Result<Self::Reply, String> {
        let stored =
            archive.gaps(self.flows.clone(), self.window_ms, MAX_GAPS_PER_QUERY).await.map_err(ledger_cause)?;
        let of_flow = |gaps: &[Gap]| {
            Some((gaps[0].flow.to_string(), position_before_edit(gaps, self.has_several_edits)?.clone()))
        };
        Ok(stored.gaps.chunk_by(|one, other| one.flow == other.flow).filter_map(of_flow).collect())
    }
}
