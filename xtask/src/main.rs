//! The project's development tasks; `cargo xtask --help` lists them.

mod bank;
mod bench;
mod binaries;
mod book;
mod brokers;
mod chaos;
mod ci;
mod conda;
mod debian;
mod deploy;
mod dist;
mod dynamodb;
mod edc;
mod fuzz;
mod gate;
mod install;
mod interop;
mod lint;
mod maven;
mod mongodb;
mod notices;
mod pelicanfs;
mod programs;
mod pypi;
mod released;
mod scripts;
mod sim;
mod sinks;
mod steps;
mod tiers;
mod times;

use std::{process::ExitCode, time::Instant};

use dist::Program;
use released::Profile;
use steps::Failed;

const HELP: &str = "\
Development tasks. Plain `cargo test` runs the quick tests; CONTRIBUTING.md describes all tiers.

  cargo xtask test     the tests of the gate: all cargo features, real servers, clusters of processes and the simulators
      NAME...          run the tests of any tier whose names contain a NAME instead
      --install        install missing Debian packages instead of only naming them
      --full           also run the tests that xtask/full-tier.toml lists, and those with older releases
      --long           like --full, with the largest tests at their full size
  cargo xtask lint     check formatting, scripts, clippy and documentation; changes nothing
  cargo xtask scripts  check only the scripts, with ruff, mypy, ESLint, tsc and ShellCheck
  cargo xtask ci       the gate that every change must pass: the parts quick, lint, cluster, slow and simulators, or
                       those named
      --install        as above
      --full           as above, and also the parts bugs and costs, the documentation, the manual's site and the packages
      --long           as above, and then thousands of seeds, release packages, installation and chaos (hours)
  cargo xtask sim      check determinism and the regression seeds, and run the seeds 0..200 of every simulator and
                       scenario; pass another range, or `today` for 500 seeds that change every day
  cargo xtask bugs     check that the simulators catch every deliberate bug, or those named, in a copy of the tree
      --record         update the recorded seeds that no longer catch their bugs
      --no-search      try only the recorded seeds
      --check          check only that the bugs still match the source
  cargo xtask browser  run the dashboard's tests in Chromium; a prefix of a test's name selects it
  cargo xtask catalog  take a catalog of 2,000 PostgreSQL rows on three nodes through every kind of change, then again
                       with the coordinator killed at each step; prints each command and its output
  cargo xtask continuity
                       print what live feeds lose in each mode and in ten kinds of event; name `deployments`, `faults`
                       or `cost` to run that test at its full size instead
  cargo xtask conformance
                       run the official test kit of Data Plane Signaling, and transfers with EDC 0.18; downloads both
                       with Maven, and fails if either one is not available
      --kit CLASSPATH  use this copy of the kit instead; the variable TENURE_DPS_KIT does the same
      --edc CLASSPATH  use this control plane instead; the variable TENURE_EDC_DPS does the same
      --edc-version V  download this version of EDC instead of 0.18.0
  cargo xtask interop [DIR]
                       run the sources against Socket.IO, graphql-ws, websockets, nginx, and Kafka 3.9 and 4; if DIR is
                       the sample_data of cryptofeed 2.4.1, also run `tenure init` on its recorded sessions
  cargo xtask bench    run the benchmarks, or the one named: slow_feeds, many_tables, large_fleet, copy,
                       instructions, failover, codecs, snapshot, soak, insert_many, cold_start, dashboard, catalog,
                       directors, dps, edc, gateway, brokers, sinks, database_faults; snapshot and soak take an hour or
                       more, and run only when named; instructions counts instructions per record with Valgrind
  cargo xtask dist     build a tarball, a Debian package and, if possible, an image in target/dist, and run their demos;
                       `--tested` packs the binary that the tests built
  cargo xtask install  run `cargo install` from a path and a git URL, with no feature, each feature and all of them,
                       and run each program's demo; `--check` stops before compiling
  cargo xtask book     build the manual into a searchable site in target/book; gets mdBook with micromamba or conda,
                       unless it is installed
  cargo xtask deploy   check the files in deploy/ with docker-compose, helm, cfn-lint and promtool; gets them with
                       micromamba or conda and apt, unless TENURE_DEPLOY_TOOLS names a directory that has them
  cargo xtask chaos    run real processes under real faults; see `cargo xtask chaos --help` and chaos/README.md
  cargo xtask fuzz [--seconds 60] [TARGET...]
                       run fuzz targets under libFuzzer (needs a C++ compiler); `cargo run -p tenure-fuzz` lists them

