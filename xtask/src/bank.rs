//! The bug bank: deliberate bugs, each a small patch, used to measure how quickly the simulators find them.
//!
//! Each patch is applied to a scratch copy of the source tree. The simulator is built there and run until an invariant
//! is violated. The unmodified code must pass with the same seed. Passing runs alone do not show that a simulator can
//! detect bugs, but finding these bugs does.

use std::{
    collections::BTreeSet,
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::Instant,
};

use crate::{
    steps::{self, Failed, root},
    tiers::PROFILE,
};

/// A bug bank: a directory of patches that each introduce a deliberate bug, and the simulator that must find those
/// bugs.
struct Bank {
    dir: &'static str,
    package: &'static str,
    /// The simulator's arguments, except for `--seeds`.
    run: &'static [&'static str],
    /// The first seed to run.
    first: u64,
}

/// In the main simulator (`tenure-sim`), runs with this seed or a higher one include a catalog.
pub(crate) const CATALOG_SEED: u64 = 1_000_000;
/// In the main simulator (`tenure-sim`), runs with this seed or a higher one include transfers.
pub(crate) const TRANSFER_SEED: u64 = 2_000_000;
/// In the main simulator (`tenure-sim`), runs with this seed or a higher one make the nodes check whether they are fit
/// to run flows.
pub(crate) const FITNESS_SEED: u64 = 3_000_000;
/// In the main simulator (`tenure-sim`), runs with this seed or a higher one include replays, seeks and the gap ledger.
pub(crate) const ON_CALL_SEED: u64 = 4_000_000;
/// In the main simulator (`tenure-sim`), runs with this seed or a higher one include acknowledgements.
pub(crate) const ACK_SEED: u64 = 5_000_000;

const BANKS: &[Bank] = &[
    Bank { dir: "sim/bugs", package: "tenure-sim", run: &["run", "--no-shrink"], first: 0 },
    Bank { dir: "sim/catalog/bugs", package: "tenure-sim", run: &["run", "--no-shrink"], first: CATALOG_SEED },
    Bank { dir: "sim/transfers/bugs", package: "tenure-sim", run: &["run", "--no-shrink"], first: TRANSFER_SEED },
    Bank { dir: "sim/fitness/bugs", package: "tenure-sim", run: &["run", "--no-shrink"], first: FITNESS_SEED },
    Bank { dir: "sim/on-call/bugs", package: "tenure-sim", run: &["run", "--no-shrink"], first: ON_CALL_SEED },
    Bank { dir: "sim/acknowledgements/bugs", package: "tenure-sim", run: &["run", "--no-shrink"], first: ACK_SEED },
    Bank { dir: "sim/directors/bugs", package: "tenure-sim-directors", run: &[], first: 0 },
    Bank {
        dir: "sim/embedded/bugs",
        package: "tenure-sim-embedded",
        run: &["run", "--fail-fast", "--no-shrink"],
        first: 0,
    },
    Bank {
        dir: "sim/journal/bugs",
        package: "tenure-sim-journal",
        run: &["run", "--fail-fast", "--no-shrink"],
        first: 0,
    },
];

/// Packages that are built without optimisation. An optimised build would take over a minute for each deliberate bug.
/// It would save little time, because the simulator usually finds a bug within seconds by using a known seed.
const UNOPTIMISED: [&str; 4] =
    ["tenure-store-embedded", "tenure-store-journal", "tenure-sim-embedded", "tenure-sim-journal"];

/// Every bug must be found within this many seeds.
const MAX_SEEDS: u64 = 1_000;

/// Minimum total number of bug patches for all simulators. A lower count means that a patch was deleted by accident.
const MIN_BUGS: usize = 150;

struct Bug {
    name: String,
    /// A description of what the bug breaks, taken from the first line of the patch.
    breaks: String,
    patch: PathBuf,
    /// The first file that the patch changes.
    file: String,
    /// The seed that last found the bug, according to the table in the simulator's README.
    seed: Option<u64>,
}

enum HuntResult {
    Caught { seeds: u64, by: String },
    Missed,
    Broken(String),
}

