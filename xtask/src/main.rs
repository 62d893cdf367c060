//! The project's chores; `cargo xtask --help` lists them.
//! No dependencies, so that it is built in a moment.

mod bank;
mod chaos;
mod debian;
mod dist;
mod dynamodb;
mod fuzz;
mod lanes;
mod mongodb;
mod released;
mod selection;
mod steps;

use std::{process::ExitCode, thread, time::Instant};

use dist::Program;
use steps::{Failed, run};

/// The simulator as the tests have built it.
const SIM: &str = "target/debug/tenure-sim";

const HELP: &str = "\
The project's chores.

  cargo xtask test     all tests; installs the Debian packages they need where it may,
                       else says which are missing
  cargo xtask lint     formatting, clippy, documentation; changes nothing
  cargo xtask ci       what CI does, on one build: lint, the bank's patches, test, some seeds of the simulator,
                       dist; with `--long` the largest tests whole, a release build, its packages, 2,000 seeds, and
                       chaos: an hour more
  cargo xtask sim      the simulator: the same seed twice, every seed that ever failed, new ones, 200 with a catalog,
                       200 with transfers; `cargo xtask sim 2000..4000` for others than the first 500
  cargo xtask bugs     puts each deliberate bug of the bank into a scratch copy and has the simulator
                       find it (hours; names choose some, `--check` only looks whether the patches apply)
  cargo xtask browser  the tests of the dashboard, in Chromium; a word such as `keyboard` chooses some
  cargo xtask catalog  2,000 rows of PostgreSQL on three nodes, through all that befalls a list; then the same
                       with the coordinator killed at each step. Prints each command and its answer
  cargo xtask bench    the benchmarks: `copy`, feeds into PostgreSQL beside its own \\copy, `insert_many`, the same for
                       MongoDB, `cold_start` of 10,000 flows, `failover`, how long the feeds of a killed process have no
                       reader, what an open `dashboard` costs, a `catalog` of 100,000 rows, `directors`, `dps`;
                       `cargo xtask bench copy` runs one of them
  cargo xtask dist     what people install, in target/dist: a tarball, a Debian package, and an image where
                       one can be built; unpacks them and runs the demo that is in them; with `--tested` of the
                       program that the tests have built, to try the packages
  cargo xtask chaos    real processes under real faults: [--minutes N] [--seed S] [--engine E],
                       and more (--help); with --debug first, on the debug build; chaos/README.md
  cargo xtask fuzz [--seconds 60] [TARGET...]
                       each fuzz target under libFuzzer for a while (needs a C++ compiler);
                       `cargo run -p tenure-fuzz` lists them

  cargo xtask released the program of the first release, which the tests of `--test released` want:
                       builds it from the history, and says where it is
  cargo xtask dynamodb DynamoDB Local, which the tests of `--test dynamodb` want: fetches it with npm,
                       and says where it is
  cargo xtask mongodb  the same for MongoDB and the tests with `mongodb` in their names, with micromamba or conda

Tests run beside each other, but for those that measure; TENURE_TEST_LANES says how many files at once, and their
output is in target/tests while they are at work. To run one of them:

  cargo test -p tenure --test failover -- --nocapture
";

fn main() -> ExitCode {
    let began = Instant::now();
    let word = std::env::args().nth(1).unwrap_or_default();
    let rest: Vec<String> = std::env::args().skip(2).collect();
    let done = match word.as_str() {
        chore if chore != "chaos" && rest.iter().any(|word| matches!(word.as_str(), "-h" | "--help")) => {
            print!("{HELP}");
            Ok(())
        }
        "test" => test(&[], || Ok(())),
        "lint" => lint(),
        "ci" => ci(rest.iter().any(|word| word == "--long")),
        "sim" => sim(rest.first().map_or("0..500", String::as_str)),
        "bugs" if rest.iter().any(|word| word == "--check") => bank::check(),
        "bugs" => bank::hunt(&rest),
        "browser" => browser(rest.first().map_or("", String::as_str)),
        "catalog" => catalog(),
        "bench" => bench(rest.first().map(String::as_str)),
        "chaos" => return chaos::chaos(&rest),
        "fuzz" => fuzz::fuzz(&rest),
        "dist" if rest.iter().any(|word| word == "--tested") => dist::dist(&Program::Tested),
        "dist" => dist::dist(&Program::Release),
        "released" => released::named(rest.first().map_or("", String::as_str))
            .and_then(|release| release.program().map(|program| println!("{}={program}", release.variable()))),
        "dynamodb" => dynamodb::program().map(|program| println!("{}={program}", dynamodb::VARIABLE)),
        "mongodb" => mongodb::program().map(|program| println!("{}={program}", mongodb::VARIABLE)),
        "" | "help" | "-h" | "--help" => {
            print!("{HELP}");
            Ok(())
        }
        other => {
            eprintln!("xtask: there is no chore {other:?}\n\n{HELP}");
            return ExitCode::from(2);
        }
    };
    steps::tell_times(began.elapsed());
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failed(why)) => {
            eprintln!("xtask: {why}");
            ExitCode::FAILURE
        }
    }
}

