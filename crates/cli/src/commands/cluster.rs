//! `tenure cluster`: commands for the cluster as a whole.

use std::time::Duration;

use clap::Subcommand;
use serde_json::json;
use tenure_api::views::{ClusterView, DiscardedView, MemberGoneView, NodePage, RekeyView};

use super::{backlog, backup, client::Client, failure::Failure, format::Format, show};

/// The subcommands of `tenure cluster`.
#[derive(Subcommand)]
pub(super) enum ClusterCommand {
    /// Show the cluster's health and problems, its coordinator, the status of the store, and any problems of catalogs.
    Status,
    /// Wait until the cluster is healthy, no flow is moving and all flows are running (for deployment scripts).
    Wait(super::wait::Wait),
    /// List the cluster's members, with their type (the --role setting) and their part in the store's quorum.
    Members,
    /// Remove a server that is permanently gone, so that it no longer counts towards quorum.
    Remove {
        /// The name of the server.
        name: String,
    },
    /// Encrypt all sealed secrets with a new key, which previous values of TENURE_SECRET cannot unlock.
    ///
    /// No flows are restarted.
    Rekey {
        /// Discard keys whose TENURE_SECRET has been lost. Documents whose secrets were encrypted with those keys must
        /// be applied again.
        #[arg(long)]
        force: bool,
    },
    /// Export all flows and catalogs, with their suspensions, checkpoints, transfers and sealed secrets.
    Export(backup::Export),
    /// Create the flows and catalogs of an export; existing ones are never replaced.
    Import(backup::Import),
    /// Acknowledge that the store's database has lost flows or catalogs, which clears that problem from `cluster
    /// status`.
    Acknowledge,
    /// Delete a record that the servers cannot read, so that they become ready again.
    Discard {
        /// The record's key, as `cluster status` shows it.
        key: String,
    },
}

impl ClusterCommand {
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        match self {
            ClusterCommand::Status => status(client).await,
            ClusterCommand::Wait(wait) => wait.run(client).await,
            ClusterCommand::Members => members(client).await,
            ClusterCommand::Remove { name } => remove(client, name).await,
            ClusterCommand::Rekey { force } => rekey(client, *force).await,
            ClusterCommand::Export(export) => export.run(client).await,
            ClusterCommand::Import(import) => import.run(client).await,
            ClusterCommand::Acknowledge => backup::acknowledge(client).await,
            ClusterCommand::Discard { key } => discard(client, key).await,
        }
    }
}

async fn remove(client: &Client, name: &str) -> Result<(), Failure> {
    let gone: MemberGoneView = client.delete(&["v1", "cluster", "members", name], &[]).await?;
    if client.format != Format::Table {
        return show::json(client.format, &gone);
    }
    show::line(format!("{name} was removed from the cluster; if it is started again, it joins as a new member"))
}

async fn discard(client: &Client, key: &str) -> Result<(), Failure> {
    let gone: DiscardedView = client.delete(&["v1", "cluster", "unreadable"], &[("key", key.to_owned())]).await?;
    if client.format != Format::Table {
        return show::json(client.format, &gone);
    }
    show::line(format!("the record {key} was discarded"))
}

async fn rekey(client: &Client, force: bool) -> Result<(), Failure> {
    let done: RekeyView = client.post(&["v1", "cluster", "rekey"], Some(&json!({ "force": force }))).await?;
    if client.format != Format::Table {
        return show::json(client.format, &done);
    }
    show::line(format!("re-encrypted {} with a new key", show::count(done.records, "record")))
}

