//! The command line, with one module per top-level command. Except for `up` and `demo`, commands either use only the
//! public HTTP API or work offline. `verify` also queries the sinks.

mod apply;
mod authentication;
mod backlog;
mod backup;
mod catalog;
mod check;
mod client;
mod cluster;
mod completions;
mod confirm;
mod credentials;
mod diff;
mod director;
mod dps;
mod events;
mod explain;
mod failure;
mod files;
mod flow;
mod format;
pub(crate) mod groups;
mod machines;
mod man;
mod masking;
mod health;
mod init;
mod node;
mod note;
mod local_node;
mod plan;
mod problems;
mod proxy;
mod schema;
mod show;
mod tail;
mod token;
mod top;
mod trial;
mod up;
mod usage;
mod verify;
mod wait;
mod wording;

use std::process::ExitCode;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, builder::Resettable};
use client::Client;
use failure::Failure;
use format::Format;

const EXAMPLES: &str = "\
Examples:
  tenure demo --seconds 30           watch a failover in a demo cluster on this machine
  tenure up                          start a single node; no other services are needed
  tenure init URL > feeds.yaml       sample a feed and write a flow document for it
  tenure try feeds.yaml              preview a flow's rows, without a cluster
  tenure apply -f feeds.yaml         create or update the flows in a file
  tenure flow ls                     list the flows and their states
  tenure flow why acme.trades        explain where a flow runs, or why it is not running
  tenure verify -f feeds.yaml        check the data in the sinks

Exit codes: 0 success, 1 failure, 2 invalid usage, 3 not found, 4 conflict, 5 cluster unavailable.";

/// Keeps every data feed running on exactly one node of a cluster, and stores its records exactly once.
#[derive(Parser)]
#[command(name = "tenure", version, after_help = EXAMPLES, max_term_width = 110)]
struct Cli {
    #[command(flatten)]
    client_options: ClientOptions,
    #[command(subcommand)]
    command: Command,
}

/// Options shared by all commands that send requests to a cluster.
#[derive(Args, Clone, Debug)]
pub(crate) struct ClientOptions {
    /// API address of any node in the cluster [default: the node on this machine, http://127.0.0.1:7070].
    #[arg(long, global = true, env = "TENURE_SERVER", value_name = "URL", help_heading = "Client options")]
    server: Option<String>,
    /// Output format.
    #[arg(
        long,
        global = true,
        env = "TENURE_OUTPUT",
        default_value = "table",
        value_name = "FORMAT",
        help_heading = "Client options"
    )]
    output: Format,
}

// The order of the variants determines the groups in the help; see `groups`.
#[derive(Subcommand)]
enum Command {
    /// Start a node.
    ///
    /// Without options, the node forms a cluster of its own on this machine. Flags override environment variables,
    /// which override `tenure.toml`. On SIGTERM or Ctrl-C, the node hands its flows over to other nodes before it
    /// exits.
    #[command(after_help = up::EXAMPLES)]
    Up(Box<tenure_config::RawConfig>),
    /// Run a demo cluster on this machine, kill a node, block the database, and check that no records were lost.
    Demo(crate::demo::Args),
    /// Run or inspect directors, which redirect clients to services and flows.
    #[command(visible_alias = "directors", after_help = director::EXAMPLES)]
    Director(director::Director),
    /// Sample a feed and print a flow document for it.
    ///
    /// The document has a column for each field that is common in the sampled records. It also names the field that is
    /// most likely to be the position. No cluster is needed.
    ///
    /// The command fails if the feed is binary, or if the document would reject more than a tenth of the sample, not
    /// counting up to two greeting lines. For a paged API, it may request further pages to test paging parameters.
    #[command(after_help = init::EXAMPLES)]
    Init(init::Init),
    /// Connect to a flow's source and show what the flow would store, without writing anything.
    ///
    /// Shows the conversation with the upstream, the rows, the position, and the records that would be rejected,
    /// filtered or dropped as repeats. No cluster is needed, and the sink is not opened. Secrets are read on this
    /// machine, and are hidden in the output.
    #[command(after_help = trial::EXAMPLES)]
    Try(trial::Trial),
    /// Validate flow and catalog documents without a cluster.
    #[command(after_help = check::EXAMPLES)]
    Check(check::Check),
    /// Explain the delivery guarantees of a flow or catalog, or list all reason codes.
    Explain(explain::Explain),
    /// Create or update flows and catalogs from files.
    ///
    /// All documents are validated first. If any of them has an error, nothing is sent to the cluster.
    #[command(after_help = apply::EXAMPLES)]
    Apply(apply::Apply),
    /// List, inspect, suspend, restart and move flows.
    #[command(subcommand, visible_alias = "flows", after_help = flow::EXAMPLES)]
    Flow(flow::Flow),
    /// Manage catalogs, which create a flow for each row of a table or list.
    #[command(subcommand, visible_alias = "catalogs", after_help = catalog::EXAMPLES)]
    Catalog(catalog::Catalog),
    /// Show a live overview of flows, problems, nodes and recent activity.
    Top(top::Top),
    /// Print cluster events as they happen, or recent events.
    #[command(after_help = events::EXAMPLES)]
    Events(events::Events),
    /// Show the records and bytes that flows have stored, by day, flow or label.
    #[command(after_help = usage::EXAMPLES)]
    Usage(usage::Usage),
    /// Check whether the node on this machine is alive or ready (for container health checks).
    Health(health::Health),
    /// Check the data in the sinks for gaps, duplicates and fencing violations.
    #[command(after_help = verify::EXAMPLES)]
    Verify(Box<verify::Verify>),
    /// List, cordon and drain nodes.
    #[command(subcommand, visible_alias = "nodes", after_help = node::EXAMPLES)]
    Node(node::Node),
    /// Show the cluster's health, manage its members, and export or import its state.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Show which flows would move and why, without changing anything.
    #[command(after_help = plan::EXAMPLES)]
    Plan(plan::Compare),
    /// Create or revoke API tokens.
    #[command(after_help = token::EXAMPLES)]
    Token(token::Token),
    /// Serve a remote cluster's API and dashboard on this machine, adding the API token to each request.
    #[command(after_help = proxy::EXAMPLES)]
    Proxy(proxy::Proxy),
    /// Check whether Tenure can be the data plane for the assets of a dataspace connector.
    #[command(subcommand, after_help = dps::EXAMPLES)]
    Dps(dps::Dps),
    /// Print the schema of flow documents, catalogs, the HTTP API or Tenure's own tables.
    #[command(after_help = schema::EXAMPLES)]
    Schema(schema::Schema),
    /// Print a shell completion script.
    #[command(after_help = completions::EXAMPLES)]
    Completions(completions::Completions),
    /// Print the man page.
    #[command(after_help = man::EXAMPLES)]
    Man,
}