/// `meanwhile` runs once everything is built and measured, beside the tests that mostly wait.
fn test(sizes: &[(&str, &str)], meanwhile: fn() -> Result<(), Failed>) -> Result<(), Failed> {
    debian::ensure_packages()?;
    steps::raise_open_files();
    let released = released::RELEASES.iter().map(|release| Ok((release.variable(), release.program()?)));
    let released = released.collect::<Result<Vec<_>, Failed>>()?;
    // Neither is free software, or in Debian: whoever runs the tests decides. CI installs both.
    let servers =
        [("dynamodb", dynamodb::VARIABLE, dynamodb::installed()), ("mongodb", mongodb::VARIABLE, mongodb::installed())];
    let missing: Vec<&str> = servers.iter().filter(|(.., found)| found.is_none()).map(|(name, ..)| *name).collect();
    for name in &missing {
        println!("no server of {name} is here, and its tests are left out; `cargo xtask {name}` fetches one");
    }
    run("build", "cargo", &["build", "--workspace", "--lib", "--bins", "--tests", "--locked"])?;
    let programs = selection::PROGRAMS.iter().flat_map(|name| ["--bin", name]);
    let units: Vec<&str> = ["test", "--workspace", "--locked", "--lib"].into_iter().chain(programs).collect();
    run("unit tests", "cargo", &units)?;
    run("documentation tests", "cargo", &["test", "--workspace", "--doc", "--locked"])?;
    let program = ("TENURE_CHAOS_PROGRAM", concat!(env!("CARGO_MANIFEST_DIR"), "/../target/debug/tenure"));
    let (measuring, others) = selection::test_files(&missing)?;
    let local = servers.iter().map(|(_, variable, found)| (*variable, found.as_deref().unwrap_or_default()));
    let told = released.iter().map(|(variable, program)| (variable.as_str(), program.as_str()));
    let told = told.chain([program]).chain(sizes.iter().copied()).chain(local);
    let told: Vec<(&str, &str)> = told.collect();
    lanes::run("tests that measure", measuring, 1, &told)?;
    let at_once = lanes::at_once()?;
    thread::scope(|scope| {
        let beside = scope.spawn(meanwhile);
        lanes::run("tests", others, at_once, &told).and(beside.join().expect("a step does not panic"))
    })
}

fn browser(which: &str) -> Result<(), Failed> {
    debian::ensure_packages()?;
    let line =
        ["test", "--workspace", "--locked", "--test", "dashboard", "--", "--test-threads=1", "--nocapture", which];
    run("the dashboard", "cargo", &line)
}

fn catalog() -> Result<(), Failed> {
    debian::ensure_packages()?;
    steps::raise_open_files();
    let line = ["test", "--workspace", "--locked", "--test", "catalog", "--", "--nocapture", "fleet::"];
    [("a catalog", "0"), ("a catalog whose readers die", "1")].into_iter().try_for_each(|(step, kills)| {
        steps::run_with(step, "cargo", &line, &[("TENURE_TEST_ROWS", "2000"), ("TENURE_TEST_KILLS", kills)])
    })
}

fn lint() -> Result<(), Failed> {
    run("format", "cargo", &["fmt", "--all", "--check"])?;
    run("clippy", "cargo", &["clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"])?;
    steps::run_with(
        "documentation",
        "cargo",
        &["doc", "--workspace", "--no-deps", "--locked"],
        &[("RUSTDOCFLAGS", "-D warnings")],
    )
}

