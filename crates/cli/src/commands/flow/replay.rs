//! `tenure flow rejected --replay`: starts a replay, and follows it until it has finished.

use std::time::Duration;

use indicatif::ProgressBar;
use serde_json::json;
use tenure_api::views::{FlowView, RejectedFlowsView, ReplayProgressView, ReplayView};
use tokio::time::{Instant, sleep, timeout};

use crate::commands::{
    client::Client,
    confirm::Confirm,
    failure::{Failure, Failures, note},
    format::Format,
    show,
};

/// Interval at which the replay's progress is read.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum time for one request for the progress. A node reports an unresponsive database sooner than this.
const POLL_TIMEOUT: Duration = Duration::from_secs(40);
/// Time without progress after which the command looks for the cause.
const STALL_PERIOD: Duration = Duration::from_secs(5);
/// Time without progress after which the command stops waiting. It is long enough for a failover or a node's restart.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);

/// Shown before a replay starts.
const SIDE_EFFECTS: &str = "the flow reconnects to its upstream once. Records that were rejected as possible duplicates \
    are stored too, so they may be stored twice";

pub(super) async fn run(client: &Client, id: &str, confirm: &Confirm) -> Result<(), Failure> {
    let mut replay = request(client, id, confirm.will_ask()).await?;
    if replay.records > 0 {
        note(SIDE_EFFECTS);
    }
    if replay.records > 0 && confirm.will_ask() {
        confirm.ask(&format!("Replay {} of {id}?", show::count(replay.records as usize, "rejected record")))?;
        replay = request(client, id, false).await?;
    }
    finish(client, id, &replay, client.format).await
}

/// Replays the listed flows one after another. A failure is added to `failures`, and does not stop the remaining flows.
pub(super) async fn run_for_flows(
    client: &Client,
    listed: &RejectedFlowsView,
    confirm: &Confirm,
    failures: &mut Failures,
) -> Result<(), Failure> {
    note(SIDE_EFFECTS);
    let records = show::count(listed.records as usize, "rejected record");
    confirm.ask(&format!("Replay {records} of {}?", show::count(listed.flows.len(), "flow")))?;
    let format = if client.format == Format::Table { Format::Table } else { Format::Ndjson };
    for flow in &listed.flows {
        let done = match request(client, &flow.flow, false).await {
            Ok(replay) => finish(client, &flow.flow, &replay, format).await,
            Err(failure) => Err(failure),
        };
        done.or_else(|failure| failures.note(&flow.flow, failure))?;
    }
    Ok(())
}

async fn request(client: &Client, id: &str, dry_run: bool) -> Result<ReplayView, Failure> {
    client.post(&["v1", "flows", id, "replay"], Some(&json!({ "dry_run": dry_run }))).await
}

/// Waits for a requested replay, and prints its result.
async fn finish(client: &Client, id: &str, replay: &ReplayView, format: Format) -> Result<(), Failure> {
    let mut rejected_again = 0;
    if let Some(through) = &replay.through {
        let bar = if format == Format::Table { ProgressBar::new(replay.records) } else { ProgressBar::hidden() };
        let left = follow(client, id, through, &bar).await;
        bar.finish_and_clear();
        rejected_again = left?.min(replay.records);
    }
    let (records, replayed) = (replay.records, replay.records - rejected_again);
    if format != Format::Table {
        let outcome = json!({ "flow": id, "records": records, "replayed": replayed, "rejected_again": rejected_again });
        return show::json(format, &outcome);
    }
    if records == 0 {
        return show::line(format!("{id} has no rejected records; nothing to replay"));
    }
    show::line(format!("{id}: {replayed} replayed, {rejected_again} rejected again"))?;
    if rejected_again > 0 {
        show::line(format!(
            "`tenure flow rejected {id}` shows the errors; records that the live feed had rejected during the replay \
             count as rejected again"
        ))?;
    }
    Ok(())
}

/// Waits until no record up to the fencing token `through` remains. Returns the number of rejected records then.
async fn follow(client: &Client, id: &str, through: &str, bar: &ProgressBar) -> Result<u64, Failure> {
    let (path, query) = (["v1", "flows", id, "replay"], [("through", through.to_owned())]);
    let (mut remaining, mut advanced_at, mut reported) = (bar.length().unwrap_or(u64::MAX), Instant::now(), None);
    let resume = format!("the replay stays requested; `tenure flow rejected {id}` shows its progress");
    loop {
        sleep(POLL_INTERVAL).await;
        let polled = timeout(POLL_TIMEOUT, client.get::<ReplayProgressView>(&path, &query)).await;
        let polled = polled.unwrap_or_else(|_| Err(Failure::Unavailable("the node is not responding".to_owned())));
        if let Some(progress) = polled.as_ref().ok().filter(|progress| progress.remaining != remaining) {
            (remaining, advanced_at) = (progress.remaining, Instant::now());
            bar.set_position(bar.length().unwrap_or_default().saturating_sub(remaining));
        }
        let is_stalled = advanced_at.elapsed() >= STALL_PERIOD;
        let (cause, failure): (String, fn(String) -> Failure) = match polled {
            Ok(progress) if remaining == 0 && (!progress.is_pending || is_stalled) => return Ok(progress.total),
            Ok(_) | Err(Failure::Unavailable(_)) if !is_stalled => continue,
            Ok(progress) if !progress.is_pending => {
                return Err(Failure::Conflict(format!(
                    "the replay of {id} was cancelled by a restart or a change of its sink, with {remaining} to go\n  \
                     repeat the command to replay the remaining records"
                )));
            }
            Ok(_) => (blocker(client, id).await?, Failure::Failed),
            Err(Failure::Unavailable(why)) => (why.lines().next().unwrap_or_default().to_owned(), Failure::Unavailable),
            Err(other) => return Err(other),
        };
        if advanced_at.elapsed() >= PROGRESS_TIMEOUT {
            let waited = show::span(PROGRESS_TIMEOUT);
            return Err(failure(format!("no progress in the replay of {id} for {waited}: {cause}\n  {resume}")));
        }
        if reported
            .as_ref()
            .is_none_or(|(known, at): &(String, Instant)| *known != cause && at.elapsed() >= STALL_PERIOD)
        {
            bar.suspend(|| note(&format!("no progress in the replay: {cause}; still waiting")));
            reported = Some((cause, Instant::now()));
        }
    }
}

/// Describes the flow's state. Fails if the replay cannot continue until the flow is resumed.
async fn blocker(client: &Client, id: &str) -> Result<String, Failure> {
    let Ok(Ok(flow)) = timeout(POLL_TIMEOUT, client.get::<FlowView>(&["v1", "flows", id], &[])).await else {
        return Ok("the flow's state cannot be read".to_owned());
    };
    let why = flow.line.reason.or(flow.last_error).map(|it| format!(": {} ({})", it.detail, it.code));
    let state = format!("{id} is {}{}", flow.line.state, why.unwrap_or_default());
    if flow.line.desired != "run" {
        return Err(Failure::Conflict(format!("{state}\n  the replay continues after `tenure flow resume {id}`")));
    }
    Ok(state)
}
