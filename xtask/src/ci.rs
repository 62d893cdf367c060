//! Decides which steps `cargo xtask test` and `cargo xtask ci` run, and which of them run at the same time.
//!
//! The tests with real servers mostly wait, so the work that only needs the CPU runs beside them at a low priority.

use std::thread;

use crate::{
    bank, bench, binaries, book, chaos, debian, deploy,
    dist::{self, Program},
    gate::Tier,
    install, lint,
    programs::Programs,
    scripts, sim,
    steps::{self, Failed},
    tiers::{BACKGROUND_NICENESS, Selection, Suite},
};

/// A part of CI that can run on a machine of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Part {
    /// Plain `cargo test`, as in the README.
    Quick,
    /// The lints and the checks of the deployment files. The full tier adds `cargo install` and the documentation.
    Lint,
    /// The tests that start nodes. The full tier adds the packages.
    Cluster,
    /// The other tests with real servers, and the unit and quick tests that `Quick` does not cover.
    Slow,
    /// The simulators and the fuzz corpus, and the check that the deliberate bugs still match the source.
    Simulators,
    /// The hunt for the deliberate bugs. It tests the simulators rather than the product, and needs a second build of
    /// them. It therefore runs only if it is named, or in the full tier.
    Bugs,
    /// The check that a record needs no more instructions and allocations than before. It needs a release build, and
    /// therefore runs in the same cases as `Bugs`.
    Costs,
}

const PARTS: [(&str, Part); 7] = [
    ("quick", Part::Quick),
    ("lint", Part::Lint),
    ("cluster", Part::Cluster),
    ("slow", Part::Slow),
    ("simulators", Part::Simulators),
    ("bugs", Part::Bugs),
    ("costs", Part::Costs),
];

const FULL_RUN: &str = "the tests that xtask/full-tier.toml lists, the documentation and the packages: add --full";
const LONG_RUN: &str = "full sizes, thousands of seeds, release packages, installation and chaos: add --long";
const ON_REQUEST: &str = "benchmarks and fuzzing: `cargo xtask bench`, `cargo xtask fuzz`";

/// Runs the tests of a tier, or those that `args` names. Adds a description of what it did not run to `left_out`.
pub(crate) fn test(args: &[String], left_out: &mut Vec<String>) -> Result<(), Failed> {
    let (mut tier, names) = parse(args)?;
    if names.is_empty() {
        left_out.extend(higher_tiers(tier).chain(["the lints: `cargo xtask lint`".to_owned()]));
    } else {
        tier = tier.max(Tier::Full);
    }
    let selection = Selection::new(tier, names, false)?;
    run(&selection, &[Part::Cluster, Part::Slow, Part::Simulators], left_out)?;
    selection.check_filters()
}

/// Runs the parts of CI that `args` names, or else the default ones.
pub(crate) fn ci(args: &[String], left_out: &mut Vec<String>) -> Result<(), Failed> {
    let (tier, names) = parse(args)?;
    let parts = parts(tier, &names)?;
    let omitted = PARTS.iter().filter(|(_, part)| !parts.contains(part));
    left_out.extend(omitted.map(|(name, _)| format!("another part of CI: `cargo xtask ci {name}`")));
    left_out.extend(higher_tiers(tier));
    run(&Selection::new(tier, Vec::new(), true)?, &parts, left_out)?;
    if tier >= Tier::Full && parts.contains(&Part::Cluster) {
        dist::dist(if tier == Tier::Long { &Program::Release } else { &Program::Tested })?;
    }
    if tier == Tier::Long { steps::all(parts.into_iter().map(run_long_steps)) } else { Ok(()) }
}

fn higher_tiers(tier: Tier) -> impl Iterator<Item = String> {
    let higher = [(Tier::Full, FULL_RUN), (Tier::Long, LONG_RUN)].into_iter().filter(move |(it, _)| *it > tier);
    higher.map(|(_, what)| what).chain([ON_REQUEST]).map(String::from)
}

/// Returns the tier that the options select, and the other arguments.
fn parse(args: &[String]) -> Result<(Tier, Vec<String>), Failed> {
    let (mut tier, mut names) = (Tier::Gate, Vec::new());
    for arg in args {
        match arg.as_str() {
            "--install" => (),
            "--full" => tier = tier.max(Tier::Full),
            "--long" => tier = Tier::Long,
            _ if arg.starts_with('-') => return Err(unknown(arg)),
            _ => names.push(arg.clone()),
        }
    }
    Ok((tier, names))
}

/// Returns the parts that are named, or else the default parts of the tier.
fn parts(tier: Tier, names: &[String]) -> Result<Vec<Part>, Failed> {
    if let Some(name) = names.iter().find(|name| PARTS.iter().all(|(known, _)| known != name)) {
        return Err(unknown(name));
    }
    let is_default =
        |part: &Part| names.is_empty() && (tier >= Tier::Full || !matches!(part, Part::Bugs | Part::Costs));
    let parts = PARTS.iter().filter(|(name, part)| is_default(part) || names.iter().any(|it| it == name));
    Ok(parts.map(|(_, part)| *part).collect())
}

fn unknown(arg: &str) -> Failed {
    Failed(format!("unknown argument {arg:?}; see `cargo xtask --help`"))
}