/// A seed that cannot be repeated is an anecdote, so that is proved before any seed is judged.
fn sim(seeds: &str) -> Result<(), Failed> {
    let sim = ["run", "--quiet", "--release", "--locked", "-p", "tenure-sim", "--"];
    let run_it = |step, args: &[&str]| run(step, "cargo", &[&sim[..], args].concat());
    // With the product: both are built from the same parts.
    run("simulator", "cargo", &["build", "--release", "--locked", "-p", "tenure", "-p", "tenure-sim"])?;
    run_it("the same seed twice", &["twice", "--seeds", "0..10"])?;
    run_it("chaos, then peace", &["run", "--file", "sim/seeds.txt", "--seeds", seeds])?;
    run_it("the same catalog twice", &["twice", "--seeds", &seeds_from(bank::CATALOG_SEED, 2)])?;
    run_it("lists that lie", &["run", "--seeds", &seeds_from(bank::CATALOG_SEED, 200)])?;
    run_it("the same transfers twice", &["twice", "--seeds", &seeds_from(bank::TRANSFER_SEED, 2)])?;
    run_it("transfers", &["run", "--seeds", &seeds_from(bank::TRANSFER_SEED, 200)])
}

fn seeds_from(first: u64, count: u64) -> String {
    format!("{first}..{}", first + count)
}

/// The largest process tests are smaller in CI: `cargo xtask test` and `ci --long` run them whole.
const CI_SIZES: &[(&str, &str)] = &[
    ("TENURE_TEST_FEEDS", "300"),
    ("TENURE_TEST_FREEZES", "6"),
    ("TENURE_TEST_OUTAGE", "20"),
    ("TENURE_TEST_SERVICES", "1000"),
    ("TENURE_TEST_TRANSFERS", "100"),
];

/// Everything is tried on the build that the tests have made, so that nothing is compiled twice. A release is built, and
/// hunted through, by the long run.
fn ci(long: bool) -> Result<(), Failed> {
    lint()?;
    bank::check()?;
    dynamodb::program()?;
    mongodb::program()?;
    test(if long { &[] } else { CI_SIZES }, some_seeds)?;
    dist::dist(&Program::Tested)?;
    if long {
        sim("0..2000")?;
        dist::dist(&Program::Release)?;
        let minutes = ["run", "--release", "--locked", "-p", "tenure-chaos", "--", "--minutes", "10", "--quiet"];
        chaos::build(false)?;
        run("chaos", "cargo", &minutes)?;
    }
    Ok(())
}

/// A share of each hunt, in the time that other processes leave unused. At the lowest priority a seed could starve for
/// the ten minutes after which it counts as hanging.
fn some_seeds() -> Result<(), Failed> {
    let sim = |step, args: &[&str]| run(step, "nice", &[&["-n", "10", SIM], args].concat());
    sim("meanwhile: the same seed twice", &["twice", "--seeds", "0..2"])?;
    sim("meanwhile: chaos, then peace", &["run", "--file", "sim/seeds.txt", "--seeds", "0..10"])?;
    sim("meanwhile: lists that lie", &["run", "--seeds", &seeds_from(bank::CATALOG_SEED, 4)])?;
    sim("meanwhile: transfers", &["run", "--seeds", &seeds_from(bank::TRANSFER_SEED, 4)])
}

const BENCHMARKS: [&str; 8] =
    ["copy", "insert_many", "cold_start", "failover", "dashboard", "catalog", "directors", "dps"];

fn bench(only: Option<&str>) -> Result<(), Failed> {
    if let Some(only) = only.filter(|only| !BENCHMARKS.contains(only)) {
        return Err(Failed(format!("there is no benchmark {only:?}; there are {}", BENCHMARKS.join(", "))));
    }
    steps::raise_open_files();
    // One selection of packages for all, so that each finds the first one's libraries.
    let selected = ["bench", "--locked", "-p", "tenure", "-p", "tenure-connect", "--bench"];
    let chosen = BENCHMARKS.iter().filter(|name| only.is_none_or(|only| only == **name));
    chosen.copied().try_for_each(|name| {
        let server = (name == "insert_many").then(mongodb::program).transpose()?;
        let told: Vec<_> = server.iter().map(|program| (mongodb::VARIABLE, program.as_str())).collect();
        steps::run_with(name, "cargo", &[&selected[..], &[name]].concat(), &told)
    })
}
