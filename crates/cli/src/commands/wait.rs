//! `tenure cluster wait`: lets a script wait until the cluster is healthy and its flows run.

use std::time::Duration;

use clap::Args;
use serde::Serialize;
use tenure_api::views::{ClusterView, FlowLine, NodePage, PlanView};
use tenure_document::flow::spec::Span;
use tokio::time::{Instant, sleep, timeout_at};

use super::{client::Client, failure::Failure, format::Format, problems::tally, show};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum timeout for one poll. It applies even if `--timeout` is shorter, so that `--timeout 0s` still checks once.
const MIN_POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The arguments of `tenure cluster wait`.
#[derive(Args)]
pub(super) struct Wait {
    /// Also wait until at least this many nodes are live.
    #[arg(long, value_name = "N", default_value_t = 1)]
    nodes: usize,
    /// Succeed even if up to this many flows are not running, for example because their upstreams are down.
    #[arg(long, value_name = "N", default_value_t = 0)]
    allow_down: usize,
    /// Give up after this time. The exit code is then 1, or 5 if the cluster cannot be reached.
    #[arg(long, value_name = "SPAN", default_value = "5m")]
    timeout: Span,
}

#[derive(Serialize)]
struct ReadyCluster {
    nodes: usize,
    running: usize,
    down: usize,
}

impl Wait {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let (deadline, mut printed_at) = (Instant::now() + self.timeout.0, None::<Instant>);
        loop {
            let polled = timeout_at(deadline.max(Instant::now() + MIN_POLL_TIMEOUT), self.poll(client)).await;
            let polled = polled.unwrap_or_else(|_| Err(Failure::Unavailable("the node is not responding".to_owned())));
            let (why, failure): (String, fn(String) -> Failure) = match polled {
                Ok(Ok(ready)) => return ready.print(client.format),
                Ok(Err(why)) => (why, Failure::Failed),
                // Keep polling, because the node that we are connected to may be the one being restarted.
                Err(Failure::Unavailable(why)) => (why, Failure::Unavailable),
                Err(failure) => return Err(failure),
            };
            if Instant::now() >= deadline {
                return Err(failure(format!("timed out after {}: {why}", show::span(self.timeout.0))));
            }
            if client.format == Format::Table && printed_at.is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL) {
                printed_at = Some(Instant::now());
                show::line(format!("not ready yet: {}", why.lines().next().unwrap_or_default()))?;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks the cluster once. The inner error describes what is not ready yet.
    async fn poll(&self, client: &Client) -> Result<Result<ReadyCluster, String>, Failure> {
        let cluster: ClusterView = client.get(&["v1", "cluster"], &[]).await?;
        if !cluster.stable {
            return Ok(Err(cluster.complaints.join("; ")));
        }
        let page: NodePage = client.get(&["v1", "nodes"], &[]).await?;
        let mut with_session = page.nodes.iter().filter(|node| node.session.is_some());
        let nodes = with_session.clone().count();
        if let Some(node) = with_session.find(|node| node.state != "live") {
            return Ok(Err(format!("node {} is {}", node.name, node.state)));
        }
        if nodes < self.nodes {
            return Ok(Err(format!("{nodes} of {} nodes are live", self.nodes)));
        }
        let plan: PlanView = client.get(&["v1", "plan"], &[]).await?;
        let moves = plan.moves.iter().filter(|it| !it.waits_for_room).count();
        if moves > 0 {
            return Ok(Err(format!("{} still to be placed or moved", show::count(moves, "flow"))));
        }
        let (_, mut flows) = client.flows(&[]).await?;
        flows.retain(|flow| flow.desired == "run");
        let down: Vec<&FlowLine> = flows.iter().filter(|it| !matches!(&*it.condition, "running" | "notable")).collect();
        Ok(match down.first().filter(|_| down.len() > self.allow_down) {
            None => Ok(ReadyCluster { nodes, running: flows.len() - down.len(), down: down.len() }),
            Some(FlowLine { id, reason, .. }) => {
                let why = reason.as_ref().map(|it| format!(" ({}: {})", it.code, it.detail)).unwrap_or_default();
                let (count, total, states) = (down.len(), flows.len(), tally(down.iter().copied()));
                Err(format!(
                    "{count} of {total} flows are not running normally ({states}), such as {id}{why}; see --allow-down"
                ))
            }
        })
    }
}

impl ReadyCluster {
    fn print(&self, format: Format) -> Result<(), Failure> {
        if format != Format::Table {
            return show::json(format, self);
        }
        let (nodes, flows) = (show::count(self.nodes, "node"), show::count(self.running + self.down, "flow"));
        show::line(format!("the cluster is ready: {nodes}, {} of {flows} running", self.running))
    }
}
