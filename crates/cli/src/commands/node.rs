//! `tenure node`: lists nodes, and takes them out of service.

use std::time::{Duration, Instant};

use clap::Subcommand;
use comfy_table::{Cell, Color};
use tenure_api::views::{CordonView, DeadNodeView, NodePage, NodeView, PlanView};

use super::{
    client::Client,
    failure::{Failure, error},
    format::Format,
    show,
};

pub(super) const EXAMPLES: &str = "\
Examples:
  tenure node ls                  list the nodes
  tenure node drain n2 --wait     move all flows off n2, and wait until that is done
  tenure node uncordon n2         let n2 take flows again";

/// If no flow leaves a draining node for this long, the command prints what is blocking the drain.
const STALL_THRESHOLD: Duration = Duration::from_secs(5);
/// Maximum number of flows to list when a drain is blocked.
const MAX_LISTED_FLOWS: usize = 3;
/// Interval at which a draining node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The subcommands of `tenure node`.
#[derive(Subcommand)]
pub(super) enum Node {
    /// List the nodes with their state, number of flows and load.
    ///
    /// TYPE is the node's --role setting. ROLES shows whether the node is currently the coordinator or the store's
    /// leader. STANDBYS appears if any node has a standby.
    Ls,
    /// Show the details of one node.
    Show {
        /// The name of the node.
        name: String,
    },
    /// Hand a node's flows over to other nodes, and assign no new flows to it.
    Drain {
        /// The name of the node.
        name: String,
        /// Wait until all flows have left the node.
        #[arg(long)]
        wait: bool,
    },
    /// Assign no new flows to a node. It keeps the flows that it already has.
    Cordon {
        /// The name of the node.
        name: String,
    },
    /// Let a cordoned or drained node take flows again.
    Uncordon {
        /// The name of the node.
        name: String,
    },
}

impl Node {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        match self {
            Node::Ls => ls(client).await,
            Node::Show { name } => show_one(client, name).await,
            Node::Drain { name, wait } => {
                set_cordon(client, name, "drain").await?;
                if *wait { wait_until_drained(client, name).await } else { Ok(()) }
            }
            Node::Cordon { name } => set_cordon(client, name, "cordon").await,
            Node::Uncordon { name } => set_cordon(client, name, "uncordon").await,
        }
    }
}

async fn ls(client: &Client) -> Result<(), Failure> {
    let page: NodePage = client.get(&["v1", "nodes"], &[]).await?;
    if client.format != Format::Table {
        return show::list(client.format, &page, &page.nodes);
    }
    let has_standbys = page.nodes.iter().any(|node| node.standbys > 0);
    let mut header = vec!["NAME", "STATE", "TYPE", "FLOWS", "RUNNING", "ROLES", "API", "LABELS", "BUSY"];
    header.extend(has_standbys.then_some("STANDBYS"));
    let mut table = show::table(&header);
    for node in &page.nodes {
        let row = [
            Cell::new(&node.name),
            state(node),
            Cell::new(show::or_dash(node.role.as_ref())),
            Cell::new(node.flows),
            Cell::new(node.running),
            Cell::new(elected_roles(node)),
            Cell::new(show::or_dash(node.api.as_ref())),
            Cell::new(show::labels(&node.labels)),
            Cell::new(busy(node)),
        ];
        table.add_row(row.into_iter().chain(has_standbys.then(|| Cell::new(node.standbys))));
    }
    for node in page.dead.iter().filter(|dead| page.nodes.iter().all(|node| node.name != dead.name)) {
        let state = Cell::new(format!("gone {}", dead_for(node)).trim_end()).fg(Color::Red);
        let rest = ["-", "0", "0", "-", "-", &show::labels(&node.labels), "-"].map(Cell::new);
        table.add_row([Cell::new(&node.name), state].into_iter().chain(rest).chain(has_standbys.then(|| Cell::new(0))));
    }
    show::print(&table)
}

/// Formats how long a node has been dead, such as `for 3m`. Returns an empty string if the server does not know.
pub(super) fn dead_for(node: &DeadNodeView) -> String {
    node.for_ms.map(|ms| format!("for {}", show::span(Duration::from_millis(ms)))).unwrap_or_default()
}

fn state(node: &NodeView) -> Cell {
    match (&node.cordon, node.state.as_str()) {
        (_, "live") if node.unfit.is_some() => Cell::new("unfit").fg(Color::Red),
        (Some(cordon), "live") => Cell::new(cordon).fg(Color::Yellow),
        (Some(cordon), state) => Cell::new(format!("{state}, {cordon}")).fg(Color::Yellow),
        (None, "live") => Cell::new("live").fg(Color::Green),
        (None, state) => Cell::new(state).fg(Color::Red),
    }
}

