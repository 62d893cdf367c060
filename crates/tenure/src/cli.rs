//! The command line: one file per noun. Everything but `up` and `demo` speaks the public HTTP API
//! only, or nothing at all; `verify` also asks the sinks.

mod apply;
mod backup;
mod catalog;
mod check;
mod client;
mod cluster;
mod completions;
mod director;
mod events;
mod explain;
mod failure;
mod flow;
mod format;
mod machines;
mod man;
mod health;
mod node;
mod own;
mod plan;
mod problems;
mod proxy;
mod schema;
mod show;
mod token;
mod top;
mod up;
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
  tenure demo --seconds 30           see the main job done on this machine
  tenure up                          start a node: one machine, nothing else needed
  tenure apply -f feeds.yaml         tell it what to run
  tenure flow ls                     see how the flows are doing
  tenure flow why acme.trades        where it is, why there, and why it does not run
  tenure verify -f feeds.yaml        check what the databases hold

Exit codes: 0 done, 1 failed, 2 usage, 3 not found, 4 conflict, 5 cluster unavailable.";

/// Keeps every feed running on exactly one node of a cluster, its data landing exactly once.
#[derive(Parser)]
#[command(name = "tenure", version, after_help = EXAMPLES, max_term_width = 110, disable_help_subcommand = true)]
struct Cli {
    #[command(flatten)]
    ask: Ask,
    #[command(subcommand)]
    command: Command,
}

/// What every command that asks a cluster takes.
#[derive(Args, Clone, Debug)]
pub(crate) struct Ask {
    /// The API of any node of the cluster [default: the node on this machine, http://127.0.0.1:7070].
    #[arg(long, global = true, env = "TENURE_SERVER", value_name = "URL", help_heading = "Asking a cluster")]
    server: Option<String>,
    /// How answers are shown.
    #[arg(
        long,
        global = true,
        env = "TENURE_OUTPUT",
        default_value = "table",
        value_name = "FORMAT",
        help_heading = "Asking a cluster"
    )]
    output: Format,
}

#[derive(Subcommand)]
enum Command {
    /// Start a node.
    #[command(after_help = up::EXAMPLES)]
    Up(Box<crate::config::RawConfig>),
    /// See the main job done on this machine, with a node killed on the way.
    Demo(crate::demo::Args),
    /// Tell the cluster which flows to run.
    #[command(after_help = apply::EXAMPLES)]
    Apply(apply::Apply),
    /// Look at flows, stop them, move them.
    #[command(subcommand, visible_alias = "flows", after_help = flow::EXAMPLES)]
    Flow(flow::Flow),
    /// Look at lists of feeds that the cluster reads from a database, approve what they hold.
    #[command(subcommand, visible_alias = "catalogs", after_help = catalog::EXAMPLES)]
    Catalog(catalog::Catalog),
    /// Look at nodes, take them out of service.
    #[command(subcommand, visible_alias = "nodes", after_help = node::EXAMPLES)]
    Node(node::Node),
    /// Look at the cluster as a whole.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Start a director, which sends clients to services and flows; look at what directors know.
    #[command(visible_alias = "directors", after_help = director::EXAMPLES)]
    Director(director::Director),
    /// Make a token for calling the API from other machines.
    #[command(after_help = token::EXAMPLES)]
    Token(token::Token),
    /// Answer on this machine for a cluster elsewhere, which wants a token.
    #[command(after_help = proxy::EXAMPLES)]
    Proxy(proxy::Proxy),
    /// Ask the node on this machine whether it is alive or ready; for health checks of containers.
    Health(health::Health),
    /// What the planner would do now, with reasons; changes nothing.
    #[command(after_help = plan::EXAMPLES)]
    Plan(plan::Compare),
    /// Everything at a glance, refreshed in place: what runs, what does not and why, what moved.
    Top(top::Top),
    /// What happens, as it happens.
    #[command(after_help = events::EXAMPLES)]
    Events(events::Events),
    /// Check flow documents without a cluster.
    #[command(after_help = check::EXAMPLES)]
    Check(check::Check),
    /// What is promised for a flow, and why; needs no cluster.
    Explain(explain::Explain),
    /// Check what the sinks hold: fences, sequences, counts.
    #[command(after_help = verify::EXAMPLES)]
    Verify(Box<verify::Verify>),
    /// Print the JSON Schema of what people write.
    #[command(after_help = schema::EXAMPLES)]
    Schema(schema::Schema),
    /// Print the completions for a shell.
    #[command(after_help = completions::EXAMPLES)]
    Completions(completions::Completions),
    /// Print the manual, for `man`.
    #[command(after_help = man::EXAMPLES)]
    Man,
}

/// Reads the command line, does what it says, and tells how it went.
pub fn run() -> ExitCode {
    let cli = match Cli::from_arg_matches(&without_empty_variables(Cli::command()).get_matches()) {
        Ok(cli) => cli,
        Err(error) => error.exit(),
    };
    let format = cli.ask.output;
    match perform(cli) {
        Ok(code) => code,
        Err(failure) => failure.report(format),
    }
}

/// Containers are often given variables with nothing in them; those say nothing.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |arg: &clap::Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    let command = command.mut_args(|arg| if is_empty(&arg) { arg.env(Resettable::Reset) } else { arg });
    command.mut_subcommands(without_empty_variables)
}

fn perform(cli: Cli) -> Result<ExitCode, Failure> {
    let Cli { ask, command } = cli;
    let done = |result: Result<(), Failure>| result.map(|()| ExitCode::SUCCESS);
    match command {
        Command::Up(raw) => up::run(*raw, ask.output),
        Command::Demo(args) => {
            threads()?.block_on(crate::demo::run(args)).map_err(|e| Failure::failed(format!("{e:?}")))
        }
        Command::Check(check) => done(check.run(ask.output)),
        Command::Explain(explain) => done(explain.run(&ask)),
        Command::Schema(schema) => done(schema.run()),
        Command::Completions(completions) => done(completions.run()),
        Command::Man => done(man::run()),
        Command::Apply(apply) => done(asking(&ask, async |client| apply.run(client).await)),
        Command::Flow(flow) => done(asking(&ask, async |client| flow.run(client).await)),
        Command::Catalog(catalog) => done(asking(&ask, async |client| catalog.run(client).await)),
        Command::Node(node) => done(asking(&ask, async |client| node.run(client).await)),
        Command::Cluster(cluster) => done(asking(&ask, async |client| cluster.run(client).await)),
        Command::Director(director) => director.run(&ask),
        Command::Token(token) => done(token.run()),
        Command::Proxy(proxy) => done(threads()?.block_on(proxy.run(&ask))),
        Command::Health(health) => done(asking(&ask, async |client| health.run(client).await)),
        Command::Plan(compare) if compare.is_asked() => done(compare.run(&ask)),
        Command::Plan(_) => done(asking(&ask, async |client| plan::run(client).await)),
        Command::Verify(verify) => done(asking(&ask, async |client| verify.run(client).await)),
        Command::Top(top) => done(asking(&ask, async |client| top.run(client).await)),
        Command::Events(events) => done(asking(&ask, async |client| events.run(client).await)),
    }
}

fn asking(ask: &Ask, work: impl AsyncFnOnce(&Client) -> Result<(), Failure>) -> Result<(), Failure> {
    let client = Client::new(ask)?;
    threads()?.block_on(work(&client))
}

fn threads() -> Result<tokio::runtime::Runtime, Failure> {
    tokio::runtime::Runtime::new().map_err(|error| Failure::failed(format!("threads could not be started: {error}")))
}

#[cfg(test)]
mod manual_tests;
#[cfg(test)]
mod tests;
