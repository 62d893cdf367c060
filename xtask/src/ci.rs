//! Decides which steps `cargo xtask test` and `cargo xtask ci` run, and which of them run at the same time.
//!
//! The tests with real servers mostly wait. They therefore start as early as possible, and all work that only needs the
//! CPU runs beside them at a low priority.

use std::thread;

use crate::{
    bank, book, chaos, debian, deploy,
    dist::{self, Program},
    install, lint, sim,
    steps::{self, Failed},
    tiers::{BACKGROUND_NICENESS, Selection, Suite, Tier},
};

/// A part of CI that can run on a machine of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Part {
    /// Plain `cargo test`, as in the README.
    Quick,
    /// The lints, and the checks of `cargo install`, the deployment files and the manual's site.
    Lint,
    /// The tests that start nodes, and the packages.
    Cluster,
    /// The other tests with real servers, and the unit and quick tests that `Quick` does not cover.
    Slow,
    /// The simulators and the fuzz corpus, and the check that the deliberate bugs still match the source.
    Simulators,
    /// The hunt for the deliberate bugs. It tests the simulators rather than the product, and needs a second build of
    /// them. It therefore runs only if it is named, or with `--long`.
    Bugs,
}

const PARTS: [(&str, Part); 6] = [
    ("quick", Part::Quick),
    ("lint", Part::Lint),
    ("cluster", Part::Cluster),
    ("slow", Part::Slow),
    ("simulators", Part::Simulators),
    ("bugs", Part::Bugs),
];
const SUITES: [(Part, Suite); 4] = [
    (Part::Cluster, Suite::Cluster),
    (Part::Slow, Suite::Slow),
    (Part::Simulators, Suite::Simulated),
    (Part::Slow, Suite::Unit),
];

const LONG_RUN: &str = "thousands of seeds, release packages, installation and chaos: `cargo xtask ci --long`";
const ON_REQUEST: &str = "benchmarks and fuzzing: `cargo xtask bench`, `cargo xtask fuzz`";

/// Runs the middle tier, and adds a description of everything that it did not run to `left_out`.
pub(crate) fn test(args: &[String], left_out: &mut Vec<String>) -> Result<(), Failed> {
    let (is_long, _) = parse(args, &[])?;
    left_out.extend(["lint and the packages: `cargo xtask ci`", LONG_RUN, ON_REQUEST].map(String::from));
    run(Tier { is_long, is_ci: false }, &[Part::Cluster, Part::Slow, Part::Simulators], left_out)
}

/// Runs the parts of CI that `args` names, or else the default ones.
pub(crate) fn ci(args: &[String], left_out: &mut Vec<String>) -> Result<(), Failed> {
    let (is_long, parts) = parse(args, &PARTS)?;
    let omitted = PARTS.iter().filter(|(_, part)| !parts.contains(part));
    left_out.extend(omitted.map(|(name, _)| format!("another part of CI: `cargo xtask ci {name}`")));
    left_out.extend((!is_long).then_some(LONG_RUN).into_iter().chain([ON_REQUEST]).map(String::from));
    run(Tier { is_long, is_ci: true }, &parts, left_out)?;
    if parts.contains(&Part::Cluster) {
        dist::dist(if is_long { &Program::Release } else { &Program::Tested })?;
    }
    if is_long { steps::all(parts.into_iter().map(run_long_steps)) } else { Ok(()) }
}

/// Returns whether `--long` is given, and the parts that are named. If none is named, returns the `known` parts that
/// run by default.
fn parse(args: &[String], known: &[(&str, Part)]) -> Result<(bool, Vec<Part>), Failed> {
    let names = Vec::from_iter(args.iter().map(String::as_str).filter(|arg| !["--install", "--long"].contains(arg)));
    if let Some(unknown) = names.iter().find(|arg| known.iter().all(|(name, _)| name != *arg)) {
        return Err(Failed(format!("unknown argument {unknown:?}; see `cargo xtask --help`")));
    }
    let is_long = args.iter().any(|arg| arg == "--long");
    let is_default = |part: &Part| names.is_empty() && (is_long || *part != Part::Bugs);
    let parts = known.iter().filter(|(name, part)| is_default(part) || names.contains(name)).map(|(_, part)| *part);
    Ok((is_long, parts.collect()))
}