async fn status(client: &Client) -> Result<(), Failure> {
    let cluster: ClusterView = client.get(&["v1", "cluster"], &[]).await?;
    if client.format != Format::Table {
        return show::json(client.format, &cluster);
    }
    let mut facts = vec![
        ("health", cluster.health),
        ("coordinator", show::or_dash(cluster.coordinator)),
        ("engine", cluster.engine),
        ("revision", cluster.revision.to_string()),
        ("cluster ID", cluster.cluster_id),
        ("lineage", cluster.lineage.to_string()),
        ("reported by", cluster.answered_by),
    ];
    if let Some(raft) = cluster.raft {
        facts.push(("raft leader", show::or_dash(raft.leader)));
        facts.push(("raft term", raft.term.to_string()));
        facts.push(("voters", raft.voters.join(" ")));
        if !raft.learners.is_empty() {
            facts.push(("learners", raft.learners.join(" ")));
        }
    }
    if let Some(database) = cluster.database {
        let took = Duration::from_micros(database.answers_in_us).as_secs_f64() * 1000.0;
        let state = match database.error {
            Some(error) => format!("failing: {error}"),
            None if cluster.quorum => format!("responds in {took:.1} ms"),
            None => "unavailable".to_owned(),
        };
        facts.push(("database", format!("{}, {state}", database.place)));
        facts.push(("servers", database.servers.join(" ")));
    }
    if !cluster.dead_nodes.is_empty() {
        let dead = cluster.dead_nodes.iter().map(|node| format!("{} {}", node.name, super::node::dead_for(node)));
        facts.push(("gone nodes", dead.map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join(", ")));
    }
    for node in &cluster.dead_nodes {
        if let Some(backlog) = node.backlog.as_ref().filter(|backlog| backlog.records > 0) {
            let (name, records) = (&node.name, show::count(backlog.records as usize, "record"));
            facts.push(("", format!("{name} had a backlog of {records}; start it with the same spool to store them")));
        }
    }
    if cluster.keys_in_clear {
        facts.push((
            "secrets",
            "encrypted, but the keys are in the store unprotected; set TENURE_SECRET to protect them".to_owned(),
        ));
    }
    let catalogs = cluster.catalog_problems.iter().map(|problem| {
        ("warning", format!("{}: {}\n{}", problem.title, show::printable(&problem.detail), problem.remedy))
    });
    facts.splice(1..1, backlog::facts(cluster.backlog.as_ref()).into_iter().chain(catalogs));
    if !cluster.complaints.is_empty() {
        facts.insert(1, ("", cluster.complaints.join("\n")));
    }
    show::facts(&facts)
}

async fn members(client: &Client) -> Result<(), Failure> {
    let cluster: ClusterView = client.get(&["v1", "cluster"], &[]).await?;
    let page: NodePage = client.get(&["v1", "nodes"], &[]).await?;
    if client.format != Format::Table {
        return show::list(client.format, &page, &page.nodes);
    }
    let raft = cluster.raft.as_ref();
    let part = |name: &str| match raft {
        Some(raft) if raft.leader.as_deref() == Some(name) => "leader",
        Some(raft) if raft.voters.iter().any(|v| v == name) => "voter",
        Some(raft) if raft.learners.iter().any(|l| l == name) => "learner",
        Some(_) | None => "-",
    };
    let mut table = show::table(&["NAME", "STATE", "TYPE", "STORE", "COORDINATOR", "PEER", "API", "VERSION"]);
    for node in &page.nodes {
        table.add_row([
            node.name.clone(),
            node.state.clone(),
            show::or_dash(node.role.clone()),
            part(&node.name).to_owned(),
            if node.coordinator { "yes" } else { "-" }.to_owned(),
            show::or_dash(node.peer.clone()),
            show::or_dash(node.api.clone()),
            show::or_dash(node.version.clone()),
        ]);
    }
    // A voter that is down has no session and is missing from the node list, but it is still a member.
    let known = |name: &String| page.nodes.iter().any(|node| node.name == *name);
    for name in raft.iter().flat_map(|r| r.voters.iter().chain(&r.learners)).filter(|name| !known(name)) {
        table.add_row([name.as_str(), "gone", "-", part(name), "-", "-", "-", "-"]);
    }
    show::print(&table)
}