/// Checks that no patch is missing and that every patch still applies. The error lists those that do not.
pub(crate) fn check() -> Result<(), Failed> {
    let mut broken = Vec::new();
    let mut count = 0;
    for bank in BANKS {
        for bug in bugs(bank)? {
            count += 1;
            let checked = git(root()).args(["apply", "--check"]).arg(&bug.patch).output().map_err(failed)?;
            if !checked.status.success() {
                broken.push(format!("{}: {}", bug.patch.display(), last_line(&checked.stderr)));
            }
        }
    }
    if count < MIN_BUGS {
        return Err(Failed(format!("found only {count} deliberate bugs; expected at least {MIN_BUGS}")));
    }
    if broken.is_empty() {
        println!("figure: {count} deliberate bugs, every patch applies");
        return Ok(());
    }
    Err(Failed(format!("these patches no longer apply:\n{}", broken.join("\n"))))
}

/// Runs the simulators against every bug (or those in `only`) in a scratch copy, and prints a table of results.
pub(crate) fn hunt(only: &[String]) -> Result<(), Failed> {
    let mut known = Vec::new();
    for bank in BANKS {
        known.extend(bugs(bank)?.into_iter().map(|bug| bug.name));
    }
    if let Some(unknown) = only.iter().find(|name| !known.contains(name)) {
        return Err(Failed(format!("unknown bug {unknown:?}; the known bugs are: {}", known.join(", "))));
    }
    let scratch = Path::new(root()).join("target/bugs");
    fs::create_dir_all(&scratch).map_err(failed)?;
    // Take a lock, because two concurrent runs would apply their patches to the same tree.
    let lock = fs::File::create(scratch.join("lock")).map_err(failed)?;
    lock.try_lock().map_err(|_| {
        Failed("another `cargo xtask bugs` is running in this checkout; wait for it to finish".to_owned())
    })?;
    let tree = copy(&scratch)?;
    let (mut caught, mut all) = (0, 0);
    println!("| bug | what it breaks | caught by | after seeds |\n| --- | --- | --- | ---: |");
    for bank in BANKS {
        let wanted = |bug: &Bug| only.is_empty() || only.contains(&bug.name);
        let bugs: Vec<Bug> = bugs(bank)?.into_iter().filter(wanted).collect();
        if bugs.is_empty() {
            continue;
        }
        let clean = clean(bank, &tree, &scratch)?;
        for bug in bugs {
            let began = Instant::now();
            let result = hunt_bug(bank, &tree, &scratch, &bug)?.verify_against_clean(bank, &clean)?;
            all += 1;
            let (by, after) = match result {
                HuntResult::Caught { seeds, by } => {
                    caught += 1;
                    (format!("`{by}`"), seeds.to_string())
                }
                HuntResult::Missed => ("MISSED".to_owned(), format!("> {MAX_SEEDS}")),
                HuntResult::Broken(why) => (format!("BROKEN: {why}"), "-".to_owned()),
            };
            println!("| {} | {} | {by} | {after} |", bug.name, bug.breaks);
            eprintln!("{}: {} s", bug.name, began.elapsed().as_secs());
        }
    }
    println!("\nfigure: {caught} of {all} caught within {MAX_SEEDS} seeds");
    if caught == all { Ok(()) } else { Err(Failed(format!("{} bugs were not caught", all - caught))) }
}

fn bugs(bank: &Bank) -> Result<Vec<Bug>, Failed> {
    let table = fs::read_to_string(Path::new(root()).join(bank.dir).with_file_name("README.md")).map_err(failed)?;
    let mut found = Vec::new();
    for item in fs::read_dir(Path::new(root()).join(bank.dir)).map_err(failed)? {
        let patch = item.map_err(failed)?.path();
        if patch.extension().is_none_or(|ext| ext != "patch") {
            continue;
        }
        let text = fs::read_to_string(&patch).map_err(failed)?;
        let breaks = text.lines().next().unwrap_or_default().trim_start_matches('#').trim().to_owned();
        let name = patch.file_stem().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let patch = fs::canonicalize(&patch).map_err(failed)?;
        let file = text.lines().find_map(|line| line.strip_prefix("+++ ")).unwrap_or_default().to_owned();
        found.push(Bug { seed: known_seed(&table, &name), name, breaks, patch, file });
    }
    // Sort by file so that bugs in the same crate are adjacent, which minimises rebuilds.
    found.sort_by(|one, other| (&one.file, &one.name).cmp(&(&other.file, &other.name)));
    Ok(found)
}