fn busy(node: &NodeView) -> String {
    show::or_dash(node.busy_percent.map(|percent| format!("{percent} %")))
}

fn elected_roles(node: &NodeView) -> String {
    let all: Vec<&str> = [(node.coordinator, "coordinator"), (node.raft_leader, "leader")]
        .iter()
        .filter(|(has, _)| *has)
        .map(|(_, name)| *name)
        .collect();
    if all.is_empty() { "-".to_owned() } else { all.join(" ") }
}

async fn show_one(client: &Client, name: &str) -> Result<(), Failure> {
    let node: NodeView = client.get(&["v1", "nodes", name], &[]).await?;
    if client.format != Format::Table {
        return show::json(client.format, &node);
    }
    let standbys = show::count(node.standbys as usize, "standby");
    let standbys = if node.standbys > 0 { format!(", {standbys}") } else { String::new() };
    show::facts(&[
        ("name", node.name.clone()),
        ("state", node.unfit.as_ref().map_or_else(|| node.state.clone(), |why| format!("{}, but {why}", node.state))),
        ("cordon", show::or_dash(node.cordon.clone())),
        ("type", show::or_dash(node.role.clone())),
        ("roles", elected_roles(&node)),
        ("flows", format!("{} ({} running){standbys}", node.flows, node.running)),
        ("busy", busy(&node)),
        ("capacity", node.capacity.map_or_else(|| "no limit".to_owned(), |c| c.to_string())),
        ("labels", show::labels(&node.labels)),
        ("api", show::or_dash(node.api)),
        ("peer", show::or_dash(node.peer)),
        ("session", show::or_dash(node.session)),
        ("version", show::or_dash(node.version)),
        ("features", show::or_dash((!node.features.is_empty()).then(|| node.features.join(", ")))),
    ])
}

async fn set_cordon(client: &Client, name: &str, action: &str) -> Result<(), Failure> {
    let response: CordonView = client.post(&["v1", "nodes", name, action], None).await?;
    if client.format != Format::Table {
        return show::json(client.format, &response);
    }
    show::line(match response.cordon.as_deref() {
        Some("draining") => format!("{name} is draining: it hands its flows over and takes no new ones"),
        Some(_) => format!("{name} is cordoned: it takes no new flows"),
        None => format!("{name} is uncordoned: it takes flows again"),
    })
}

/// Prints the planner's reasons for the flows that no other node can take.
async fn print_blockers(client: &Client) -> Result<(), Failure> {
    let plan: PlanView = client.get(&["v1", "plan"], &[]).await?;
    for unplaced in plan.unplaced.iter().take(MAX_LISTED_FLOWS) {
        error(&format!("{}: {}", unplaced.flow, unplaced.reason.detail));
    }
    if plan.unplaced.len() > MAX_LISTED_FLOWS {
        error(&format!("and {} more; run `tenure plan` to list them all", plan.unplaced.len() - MAX_LISTED_FLOWS));
    }
    Ok(())
}

async fn wait_until_drained(client: &Client, name: &str) -> Result<(), Failure> {
    let bar = indicatif::ProgressBar::no_length();
    bar.set_style(
        indicatif::ProgressStyle::with_template("{spinner} {msg}")
            .unwrap_or_else(|_| indicatif::ProgressStyle::default_spinner()),
    );
    let (mut left, mut since, mut has_warned) = (u64::MAX, Instant::now(), false);
    loop {
        let node: NodeView = client.get(&["v1", "nodes", name], &[]).await?;
        // An overlap is progress too, and it has a timeout of its own.
        if node.flows != left || node.overlapping_moves > 0 {
            (left, since) = (node.flows, Instant::now());
        } else if !has_warned && since.elapsed() >= STALL_THRESHOLD {
            has_warned = true;
            bar.suspend(|| {
                error(&format!("no flow has left {name} for {} s; still waiting", STALL_THRESHOLD.as_secs()))
            });
            print_blockers(client).await?;
        }
        if node.flows == 0 {
            bar.finish_and_clear();
            return if client.format == Format::Table {
                show::line(format!("{name} has no flows left"))
            } else {
                Ok(())
            };
        }
        let overlaps = match node.overlapping_moves {
            0 => String::new(),
            moves => format!("; waiting for the next node to connect for {moves} of them"),
        };
        bar.set_message(format!("{} left on {name}{overlaps}", show::count(node.flows as usize, "flow")));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