/// Builds and runs the parts. A failing test or lint does not stop the other steps.
///
/// Cargo runs one build at a time. The builds with and without features both write `target/debug/tenure`, so plain
/// `cargo test` must finish before the cluster tests are built.
fn run(selection: &Selection, parts: &[Part], left_out: &mut Vec<String>) -> Result<(), Failed> {
    let has = |part| parts.contains(&part);
    let step = |part, run: &dyn Fn() -> Result<(), Failed>| if has(part) { run() } else { Ok(()) };
    let build = |part, suite, niceness| if has(part) { selection.build(suite, niceness) } else { Ok(Vec::new()) };
    let (is_full, low) = (selection.tier >= Tier::Full, BACKGROUND_NICENESS);

    let (programs, built) = both(
        || find_programs(selection, parts),
        || step(Part::Quick, &|| steps::run("build for cargo test", "cargo", &["test", "--locked", "--no-run"])),
    );
    let programs = built.and(programs)?;
    left_out.extend(programs.left_out.iter().cloned());

    let (quick, (files, slow)) = both(
        || step(Part::Quick, &|| binaries::cargo_test(selection.tier)),
        || {
            let files = step(Part::Lint, &|| steps::all([lint::format(), scripts::check(), deploy::check()]));
            (files, build(Part::Slow, Suite::Slow, low))
        },
    );
    let built = slow.and_then(|slow| {
        // The tests of chaos run the binary that is built with the cluster tests or the unit tests.
        let units = if has(Part::Cluster) { None } else { Some(build(Part::Slow, Suite::Unit, 0)?) };
        Ok((slow, units, build(Part::Cluster, Suite::Cluster, 0)?))
    });
    let (slow, units, cluster) = match built {
        Ok(built) => built,
        Err(failed) => return steps::all([quick, files, Err(failed)]),
    };

    let with_servers =
        || both(|| selection.run(Suite::Cluster, &cluster, &programs), || selection.run(Suite::Slow, &slow, &programs));
    let in_background = || {
        let units = units.map_or_else(|| build(Part::Slow, Suite::Unit, low), Ok);
        steps::all([
            units.and_then(|units| selection.run(Suite::Unit, &units, &programs)),
            step(Part::Lint, &|| lint::clippy(low)),
            build(Part::Simulators, Suite::Simulated, low)
                .and_then(|it| selection.run(Suite::Simulated, &it, &programs)),
            step(Part::Simulators, &bank::check),
            if is_full { step(Part::Lint, &run_full_lints) } else { Ok(()) },
            step(Part::Bugs, &hunt),
        ])
    };
    let ((with_nodes, without_nodes), background) = both(with_servers, in_background);
    let alone = steps::all([selection.run(Suite::Alone, &cluster, &programs), step(Part::Costs, &bench::check_costs)]);
    steps::all([quick, files, with_nodes, without_nodes, background, alone])
}

/// Runs two functions at the same time.
fn both<A: Send, B>(a: impl FnOnce() -> A + Send, b: impl FnOnce() -> B) -> (A, B) {
    thread::scope(|scope| {
        let (a, b) = (scope.spawn(a), b());
        (a.join().expect("a step does not panic"), b)
    })
}

fn find_programs(selection: &Selection, parts: &[Part]) -> Result<Programs, Failed> {
    let mut programs = Programs::default();
    if parts.contains(&Part::Cluster) || parts.contains(&Part::Slow) {
        programs.find(selection.tier, selection.is_ci, parts.contains(&Part::Cluster))?;
    } else if parts.contains(&Part::Simulators) {
        // One test compares the simulated database with a real server.
        debian::require(&[debian::POSTGRESQL])?;
    }
    Ok(programs)
}

/// Runs the checks that the full tier adds to [`Part::Lint`].
fn run_full_lints() -> Result<(), Failed> {
    steps::all([install::check(), book::build(), lint::documentation(BACKGROUND_NICENESS)])
}

/// Runs `cargo xtask bugs` in a process of its own, so that its build and its simulators get a low priority.
fn hunt() -> Result<(), Failed> {
    // `cargo test` may have replaced this program's file in the meantime, so the file's path is not used.
    let this_program = format!("/proc/{}/exe", std::process::id());
    steps::run(
        "deliberate bugs",
        "nice",
        &["-n", &BACKGROUND_NICENESS.to_string(), &this_program, "bugs", "--no-search"],
    )
}

/// Runs the steps that `--long` adds to a part.
fn run_long_steps(part: Part) -> Result<(), Failed> {
    match part {
        Part::Quick => install::test(),
        Part::Simulators => sim::run("0..500"),
        Part::Cluster => {
            chaos::build(false)?;
            steps::run("chaos", &chaos::harness(false), &["--minutes", "10", "--quiet"])
        }
        Part::Lint | Part::Slow | Part::Bugs | Part::Costs => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_ci_jobs_but_the_hunt_and_the_costs_run_unless_the_arguments_select_specific_jobs() {
        let parsed = |line: &str| {
            let (tier, names) = parse(&Vec::from_iter(line.split(' ').map(String::from)))?;
            parts(tier, &names).map(|parts| (tier, parts))
        };
        let all = PARTS.map(|(_, part)| part);
        assert_eq!(parsed("--install").unwrap(), (Tier::Gate, all[..5].to_vec()));
        assert_eq!(parsed("--full").unwrap(), (Tier::Full, all.to_vec()));
        assert_eq!(parsed("slow --long --full lint").unwrap(), (Tier::Long, vec![Part::Lint, Part::Slow]));
        assert!(parsed("slwo").is_err() && parsed("--ful").is_err());
    }

    #[test]
    fn the_github_workflow_runs_every_job_of_xtask_ci() {
        let matrix = format!("part: [{}]", PARTS.map(|(name, _)| name).join(", "));
        assert!(include_str!("../../.github/workflows/ci.yml").contains(&matrix), "the workflow lacks `{matrix}`");
    }
}
