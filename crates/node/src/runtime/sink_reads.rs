//! Performs the reads that [`SinkWatch`](tenure_control::flow_status::sink_watch::SinkWatch) requests.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tenure_connector::{
    sink::{archive::Archive, ledger::LedgerError},
    world::World,
};
use tenure_control::flow_status::sink_watch::{KNOWN_LOSS_WINDOW, KnownLoss, SinkFindings};
use tenure_document::{
    flow::{Document, Reason},
    id::FlowId,
    sharing::Shared,
};
use tenure_flow_rules::gap::{AcknowledgedLoss, Gap, without_recounts};
use tenure_pipeline::{backlog::Backlogs, connectors::Connectors, pipeline::LiveFeeds};
use tokio::sync::oneshot;
use tracing::debug;

/// Maximum number of flows in one query.
const MAX_FLOWS_PER_QUERY: usize = 1_000;
/// Maximum number of gaps that one query returns. If the flows have more, they are read in smaller groups.
const MAX_GAPS_PER_QUERY: usize = 20_000;
/// Timeout for all queries of one read. Each query also has a shorter timeout of its own.
const SINK_READ_TIMEOUT: Duration = Duration::from_secs(300);

/// The losses to leave out, for each flow that has any.
pub type AcknowledgedLosses = BTreeMap<FlowId, AcknowledgedLoss>;

/// Starts to read the database that the given flows share. If the read fails, the sender may be dropped.
pub type SinkReader =
    Box<dyn Fn(Vec<Shared<Document>>, AcknowledgedLosses) -> oneshot::Receiver<SinkFindings> + Send + Sync>;

/// Returns a reader that opens the sinks through `connectors`, and runs its queries in `world`.
pub fn reader(connectors: Connectors, world: Arc<dyn World>) -> SinkReader {
    Box::new(move |documents, acknowledged| {
        let (sender, receiver) = oneshot::channel();
        let (connectors, timers) = (connectors.clone(), Arc::clone(&world));
        world.spawn(Box::pin(async move {
            if let Some(Some(findings)) =
                timers.timeout(SINK_READ_TIMEOUT, read(connectors, documents, acknowledged)).await
            {
                drop(sender.send(findings));
            }
        }));
        receiver
    })
}

async fn read(
    connectors: Connectors,
    documents: Vec<Shared<Document>>,
    acknowledged: AcknowledgedLosses,
) -> Option<SinkFindings> {
    let spec = Arc::new(documents.iter().find_map(|document| document.clone().check().ok())?);
    let flows: Vec<FlowId> = documents.iter().map(|document| document.id.clone()).collect();
    let Some(archive) = logged(&flows, connectors.archive(spec).await)? else {
        return Some(SinkFindings { losses: Some(BTreeMap::new()), waiting: Some(BTreeMap::new()) });
    };
    let backlogs = connectors.live_feeds().map(LiveFeeds::backlogs);
    let losses = logged(&flows, losses(&*archive, &flows, &acknowledged, backlogs).await);
    Some(SinkFindings { losses, waiting: logged(&flows, waiting(&*archive, &flows).await) })
}

/// The flows report a failing sink themselves, so the error is not logged at a higher level.
fn logged<T>(flows: &[FlowId], result: Result<T, Reason>) -> Option<T> {
    let log = |reason: &Reason| debug!(flows = flows.len(), %reason, "cannot read gaps or rejected records; retrying");
    result.inspect_err(log).ok()
}

/// Leaves out the gaps that an earlier holder's backlog is about to fill.
async fn losses(
    archive: &dyn Archive,
    flows: &[FlowId],
    acknowledged: &AcknowledgedLosses,
    backlogs: Option<&Backlogs>,
) -> Result<BTreeMap<FlowId, KnownLoss>, Reason> {
    let mut losses = BTreeMap::<FlowId, KnownLoss>::new();
    // A backlog that is stored during the read may not be subtracted in the result.
    let awaited = BTreeMap::from_iter(flows.iter().filter_map(|flow| Some((flow, backlogs?.awaited(flow)?))));
    let mut groups: Vec<&[FlowId]> = flows.chunks(MAX_FLOWS_PER_QUERY).collect();
    while let Some(group) = groups.pop() {
        let gaps = match archive.gaps(group.to_vec(), KNOWN_LOSS_WINDOW.as_millis() as u64, MAX_GAPS_PER_QUERY).await {
            Ok(stored) => stored.gaps,
            // No loss is known without a ledger. The flows have a notice that their gaps are not recorded.
            Err(LedgerError::Unavailable(_)) => break,
            Err(LedgerError::Failed(reason)) => return Err(reason),
        };
        if gaps.len() >= MAX_GAPS_PER_QUERY && group.len() > 1 {
            groups.extend(group.chunks(group.len().div_ceil(4)));
            continue;
        }
        let unacknowledged = |gap: Gap| AcknowledgedLoss::remainder(acknowledged.get(&gap.flow).copied(), gap);
        let gaps = Vec::from_iter(without_recounts(gaps).into_iter().filter_map(unacknowledged));
        for gap in gaps.iter().filter(|gap| awaited.get(&gap.flow).is_none_or(|left| !left.may_fill(gap))) {
            losses.entry(gap.flow.clone()).or_default().add(gap);
        }
    }
    Ok(losses)
}

async fn waiting(archive: &dyn Archive, flows: &[FlowId]) -> Result<BTreeMap<FlowId, u64>, Reason> {
    let mut waiting = BTreeMap::new();
    for group in flows.chunks(MAX_FLOWS_PER_QUERY) {
        waiting.extend(archive.rejected_counts(group.to_vec()).await?);
    }
    Ok(waiting)
}
