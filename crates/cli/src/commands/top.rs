//! `tenure top`: a terminal version of the dashboard.

mod activity;
mod painter;
mod screen;

use std::{
    collections::BTreeMap,
    io,
    io::{IsTerminal, Write},
    pin::pin,
    time::{Duration, Instant},
};

use anstream::{AutoStream, ColorChoice, adapter::strip_str};
use clap::Args;
use parking_lot::Mutex;
use tenure_api::views::{ClusterView, FlowLine, FlowPage, NodePage};
use terminal_size::{Height, Width};

use self::{activity::Activity, painter::Painter, screen::Screen};
use super::{client::Client, events, failure::Failure, show};

/// The width and height to assume if the terminal does not report its size.
const DEFAULT_TERMINAL_SIZE: (usize, usize) = (80, 24);
/// Interval between full reloads of all flows. Full reloads are needed because incremental updates do not include rates
/// and ages. On a slow connection, the interval grows to `FULL_RELOAD_FACTOR` times the duration of the last reload.
const FULL_RELOAD_INTERVAL: Duration = Duration::from_secs(10);
const FULL_RELOAD_FACTOR: u32 = 60;
/// If a response takes longer than this, the screen is marked as stale.
const STALE_THRESHOLD: Duration = Duration::from_secs(8);
const PAGE_SIZE: usize = 10_000;

/// The arguments of `tenure top`.
#[derive(Args)]
pub(super) struct Top {
    /// Refresh interval in seconds, from 1 to 3600.
    #[arg(long, value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3600))]
    every: u64,
}

/// The flows from the most recent API responses, updated incrementally.
#[derive(Default)]
struct LastResponses {
    flows: BTreeMap<String, FlowLine>,
    mark: Option<String>,
    /// The time at which the next full reload is due.
    next_full_reload: Option<Instant>,
}

impl Top {
    /// Refreshes the screen until Ctrl-C. If standard output is not a terminal, prints the overview once.
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let activity = Mutex::new(Activity::default());
        if !io::stdout().is_terminal() {
            let lines = fetch_screen(client, &mut LastResponses::default(), &activity, (160, usize::MAX)).await?;
            return show::styled(&lines.join("\n"));
        }
        let first: ClusterView = client.get(&["v1", "cluster"], &[]).await?;
        let after = Some(format!("{}:0", first.answered_by));
        // Connection errors are ignored here, because the refresh loop already shows them.
        let listen = events::follow(
            client,
            &[],
            after,
            |_| (),
            |event| {
                activity.lock().record(&event);
                Ok(())
            },
        );
        print!("{}", painter::ENTER);
        let ended = tokio::select! {
            ended = listen => ended,
            ended = self.refresh(client, &activity) => ended,
            _ = tokio::signal::ctrl_c() => Ok(()),
        };
        print!("{}", painter::LEAVE);
        io::stdout().flush()?;
        ended
    }

    async fn refresh(&self, client: &Client, activity: &Mutex<Activity>) -> Result<(), Failure> {
        let (mut seen, mut painter) = (LastResponses::default(), Painter::default());
        let mut last_response = Instant::now();
        loop {
            let size = terminal_size::terminal_size()
                .map_or(DEFAULT_TERMINAL_SIZE, |(Width(w), Height(h))| (w.into(), h.into()));
            // Keep showing the last screen, with a header that marks it as stale.
            let old = move |why: &str| format!("STALE for {}: {why}", show::span(last_response.elapsed()));
            let mut fetching = pin!(fetch_screen(client, &mut seen, activity, size));
            let lines = loop {
                match tokio::time::timeout(STALE_THRESHOLD, &mut fetching).await {
                    Ok(Ok(lines)) => {
                        last_response = Instant::now();
                        break lines;
                    }
                    Ok(Err(Failure::Unavailable(why))) => break painter.with_first_line(&old(&why)),
                    Ok(Err(other)) => return Err(other),
                    // The server may be frozen or the connection slow, so keep waiting for the response.
                    Err(_) => draw(painter.with_first_line(&old("no response yet")), &mut painter, size)?,
                }
            };
            draw(lines, &mut painter, size)?;
            tokio::time::sleep(Duration::from_secs(self.every)).await;
        }
    }
}

/// Draws the lines. If colour is off, the colour codes are removed from each line. They cannot be filtered from the
/// whole output stream, because that would also remove the escape codes that move the cursor.
fn draw(mut lines: Vec<String>, painter: &mut Painter, size: (usize, usize)) -> io::Result<()> {
    let mut out = io::stdout();
    if AutoStream::choice(&out) == ColorChoice::Never {
        lines = lines.iter().map(|line| strip_str(line).to_string()).collect();
    }
    out.write_all(painter.paint(lines, size).as_bytes())?;
    out.flush()
}

async fn fetch_screen(
    client: &Client,
    seen: &mut LastResponses,
    activity: &Mutex<Activity>,
    (width, height): (usize, usize),
) -> Result<Vec<String>, Failure> {
    seen.read(client).await?;
    let nodes: NodePage = client.get(&["v1", "nodes"], &[]).await?;
    let cluster = client.get(&["v1", "cluster"], &[]).await?;
    let activity = activity.lock();
    Ok(Screen { flows: &seen.flows, nodes: &nodes, cluster: &cluster, activity: &activity }.lines(width, height))
}

impl LastResponses {
    /// Fetches only the flows that changed, to save bandwidth, unless a full reload is due.
    async fn read(&mut self, client: &Client) -> Result<(), Failure> {
        let began = Instant::now();
        let is_due = self.next_full_reload.is_none_or(|at| began >= at);
        let mut query = vec![("limit", PAGE_SIZE.to_string())];
        query.extend(self.mark.clone().filter(|_| !is_due).map(|mark| ("since", mark)));
        let FlowPage { flows, mut next, mark, gone, .. } = client.get(&["v1", "flows"], &query).await?;
        match gone {
            Some(gone) => gone.iter().for_each(|id| drop(self.flows.remove(id))),
            None => {
                self.flows.clear();
                self.next_full_reload =
                    Some(Instant::now() + FULL_RELOAD_INTERVAL.max(began.elapsed() * FULL_RELOAD_FACTOR));
            }
        }
        self.mark = mark;
        self.flows.extend(flows.into_iter().map(|flow| (flow.id.clone(), flow)));
        while let Some(cursor) = next {
            let query = [("limit", PAGE_SIZE.to_string()), ("cursor", cursor)];
            let page: FlowPage = client.get(&["v1", "flows"], &query).await?;
            self.flows.extend(page.flows.into_iter().map(|flow| (flow.id.clone(), flow)));
            next = page.next;
        }
        Ok(())
    }
}
