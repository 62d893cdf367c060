//! The chaos test. It runs servers and workers as real processes, each with its own network, disk and clocks, and
//! injects faults that a seed selects. Afterwards, it checks the recorded events against the simulator's invariants.
//! `cargo xtask chaos` builds and runs the test. See `chaos/README.md` for details.

mod testbed;
mod continuity;
mod exchange;
mod evidence;
mod excused;
mod fault;
mod figures;
mod signals;
mod judge;
mod kernel;
mod live;
mod logs;
mod machine;
mod packed;
mod readers;
mod record;
mod report;
mod run;
mod sink;
mod faults_at_work;
mod switches;
mod trouble;
mod verify;
mod watcher;
mod operators;

use std::{
    fs, io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::{Parser, ValueEnum};
use rustix::mount::UnmountFlags;

use report::Verdict;
use run::Pace;
use signals::Interrupts;
use testbed::{Permitted, Size};

/// Inject faults into real Tenure processes, and check the simulator's invariants.
#[derive(Parser, Clone, Debug)]
struct Args {
    /// How long to inject faults, in minutes.
    #[arg(long, value_name = "N", default_value_t = 30.0, value_parser = minutes)]
    minutes: f64,
    /// Seed for the choice and timing of faults. The same seed gives the same faults.
    #[arg(long, value_name = "S", default_value_t = 1)]
    seed: u64,
    /// Store engine that holds the cluster's state.
    #[arg(long, value_enum, default_value_t = Engine::Embedded)]
    engine: Engine,
    /// Number of machines that keep the store and run flows.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=5))]
    servers: u64,
    /// Number of machines that only run flows.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u64).range(0..=20))]
    workers: u64,
    /// How many feeds there are.
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u64).range(10..=5_000))]
    feeds: u64,
    /// Records per second of each feed.
    #[arg(long, value_name = "N", default_value_t = 2.0, value_parser = rate)]
    rate: f64,
    /// Seconds between two faults, on average.
    #[arg(long, value_name = "SECONDS", default_value_t = 2.5, value_parser = pause)]
    fault_every: f64,
    /// Seconds between two API requests, on average.
    #[arg(long, value_name = "SECONDS", default_value_t = 0.6, value_parser = pause)]
    wish_every: f64,
    /// Let the processes share the loopback interface even where namespaces are permitted.
    #[arg(long)]
    loopback: bool,
    /// The program under test.
    #[arg(long, value_name = "FILE", env = "TENURE_CHAOS_PROGRAM")]
    program: Option<PathBuf>,
    /// Where the report is written.
    #[arg(long, value_name = "DIR", default_value = "target/chaos")]
    out: PathBuf,
    /// Print the report only.
    #[arg(long)]
    quiet: bool,
    /// Deliberately corrupt the sink at the end, to show that the checks detect it.
    #[arg(long, hide = true)]
    sabotage: bool,
    /// Keep the data, the logs and the sink's fence history even if the run passes.
    #[arg(long)]
    keep: bool,
}

/// The store engines that the test supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Engine {
    /// The embedded store, which runs inside the servers.
    Embedded,
}

fn minutes(text: &str) -> Result<f64, String> {
    between(text, 0.05, 1440.0)
}

/// Parses an interval in seconds.
fn pause(text: &str) -> Result<f64, String> {
    between(text, 0.05, 3600.0)
}

fn rate(text: &str) -> Result<f64, String> {
    between(text, 0.1, 1000.0)
}

fn between(text: &str, least: f64, most: f64) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| format!("{text:?} is not a number"))?;
    if (least..=most).contains(&number) { Ok(number) } else { Err(format!("must be {least} to {most}")) }
}

fn main() -> ExitCode {
    let args = Args::parse();
    // This must run before any thread is started, because only later threads inherit the new namespaces.
    let permitted = Permitted::take(!args.loopback);
    match go(&args, permitted) {
        Ok(Verdict::Well) => ExitCode::SUCCESS,
        Ok(Verdict::Violations) => ExitCode::FAILURE,
        Ok(Verdict::NothingShown(why)) => {
            eprintln!("chaos: nothing shown: {why}");
            ExitCode::from(2)
        }
        Err(error) => {
            eprintln!("chaos: {error}");
            ExitCode::from(2)
        }
    }
}