/// Looks up a bug's seed in the README table. A bug that was found "after 7 seeds" was found by seed 6.
fn known_seed(table: &str, bug: &str) -> Option<u64> {
    let row = table.lines().find(|line| line.starts_with(&format!("| {bug} |")))?;
    let after: u64 = row.rsplit('|').nth(1)?.trim().parse().ok()?;
    after.checked_sub(1).filter(|seed| *seed < MAX_SEEDS)
}

/// Copies all files that git does not ignore to the scratch directory. An existing copy is updated in place, to
/// minimise rebuilds.
fn copy(scratch: &Path) -> Result<PathBuf, Failed> {
    let tree = scratch.join("tree");
    let listed = git(root()).args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]).output();
    let listed = String::from_utf8_lossy(&listed.map_err(failed)?.stdout).into_owned();
    let names: BTreeSet<&str> = listed.split('\0').filter(|name| !name.is_empty()).collect();
    if tree.exists() {
        remove_files_except(&tree, &|path| {
            let name = path.strip_prefix(&tree).unwrap_or(path);
            name.to_str().is_some_and(|name| names.contains(name)) && Path::new(root()).join(name).exists()
        })?;
    }
    for name in names {
        let (from, to) = (Path::new(root()).join(name), tree.join(name));
        let Ok(bytes) = fs::read(&from) else { continue };
        if fs::read(&to).is_ok_and(|there| there == bytes) {
            continue;
        }
        if let Some(parent) = to.parent() {
            fs::create_dir_all(parent).map_err(failed)?;
        }
        fs::write(&to, bytes).map_err(failed)?;
    }
    Ok(tree)
}

/// Recursively removes the files under `dir` for which `kept` returns false.
fn remove_files_except(dir: &Path, kept: &dyn Fn(&Path) -> bool) -> Result<(), Failed> {
    for item in fs::read_dir(dir).map_err(failed)? {
        let path = item.map_err(failed)?.path();
        if path.is_dir() {
            remove_files_except(&path, kept)?;
        } else if !kept(&path) {
            fs::remove_file(&path).map_err(failed)?;
        }
    }
    Ok(())
}

fn hunt_bug(bank: &Bank, tree: &Path, scratch: &Path, bug: &Bug) -> Result<HuntResult, Failed> {
    let applied = apply(tree, bug, &[])?;
    if !applied.status.success() {
        return Ok(HuntResult::Broken(last_line(&applied.stderr)));
    }
    let result = build_and_run(bank, tree, scratch, bug);
    let reversed = apply(tree, bug, &["--reverse"])?;
    if !reversed.status.success() {
        return Err(Failed(format!("cannot revert the patch {}: {}", bug.name, last_line(&reversed.stderr))));
    }
    result
}

impl HuntResult {
    /// Reruns the failing seed on the unmodified code. If that fails too, the seed found something other than this bug.
    fn verify_against_clean(self, bank: &Bank, clean: &Path) -> Result<HuntResult, Failed> {
        let HuntResult::Caught { seeds, .. } = &self else { return Ok(self) };
        match parse_result(bank, &run(bank, clean, seeds - 1..*seeds)?) {
            HuntResult::Missed => Ok(self),
            HuntResult::Caught { by, .. } => {
                Ok(HuntResult::Broken(format!("at seed {}, the unmodified code also violates {by}", seeds - 1)))
            }
            HuntResult::Broken(why) => Ok(HuntResult::Broken(why)),
        }
    }
}

/// Builds the simulator from the unmodified code, and copies the binary so that later builds do not overwrite it.
fn clean(bank: &Bank, tree: &Path, scratch: &Path) -> Result<PathBuf, Failed> {
    let program = build(bank, tree, scratch)?.map_err(|why| Failed(format!("cannot build {}: {why}", bank.package)))?;
    let kept = scratch.join(format!("{}-clean", bank.package));
    fs::copy(program, &kept).map_err(failed)?;
    Ok(kept)
}