/// Builds and runs the parts. Once the tests are built, a failing step does not stop the other steps.
fn run(tier: Tier, parts: &[Part], left_out: &mut Vec<String>) -> Result<(), Failed> {
    let suites = Vec::from_iter(SUITES.iter().filter(|(part, _)| parts.contains(part)).map(|(_, suite)| *suite));
    let mut selection = Selection::new(tier);
    let needs_servers = parts.contains(&Part::Cluster) || parts.contains(&Part::Slow);
    if needs_servers {
        Selection::require_packages()?;
    } else if parts.contains(&Part::Simulators) {
        // One test compares the simulated database with a real server.
        debian::require(&[debian::POSTGRESQL])?;
    }
    thread::scope(|scope| {
        let build = scope.spawn(|| tier.build(&suites));
        let programs = if needs_servers { selection.find_programs(&suites) } else { Ok(()) };
        steps::all([programs, build.join().expect("a step does not panic")])
    })?;
    left_out.extend(selection.left_out.iter().cloned());

    let step = |part, run: &dyn Fn() -> Result<(), Failed>| if parts.contains(&part) { run() } else { Ok(()) };
    let suite = |suite| if suites.contains(&suite) { selection.run(suite) } else { Ok(()) };
    let niceness = BACKGROUND_NICENESS.to_string();
    let build_quick = ["-n", &niceness, "cargo", "test", "--locked", "--no-run"];
    let run_quick = ["test", "--locked", "--no-fail-fast"];
    let lanes: [&(dyn Fn() -> Result<(), Failed> + Sync); 4] = [
        &|| suite(Suite::Cluster),
        &|| {
            steps::all([
                suite(Suite::Unit),
                suite(Suite::Slow),
                step(Part::Quick, &|| steps::run_tests("cargo test", "cargo", &run_quick, &[])),
            ])
        },
        &|| {
            steps::all([
                step(Part::Quick, &|| steps::run("build for cargo test", "nice", &build_quick)),
                step(Part::Lint, &|| {
                    steps::all([install::check(), deploy::check(), book::build(), lint::lint(BACKGROUND_NICENESS)])
                }),
            ])
        },
        &|| {
            steps::all([
                suite(Suite::Simulated),
                step(Part::Simulators, &bank::check),
                step(Part::Bugs, &|| hunt(&niceness)),
            ])
        },
    ];
    let untimed = thread::scope(|scope| {
        steps::all(lanes.map(|lane| scope.spawn(lane)).map(|lane| lane.join().expect("a step does not panic")))
    });
    steps::all([untimed, step(Part::Cluster, &|| selection.run_timed())])
}

/// Runs `cargo xtask bugs` in a process of its own, so that its build and its simulators get a low priority.
fn hunt(niceness: &str) -> Result<(), Failed> {
    // `cargo test` may have replaced this program's file in the meantime, so the file's path is not used.
    let this_program = format!("/proc/{}/exe", std::process::id());
    steps::run("deliberate bugs", "nice", &["-n", niceness, &this_program, "bugs", "--no-search"])
}

/// Runs the steps that `--long` adds to a part.
fn run_long_steps(part: Part) -> Result<(), Failed> {
    match part {
        Part::Quick => install::test(),
        Part::Simulators => sim::run("0..500"),
        Part::Cluster => {
            chaos::build(false)?;
            let line = ["run", "--release", "--locked", "-p", "tenure-chaos", "--", "--minutes", "10", "--quiet"];
            steps::run("chaos", "cargo", &line)
        }
        Part::Lint | Part::Slow | Part::Bugs => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_ci_jobs_but_the_hunt_run_unless_the_arguments_select_specific_jobs() {
        let parsed = |line: &str| parse(&Vec::from_iter(line.split(' ').map(String::from)), &PARTS);
        let all = PARTS.map(|(_, part)| part);
        assert_eq!(parsed("--install").unwrap(), (false, all[..5].to_vec()));
        assert_eq!(parsed("--long").unwrap(), (true, all.to_vec()));
        assert_eq!(parsed("slow --long lint").unwrap(), (true, vec![Part::Lint, Part::Slow]));
        assert!(parsed("slwo").is_err());
    }

    #[test]
    fn the_github_workflow_runs_every_job_of_xtask_ci() {
        let matrix = format!("part: [{}]", PARTS.map(|(name, _)| name).join(", "));
        assert!(include_str!("../../.github/workflows/ci.yml").contains(&matrix), "the workflow lacks `{matrix}`");
    }
}