These fetch programs that some tests need, and print the environment variable that points to each:

  cargo xtask released VERSION   an earlier release, built from the git history
  cargo xtask dynamodb           DynamoDB Local, with npm
  cargo xtask mongodb            MongoDB, with micromamba or conda
  cargo xtask mysql              MySQL, with micromamba or conda
  cargo xtask minio              MinIO and DuckDB, with micromamba or conda
  cargo xtask edc                the control plane of EDC 0.15.1, with Maven
  cargo xtask kafka              Apache Kafka, with Maven

The first eight benchmarks and `sinks` also measure an optimised build of release 0.5.0. `slow_feeds` and `failover`
add 0.3.0, which their goals refer to. `edc` measures the data plane of EDC 0.15.1, and `brokers` measures each broker's
own client. They read these environment variables, and the header of each one in crates/tenure/benches has the defaults:

  TENURE_BENCH_ROUNDS          the number of paired rounds (default 5, 3 for brokers, or 1 for snapshot and
                               instructions)
  TENURE_BENCH_RELEASES        the releases to compare with, separated by commas, or `none`
  TENURE_BENCH_CONTESTANTS     some of current,packed,0.5.0 (slow_feeds, instructions, codecs, snapshot, soak);
                               `packed` is the current build with `commits: packed`
  TENURE_RELEASE_0_5_0         an optimised binary of the release, to use instead of building one
  TENURE_TEST_PROGRAM          another binary to measure as the current build
  TENURE_BENCH_SINK_OPTIONS    fields to add to the current build's sinks, such as {\"linger\": \"1s\"}
  TENURE_BENCH_SECONDS         the length of a measurement (slow_feeds, many_tables, large_fleet, snapshot, soak, edc,
                               brokers, instructions, database_faults)
  TENURE_BENCH_SHAPES          some of postgres,live,busy,wss,sqlite,mongodb,mysql (slow_feeds), postgres,mysql,store
                               (snapshot), mysql,mariadb,s3 (sinks), fast,fast_live,slow,slow_live,shard
                               (instructions) or hang,failing_table (database_faults)
  TENURE_BENCH_PARTS           some of postgres,stdout,idle (brokers)
  TENURE_BENCH_SOURCES         some of mqtt,nats,kafka (brokers)
  TENURE_BENCH_RECORD_BYTES    the size of a record (slow_feeds)
  TENURE_BENCH_FEEDS           the number of feeds (many_tables, snapshot, soak), or a list (slow_feeds, copy)
  TENURE_BENCH_FLOWS           the number of flows (failover, edc), or a list of numbers (large_fleet, brokers)
  TENURE_BENCH_RATE            the records per second of each feed (many_tables, failover)
  TENURE_BENCH_ROUND_TRIP_MS   the round trip to the database (many_tables)
  TENURE_BENCH_WORKERS         the number of workers (large_fleet)
  TENURE_BENCH_ROWS            the rows in one run (copy, codecs, brokers, sinks, instructions)
  TENURE_BENCH_MEGABYTES       the size of the file (edc)
  TENURE_BENCH_KILLS           the number of kills (failover, edc)
  TENURE_BENCH_MOVES           the number of moves (failover)
  TENURE_BENCH_CYCLE_SECONDS   the time between two kills (soak)
  TENURE_BENCH_CONCURRENT      1 to run the contestants at the same time (snapshot)
  TENURE_BENCH_SNAPSHOT_SECONDS, TENURE_BENCH_RELEASE_SNAPSHOT_SECONDS
                               how long the snapshot is held for the current build, and for a release (snapshot)
";