/// Builds the simulator. Returns the path of the binary, or the last line of the build error.
fn build(bank: &Bank, tree: &Path, scratch: &Path) -> Result<Result<PathBuf, String>, Failed> {
    let target = scratch.join("target");
    let built = steps::command("cargo")
        .current_dir(tree)
        .env("CARGO_TARGET_DIR", &target)
        .args(["build", "--quiet", "--locked", "--profile", PROFILE, "-p", bank.package])
        .args(UNOPTIMISED.map(|name| format!("--config=profile.{PROFILE}.package.{name}.opt-level=0")))
        .output()
        .map_err(failed)?;
    if !built.status.success() {
        eprintln!("{}", String::from_utf8_lossy(&built.stderr));
        return Ok(Err(last_line(&built.stderr)));
    }
    Ok(Ok(target.join(PROFILE).join(bank.package)))
}

fn run(bank: &Bank, program: &Path, seeds: Range<u64>) -> Result<Output, Failed> {
    let seeds = format!("{}..{}", bank.first + seeds.start, bank.first + seeds.end);
    Command::new(program).args(bank.run).args(["--seeds", &seeds]).output().map_err(failed)
}

/// Builds and runs the patched simulator. The seed that last found the bug is tried first, which can save hundreds of
/// runs. That seed keeps working as long as the simulator's random choices do not change.
fn build_and_run(bank: &Bank, tree: &Path, scratch: &Path, bug: &Bug) -> Result<HuntResult, Failed> {
    let program = match build(bank, tree, scratch)? {
        Ok(program) => program,
        Err(why) => return Ok(HuntResult::Broken(why)),
    };
    if let Some(seed) = bug.seed
        && let caught @ HuntResult::Caught { .. } = parse_result(bank, &run(bank, &program, seed..seed + 1)?)
    {
        return Ok(caught);
    }
    Ok(parse_result(bank, &run(bank, &program, 0..MAX_SEEDS)?))
}

/// Parses a simulator's output. A simulator reports a violated invariant as `seed 7: rule: what is wrong`. The main
/// simulator (`tenure-sim`) also includes the time of the violation.
fn parse_result(bank: &Bank, run: &Output) -> HuntResult {
    if run.status.success() {
        return HuntResult::Missed;
    }
    let text = String::from_utf8_lossy(&run.stdout);
    let Some(line) = text.lines().find_map(|line| line.strip_prefix("seed ")) else {
        return HuntResult::Broken(format!("the simulator exited with {}: {}", run.status, last_line(&run.stderr)));
    };
    // A panic in the simulator itself does not count as finding the bug.
    if [": panics: the simulation itself", ": nothing_panics: panicked at sim/"].iter().any(|it| line.contains(it)) {
        return HuntResult::Broken(line.to_owned());
    }
    let seed: u64 = line.split(|c: char| !c.is_ascii_digit()).next().and_then(|n| n.parse().ok()).unwrap_or(0);
    let by = line.split(": ").nth(1).unwrap_or("?").to_owned();
    HuntResult::Caught { seeds: seed.saturating_sub(bank.first) + 1, by }
}

/// Runs `git apply` on the copy of the source tree. `GIT_DIR` is set to hide the enclosing repository from git. Inside
/// a repository, `git apply` skips paths outside the current directory.
fn apply(tree: &Path, bug: &Bug, more: &[&str]) -> Result<Output, Failed> {
    git(tree).env("GIT_DIR", "/dev/null").arg("apply").args(more).arg(&bug.patch).output().map_err(failed)
}

fn git(dir: impl AsRef<Path>) -> Command {
    let mut git = Command::new("git");
    git.current_dir(dir);
    git
}

fn failed(error: io::Error) -> Failed {
    Failed(error.to_string())
}

fn last_line(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    text.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bug_stands_in_its_simulators_table_with_the_seed_that_finds_it() {
        assert_eq!(known_seed("| a-b | B. | `r` | 3 |\n| a | A. | `r` | 7 |", "a"), Some(6));
        for bug in BANKS.iter().flat_map(|bank| bugs(bank).unwrap()) {
            assert!(bug.seed.is_some(), "{}", bug.name);
        }
    }
}