fn go(args: &Args, permitted: Permitted) -> io::Result<Verdict> {
    let program = program(args)?;
    permitted.missing.iter().for_each(|missing| println!("not permitted here: {missing}"));
    let evidence = evidence_of(args);
    if let Some(kept) = evidence::set_aside(&evidence)? {
        println!("what an earlier run of this seed left is now {}", kept.display());
    }
    let dir = tempfile::Builder::new().prefix("tenure-chaos-").tempdir()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let told = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(async {
            let interrupts = Interrupts::listen()?;
            tokio::select! {
                told = tell(args, &program, dir.path(), permitted, interrupts.clone()) => told,
                // Dropping the run kills its processes. Its networks and mounts disappear when this process exits.
                () = interrupts.asked_again() => Err(io::Error::other("ended by a second signal")),
            }
        })
    }))
    // The test database reports failures only by panicking. The panic message has already been printed.
    .unwrap_or_else(|_| Err(io::Error::other("the test itself has failed")));
    runtime.shutdown_timeout(Duration::from_secs(20));
    if args.keep || !matches!(told, Ok(Verdict::Well)) {
        match evidence::files(dir.path(), &evidence) {
            Ok(()) => println!("data and logs are kept in {}", evidence.display()),
            Err(error) => println!("data and logs could not be kept in {}: {error}", evidence.display()),
        }
    }
    unmount(dir.path(), args.servers);
    told
}

/// Returns the directory for the saved data and logs. The report has the same path with the extension `.md`.
fn evidence_of(args: &Args) -> PathBuf {
    args.out.join(format!("seed-{}", args.seed))
}

/// Unmounts the servers' small file systems, so that the temporary directory can be deleted.
fn unmount(dir: &Path, servers: u64) {
    for number in 1..=servers {
        // Ignore errors, because the directory may never have been mounted.
        let _none = rustix::mount::unmount(dir.join(format!("s{number}")), UnmountFlags::DETACH);
    }
}

/// Returns the path of the program under test: the value of `--program`, or else `tenure` next to this executable.
fn program(args: &Args) -> io::Result<PathBuf> {
    let beside = || Ok::<_, io::Error>(std::env::current_exe()?.with_file_name("tenure"));
    let program = args.program.clone().map_or_else(beside, Ok)?;
    program.canonicalize().map_err(|error| {
        io::Error::new(error.kind(), format!("{}: {error}; build it, or name it with --program", program.display()))
    })
}

async fn tell(
    args: &Args,
    program: &Path,
    dir: &Path,
    permitted: Permitted,
    interrupts: Interrupts,
) -> io::Result<Verdict> {
    let Args { seed, rate, .. } = *args;
    let (servers, workers, feeds) = (args.servers as usize, args.workers as usize, args.feeds as usize);
    let size = Size { servers, workers, feeds, rate, seed };
    let pace = Pace {
        lasts: Duration::from_secs_f64(args.minutes * 60.0),
        fault_every: Duration::from_secs_f64(args.fault_every),
        wish_every: Duration::from_secs_f64(args.wish_every),
        sabotage: args.sabotage,
        keep: args.keep,
        evidence: evidence_of(args),
    };
    let report = run::run(program, dir, size, &pace, permitted, args.quiet, interrupts).await?;
    let text = report.text();
    println!("\n{text}");
    fs::create_dir_all(&args.out)?;
    let file = evidence_of(args).with_extension("md");
    fs::write(&file, text)?;
    println!("written to {}", file.display());
    Ok(report.verdict())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    /// `cargo xtask chaos` validates the options before it builds anything, so it has its own list of them.
    const CHORE: &str = include_str!("../../xtask/src/chaos.rs");

    #[test]
    fn numeric_options_accept_only_positive_finite_numbers() {
        for option in ["--fault-every", "--wish-every", "--rate", "--minutes"] {
            for number in ["-1", "0", "nan", "inf", "soon"] {
                assert!(Args::try_parse_from(["chaos", &format!("{option}={number}")]).is_err(), "{option} {number}");
            }
            assert!(Args::try_parse_from(["chaos", option, "1.5"]).is_ok());
        }
    }

    #[test]
    fn the_xtask_wrapper_lists_every_chaos_option() {
        for option in Args::command().get_arguments().filter(|option| !option.is_hide_set()) {
            let Some(name) = option.get_long() else { continue };
            assert!(CHORE.contains(&format!("\"--{name}\"")), "{name}");
        }
    }
}