/// Parses the command line, runs the command and returns the exit code.
pub fn run() -> ExitCode {
    let command = groups::with_grouped_help(without_empty_variables(Cli::command()));
    let cli = match Cli::from_arg_matches(&command.get_matches()) {
        Ok(cli) => cli,
        Err(error) => error.exit(),
    };
    let format = cli.client_options.output;
    match perform(cli) {
        Ok(code) => code,
        Err(failure) => failure.report(format),
    }
}

/// Treats empty environment variables as unset, because container platforms often define variables without a value.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |arg: &clap::Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    let command = command.mut_args(|arg| if is_empty(&arg) { arg.env(Resettable::Reset) } else { arg });
    command.mut_subcommands(without_empty_variables)
}

fn perform(cli: Cli) -> Result<ExitCode, Failure> {
    let Cli { client_options: options, command } = cli;
    let done = |result: Result<(), Failure>| result.map(|()| ExitCode::SUCCESS);
    match command {
        Command::Up(raw) => up::run(*raw, options.output),
        Command::Demo(args) => {
            runtime()?.block_on(crate::demo::run(args)).map_err(|e| Failure::failed(format!("{e:?}")))
        }
        Command::Init(init) => done(runtime()?.block_on(init.run(options.output))),
        Command::Try(trial) => done(runtime()?.block_on(trial.run(options.output))),
        Command::Check(check) => done(check.run(options.output)),
        Command::Dps(dps) => done(runtime()?.block_on(dps.run(options.output))),
        Command::Explain(explain) => done(explain.run(&options)),
        Command::Schema(schema) => done(schema.run()),
        Command::Completions(completions) => done(completions.run()),
        Command::Man => done(man::run()),
        Command::Apply(apply) => done(with_client(&options, async |client| apply.run(client).await)),
        Command::Flow(flow) => done(with_client(&options, async |client| flow.run(client).await)),
        Command::Catalog(catalog) => done(with_client(&options, async |client| catalog.run(client).await)),
        Command::Node(node) => done(with_client(&options, async |client| node.run(client).await)),
        Command::Cluster(cluster) => done(with_client(&options, async |client| cluster.run(client).await)),
        Command::Director(director) => director.run(&options),
        Command::Token(token) => done(token.run(&options)),
        Command::Proxy(proxy) => done(runtime()?.block_on(proxy.run(&options))),
        Command::Health(health) => done(with_client(&options, async |client| health.run(client).await)),
        Command::Plan(compare) if compare.is_requested() => done(compare.run(&options)),
        Command::Plan(_) => done(with_client(&options, async |client| plan::run(client).await)),
        Command::Verify(verify) => done(with_client(&options, async |client| verify.run(client).await)),
        Command::Usage(usage) => done(with_client(&options, async |client| usage.run(client).await)),
        Command::Top(top) => done(with_client(&options, async |client| top.run(client).await)),
        Command::Events(events) => done(with_client(&options, async |client| events.run(client).await)),
    }
}

fn with_client(options: &ClientOptions, work: impl AsyncFnOnce(&Client) -> Result<(), Failure>) -> Result<(), Failure> {
    let client = Client::new(options)?;
    runtime()?.block_on(work(&client))
}

fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    tokio::runtime::Runtime::new().map_err(|error| Failure::failed(format!("cannot start the async runtime: {error}")))
}

#[cfg(test)]
mod manual_tests;
#[cfg(test)]
mod tests;
