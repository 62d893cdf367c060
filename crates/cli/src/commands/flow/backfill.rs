//! `tenure flow backfill`: fills a range from a feed's history, and shows the progress.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tenure_api::views::{BackfillRequestView, BackfillView, FlowView, GapsView, StateView};
use tenure_document::flow::reason::Code;
use tokio::time::{Instant, sleep};

use crate::commands::{
    client::Client,
    failure::{Failure, note},
    format::Format,
    show,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After this time without progress, the command looks for the cause.
const STALL_PERIOD: Duration = Duration::from_secs(5);
/// After this time without progress, the command gives up. The backfill stays requested.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
/// How often the progress is printed if there is no terminal for a progress bar.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The arguments of `tenure flow backfill`.
#[derive(clap::Args)]
pub(in crate::commands) struct Backfill {
    /// The ID of the flow.
    id: String,
    /// The first position. If the flow's `backfill.by` is a unit of time: a time such as 2026-03-01T12:00:00Z.
    #[arg(long, value_name = "POSITION|TIME")]
    from: String,
    /// The last position or time. A time may also be `now`.
    #[arg(long, value_name = "POSITION|TIME")]
    to: String,
    /// Return once the request is accepted. `tenure flow history` shows its progress.
    #[arg(long)]
    no_wait: bool,
}

impl Backfill {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let (id, range) = (&self.id, json!({ "from": self.from, "to": self.to }));
        let accepted = client.post::<BackfillRequestView>(&["v1", "flows", id, "backfill"], Some(&range)).await?;
        if self.no_wait {
            return match client.format {
                Format::Table => {
                    show::line(format!("requested the backfill; `tenure flow history {id}` shows its progress"))
                }
                format => show::json(format, &accepted),
            };
        }
        let style = ProgressStyle::with_template("{wide_bar} {msg}").unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = if client.format == Format::Table { ProgressBar::new(100) } else { ProgressBar::hidden() };
        let done = follow(client, &accepted, &bar.clone().with_style(style)).await;
        bar.finish_and_clear();
        let done = done?;
        let (records, from, to) = (show::count(done.records as usize, "record"), &done.from, &done.to);
        let summary = show::printable(&format!("the history of {id} had {records} from {from} to {to}"));
        match client.format {
            Format::Table if done.shortfall.is_none() => show::line(format!("{summary}; the range is complete"))?,
            Format::Table => (),
            format => show::json(format, &done)?,
        }
        done.shortfall
            .map_or(Ok(()), |why| Err(Failure::Failed(format!("{summary}, but the range may be incomplete\n  {why}"))))
    }
}

/// Waits until the backfill has finished.
async fn follow(client: &Client, accepted: &BackfillRequestView, bar: &ProgressBar) -> Result<BackfillView, Failure> {
    let (id, started) = (accepted.flow.as_str(), Instant::now());
    let (mut known, mut advanced_at, mut logged_at, mut reported) = (None, started, started, None);
    loop {
        sleep(POLL_INTERVAL).await;
        let since = [("since", format!("{}s", started.elapsed().as_secs() + 600))];
        let gaps = match client.get::<GapsView>(&["v1", "flows", id, "gaps"], &since).await {
            Err(Failure::Unavailable(_)) => Vec::new(),
            view => view?.gaps,
        };
        let progress = gaps.into_iter().filter_map(|gap| gap.backfill).find(|it| it.request == Some(accepted.request));
        match progress.filter(|progress| known.as_ref() != Some(progress)) {
            Some(progress) if progress.is_finished => return Ok(progress),
            Some(progress) => {
                bar.set_position(progress.percent.unwrap_or_default().into());
                bar.set_message(describe(&progress));
                if bar.is_hidden() && logged_at.elapsed() >= LOG_INTERVAL {
                    note(&describe(&progress));
                    logged_at = Instant::now();
                }
                (known, advanced_at) = (Some(progress), Instant::now());
            }
            None if advanced_at.elapsed() >= STALL_PERIOD => {
                let cause = blocker(client, id).await;
                if advanced_at.elapsed() >= PROGRESS_TIMEOUT {
                    return Err(Failure::Failed(format!(
                        "no progress in the backfill of {id} for {}: {cause}\n  it stays requested; `tenure flow history \
                         {id}` shows its progress, and `tenure flow restart {id}` cancels it",
                        show::span(PROGRESS_TIMEOUT)
                    )));
                }
                if reported.replace(cause.clone()).is_none_or(|known| known != cause) {
                    bar.suspend(|| note(&format!("no progress in the backfill: {cause}; still waiting")));
                }
            }
            None => (),
        }
    }
}

/// Describes an unfinished backfill in a few words.
pub(super) fn describe(progress: &BackfillView) -> String {
    let percent = progress.percent.map(|percent| format!("{percent}%, ")).unwrap_or_default();
    let reached = progress.reached.as_ref().map(|point| format!(", at {}", show::printable(point))).unwrap_or_default();
    format!("{percent}{}{reached}", show::count(progress.records as usize, "record"))
}

async fn blocker(client: &Client, id: &str) -> String {
    let Ok(FlowView { line, problems, .. }) = client.get(&["v1", "flows", id], &[]).await else {
        return "the flow's state cannot be read".to_owned();
    };
    let own = problems.iter().find(|it| it.kind == Code::BackfillIncomplete.as_str());
    show::printable(&match (own, line.reason) {
        (Some(problem), _) => problem.reason.detail.clone(),
        (None, Some(reason)) if line.state != StateView::Running => {
            format!("{id} is {}: {}", line.state, reason.detail)
        }
        (None, _) if line.state != StateView::Running => format!("{id} is {}", line.state),
        (None, _) => "it waits for its turn at the upstream, or for the history to catch up".to_owned(),
    })
}