fn main() -> ExitCode {
    let (began, processor_before) = (Instant::now(), times::machine_processor_time());
    let task = std::env::args().nth(1).unwrap_or_default();
    let rest: Vec<String> = std::env::args().skip(2).collect();
    let has = |option: &str| rest.iter().any(|arg| arg == option);
    let first = rest.iter().map(String::as_str).find(|arg| *arg != "--install");
    let mut left_out = Vec::new();
    let done = match task.as_str() {
        task if task != "chaos" && (has("-h") || has("--help")) => {
            print!("{HELP}");
            Ok(())
        }
        "test" => ci::test(&rest, &mut left_out),
        "lint" => steps::all([lint::format(), scripts::check(), lint::clippy(0), lint::documentation(0)]),
        "scripts" => scripts::check(),
        "ci" => ci::ci(&rest, &mut left_out),
        "sim" => sim::run(first.unwrap_or("0..200")),
        "bugs" if has("--check") => bank::check(),
        "bugs" => bank::hunt(&rest),
        "browser" => browser(first.unwrap_or_default()),
        "catalog" => catalog(),
        "continuity" => continuity(first.unwrap_or("table")),
        "conformance" => edc::conformance(&rest),
        "interop" => interop::run(first),
        "bench" => bench::bench(first),
        "install" if has("--check") => install::check(),
        "install" => install::test(),
        "book" => book::build(),
        "deploy" => deploy::check(),
        "chaos" => return chaos::chaos(&rest),
        "fuzz" => fuzz::fuzz(&rest),
        "dist" if has("--tested") => dist::dist(&Program::Tested),
        "dist" => dist::dist(&Program::Release),
        "released" => released::named(first.unwrap_or_default()).and_then(|release| {
            release.program(Profile::Unoptimised).map(|program| println!("{}={program}", release.variable()))
        }),
        "dynamodb" => dynamodb::program().map(|program| println!("{}={program}", dynamodb::VARIABLE)),
        "edc" => edc::control_plane().print_variable(),
        "kafka" => brokers::kafka().print_variable(),
        "mysql" => sinks::MYSQL.print(),
        "minio" => sinks::MINIO.print(),
        "mongodb" => mongodb::program().map(|program| println!("{}={program}", mongodb::VARIABLE)),
        "" | "help" | "-h" | "--help" => {
            print!("{HELP}");
            Ok(())
        }
        other => {
            eprintln!("xtask: unknown task {other:?}\n\n{HELP}");
            return ExitCode::from(2);
        }
    };
    let processor = times::machine_processor_time().saturating_sub(processor_before);
    times::report(began.elapsed(), processor, &steps::target_dir("times.txt"));
    if !left_out.is_empty() {
        println!("\n--- left out");
        left_out.iter().for_each(|what| println!("  {what}"));
    }
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failed(why)) => {
            eprintln!("xtask: {why}");
            ExitCode::FAILURE
        }
    }
}

fn browser(prefix: &str) -> Result<(), Failed> {
    debian::require(debian::FOR_TESTS)?;
    tiers::show("the dashboard", &format!("dashboard::{prefix}"), &[])
}

fn continuity(module: &str) -> Result<(), Failed> {
    const MODULES: [&str; 4] = ["table", "deployments", "faults", "cost"];
    if !MODULES.contains(&module) {
        return Err(Failed(format!("unknown test {module:?}; the tests are: {}", MODULES.join(", "))));
    }
    debian::require(&[debian::POSTGRESQL])?;
    steps::check_open_files_limit();
    tiers::show("live feeds", &format!("live::continuity::{module}::"), &[("TENURE_TEST_LONG", "1")])
}

fn catalog() -> Result<(), Failed> {
    debian::require(debian::FOR_TESTS)?;
    steps::check_open_files_limit();
    [("a catalog", "0"), ("a catalog, with the coordinator killed at each step", "1")].into_iter().try_for_each(
        |(step, kills)| {
            tiers::show(step, "catalog::fleet::", &[("TENURE_TEST_ROWS", "2000"), ("TENURE_TEST_KILLS", kills)])
        },
    )
}
