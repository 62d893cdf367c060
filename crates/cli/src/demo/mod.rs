//! `tenure demo`: demonstrates failover on one machine. Three real node processes stream a few hundred feeds into a
//! database, and half of the feeds cannot resume. One of the nodes is killed, and later the database is blocked. The
//! database is then compared with the feed server's own log, to count lost and duplicated records and to measure the
//! longest gap.

mod show;
mod readiness;
mod scenario;

use std::{ffi::OsString, process::ExitCode, time::Duration};

use miette::{Context, IntoDiagnostic, Result, miette};
use tenure_fleet::process;

/// Arguments of `tenure demo`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Stop this many seconds after the cluster is ready, from 5 to 86400. The demo runs longer if it needs more time
    /// to kill a node and block the database. Without this option, the demo runs until Ctrl-C.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(5..=86_400))]
    pub seconds: Option<u64>,

    /// Number of feeds, from 1 to 5000. Half of them use TCP and half WebSocket. Half of each kind cannot resume, and
    /// have a standby and a backfill.
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u16).range(1..=5_000))]
    pub feeds: u16,

    /// Records per second in each feed, from 0.01 to 1000.
    #[arg(long, value_name = "N", default_value_t = 5.0, value_parser = rate)]
    pub rate: f64,

    /// The node to kill during the demo.
    #[arg(long, value_enum, default_value_t = Victim::Leader)]
    pub kill: Victim,

    /// Keep the temporary directory, which contains the database and the nodes' data and logs.
    #[arg(long)]
    pub keep: bool,

    /// Internal: run as a node, and exit when the demo process with this ID exits.
    #[arg(long, hide = true, value_name = "PID")]
    pub child_of: Option<u32>,

    /// Internal: the command line of a node started with --child-of.
    #[arg(last = true, hide = true)]
    pub node: Vec<OsString>,
}

/// The node to kill, chosen by its role in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Victim {
    /// The Raft leader of the store, which is the hardest case.
    Leader,
    /// The coordinator, which assigns flows to nodes.
    Coordinator,
    /// A node that is neither the leader nor the coordinator, if there is one.
    Plain,
    /// Do not kill any node.
    Nobody,
}

fn rate(text: &str) -> Result<f64, String> {
    let rate: f64 = text.parse().map_err(|_| format!("{text:?} is not a number"))?;
    if (0.01..=1000.0).contains(&rate) { Ok(rate) } else { Err("must be between 0.01 and 1000".to_owned()) }
}

/// Runs the demo. The exit code is 0 if no records were lost or duplicated, and 1 otherwise. If the cluster cannot be
/// started, the nodes' logs are kept and the error gives their location.
pub async fn run(args: Args) -> Result<ExitCode> {
    if let Some(parent) = args.child_of {
        return process::become_child_of(parent, &args.node).into_diagnostic();
    }
    let dir = tempfile::Builder::new().prefix("tenure-demo-").tempdir().into_diagnostic();
    let dir = dir.wrap_err("cannot create a directory for the demo; set TMPDIR to a writable directory")?;
    let result = scenario::run(&args, dir.path()).await;
    if !args.keep && matches!(result, Ok(code) if code == ExitCode::SUCCESS) {
        // Ignore a failed cleanup, because the directory is in the system's temporary directory anyway.
        let _removed = dir.close();
        return result;
    }
    let kept = dir.keep();
    result.map_err(|error| {
        let causes: Vec<String> = error.chain().map(ToString::to_string).collect();
        miette!(help = format!("the nodes' data and logs are kept in {}", kept.display()), "{}", causes.join(": "))
    })
}

/// Maximum time to wait for the records after a block of the database, and for any progress at the end.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn parsed(line: &[&str]) -> Result<Args, clap::Error> {
        Line::try_parse_from(["demo"].iter().chain(line)).map(|line| line.args)
    }

    #[test]
    fn demo_options_that_are_not_given_have_default_values() {
        let args = parsed(&["--seconds", "30"]).unwrap();
        assert_eq!((args.seconds, args.feeds, args.rate, args.keep), (Some(30), 300, 5.0, false));
        assert_eq!(parsed(&[]).unwrap().seconds, None);
    }

    #[test]
    fn invalid_option_values_are_rejected() {
        for line in [["--seconds", "0"], ["--feeds", "0"], ["--rate", "-1"], ["--rate", "NaN"], ["--kill", "all"]] {
            assert!(parsed(&line).is_err(), "{line:?}");
        }
    }

    #[test]
    fn trailing_arguments_are_passed_to_a_node_that_runs_as_a_child_process() {
        let args = parsed(&["--child-of", "77", "--", "up", "--name", "n1"]).unwrap();
        assert_eq!((args.child_of, args.node.len()), (Some(77), 3));
    }
}
