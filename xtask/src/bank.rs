//! The bug bank: deliberate mistakes, each a small patch, and how soon a simulator finds them.
//!
//! A patch is applied to a scratch copy of the tree, the simulator is built there and run until a
//! sentence is broken; the unmodified code must not be accused at that seed. A harness that finds all
//! of them is worth more than any number of quiet seeds.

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

/// A directory of patches, and the simulator that is to find them.
struct Bank {
    dir: &'static str,
    package: &'static str,
    /// How it is run, up to the seeds.
    run: &'static [&'static str],
    /// The seed that it begins with.
    first: u64,
}

/// From this seed on the product's simulator has a catalog.
pub(crate) const CATALOG_SEED: u64 = 1_000_000;
/// From this one on it has transfers.
pub(crate) const TRANSFER_SEED: u64 = 2_000_000;
/// From this one on its nodes check their fitness.
pub(crate) const FITNESS_SEED: u64 = 3_000_000;

const BANKS: &[Bank] = &[
    Bank { dir: "sim/bugs", package: "tenure-sim", run: &["run", "--no-shrink"], first: 0 },
    Bank { dir: "sim/catalog/bugs", package: "tenure-sim", run: &["run", "--no-shrink"], first: CATALOG_SEED },
    Bank { dir: "sim/transfers/bugs", package: "tenure-sim", run: &["run", "--no-shrink"], first: TRANSFER_SEED },
    Bank { dir: "sim/fitness/bugs", package: "tenure-sim", run: &["run", "--no-shrink"], first: FITNESS_SEED },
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

/// A bug's known seed takes seconds without optimisation; optimising these takes over a minute a bug.
const UNOPTIMISED: [&str; 4] =
    ["tenure-store-embedded", "tenure-store-journal", "tenure-sim-embedded", "tenure-sim-journal"];

/// Every one is found within so many seeds.
const SEEDS: u64 = 1_000;

/// There are so many at least.
const BUGS_MIN: usize = 148;

struct Bug {
    name: String,
    /// What it breaks: the patch's first line.
    breaks: String,
    patch: PathBuf,
    /// The first file that it changes.
    file: String,
    /// The seed that found it, by the table in its simulator's README.
    seed: Option<u64>,
}

enum Verdict {
    Caught { seeds: u64, by: String },
    Missed,
    Broken(String),
}

/// That every patch still applies, and that none of them is lost; says which do not.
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
    if count < BUGS_MIN {
        return Err(Failed(format!("only {count} deliberate bugs are there; {BUGS_MIN} at least")));
    }
    if broken.is_empty() {
        println!("figure: {count} deliberate bugs, every patch applies");
        return Ok(());
    }
    Err(Failed(format!("patches that do not apply any more:\n{}", broken.join("\n"))))
}

/// Hunts every bug (or those named) in a scratch copy, and prints the table.
pub(crate) fn hunt(only: &[String]) -> Result<(), Failed> {
    let mut known = Vec::new();
    for bank in BANKS {
        known.extend(bugs(bank)?.into_iter().map(|bug| bug.name));
    }
    if let Some(strange) = only.iter().find(|name| !known.contains(name)) {
        return Err(Failed(format!("there is no bug {strange:?}; there are: {}", known.join(", "))));
    }
    let scratch = Path::new(root()).join("target/bugs");
    fs::create_dir_all(&scratch).map_err(failed)?;
    // Two hunts would put their bugs into one tree.
    let alone = fs::File::create(scratch.join("lock")).map_err(failed)?;
    alone.try_lock().map_err(|_| Failed("another `cargo xtask bugs` is at work here; wait for its end".to_owned()))?;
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
            let verdict = look_for(bank, &tree, &scratch, &bug)?.unless_accused(bank, &clean)?;
            all += 1;
            let (by, after) = match verdict {
                Verdict::Caught { seeds, by } => {
                    caught += 1;
                    (format!("`{by}`"), seeds.to_string())
                }
                Verdict::Missed => ("MISSED".to_owned(), format!("> {SEEDS}")),
                Verdict::Broken(why) => (format!("BROKEN: {why}"), "-".to_owned()),
            };
            println!("| {} | {} | {by} | {after} |", bug.name, bug.breaks);
            eprintln!("{}: {} s", bug.name, began.elapsed().as_secs());
        }
    }
    println!("\nfigure: {caught} of {all} caught within {SEEDS} seeds");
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
    // Bugs of one crate follow each other, so that less is built again.
    found.sort_by(|one, other| (&one.file, &one.name).cmp(&(&other.file, &other.name)));
    Ok(found)
}

/// A bug that was found "after 7 seeds" was found by seed 6.
fn known_seed(table: &str, bug: &str) -> Option<u64> {
    let row = table.lines().find(|line| line.starts_with(&format!("| {bug} |")))?;
    let after: u64 = row.rsplit('|').nth(1)?.trim().parse().ok()?;
    after.checked_sub(1).filter(|seed| *seed < SEEDS)
}

/// Copies what git knows of the tree, and nothing else. What is there from earlier is brought up to date, so that
/// little is built again.
fn copy(scratch: &Path) -> Result<PathBuf, Failed> {
    let tree = scratch.join("tree");
    let listed = git(root()).args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]).output();
    let listed = String::from_utf8_lossy(&listed.map_err(failed)?.stdout).into_owned();
    let names: BTreeSet<&str> = listed.split('\0').filter(|name| !name.is_empty()).collect();
    if tree.exists() {
        forget(&tree, &|path| {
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

/// Removes the files below `dir` that are not `kept`.
fn forget(dir: &Path, kept: &dyn Fn(&Path) -> bool) -> Result<(), Failed> {
    for item in fs::read_dir(dir).map_err(failed)? {
        let path = item.map_err(failed)?.path();
        if path.is_dir() {
            forget(&path, kept)?;
        } else if !kept(&path) {
            fs::remove_file(&path).map_err(failed)?;
        }
    }
    Ok(())
}

fn look_for(bank: &Bank, tree: &Path, scratch: &Path, bug: &Bug) -> Result<Verdict, Failed> {
    let applied = apply(tree, bug, &[])?;
    if !applied.status.success() {
        return Ok(Verdict::Broken(last_line(&applied.stderr)));
    }
    let verdict = build_and_run(bank, tree, scratch, bug);
    let reversed = apply(tree, bug, &["--reverse"])?;
    if !reversed.status.success() {
        return Err(Failed(format!("{} cannot be taken out again: {}", bug.name, last_line(&reversed.stderr))));
    }
    verdict
}

impl Verdict {
    /// A seed at which the unmodified code is accused, too, has found something else than the bug.
    fn unless_accused(self, bank: &Bank, clean: &Path) -> Result<Verdict, Failed> {
        let Verdict::Caught { seeds, .. } = &self else { return Ok(self) };
        match judge(bank, &run(bank, clean, seeds - 1..*seeds)?) {
            Verdict::Missed => Ok(self),
            Verdict::Caught { by, .. } => {
                Ok(Verdict::Broken(format!("at seed {} {by} accuses the unmodified code, too", seeds - 1)))
            }
            Verdict::Broken(why) => Ok(Verdict::Broken(why)),
        }
    }
}

/// The simulator of the unmodified code, kept beside those of the bugs.
fn clean(bank: &Bank, tree: &Path, scratch: &Path) -> Result<PathBuf, Failed> {
    let program =
        build(bank, tree, scratch)?.map_err(|why| Failed(format!("{} does not build: {why}", bank.package)))?;
    let kept = scratch.join(format!("{}-clean", bank.package));
    fs::copy(program, &kept).map_err(failed)?;
    Ok(kept)
}

/// Where the simulator is, or why there is none.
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

/// The seed that found the bug before is tried first: it spares hundreds of others while the simulator draws the same.
fn build_and_run(bank: &Bank, tree: &Path, scratch: &Path, bug: &Bug) -> Result<Verdict, Failed> {
    let program = match build(bank, tree, scratch)? {
        Ok(program) => program,
        Err(why) => return Ok(Verdict::Broken(why)),
    };
    if let Some(seed) = bug.seed
        && let caught @ Verdict::Caught { .. } = judge(bank, &run(bank, &program, seed..seed + 1)?)
    {
        return Ok(caught);
    }
    Ok(judge(bank, &run(bank, &program, 0..SEEDS)?))
}

/// Both simulators say `seed 7: rule: what is wrong`, the first also when.
fn judge(bank: &Bank, run: &Output) -> Verdict {
    if run.status.success() {
        return Verdict::Missed;
    }
    let text = String::from_utf8_lossy(&run.stdout);
    let Some(line) = text.lines().find_map(|line| line.strip_prefix("seed ")) else {
        return Verdict::Broken(format!("the run ended with {}: {}", run.status, last_line(&run.stderr)));
    };
    // A patch that upsets the harness is not a bug that it has found.
    if [": panics: the simulation itself", ": nothing_panics: panicked at sim/"].iter().any(|it| line.contains(it)) {
        return Verdict::Broken(line.to_owned());
    }
    let seed: u64 = line.split(|c: char| !c.is_ascii_digit()).next().and_then(|n| n.parse().ok()).unwrap_or(0);
    let by = line.split(": ").nth(1).unwrap_or("?").to_owned();
    Verdict::Caught { seeds: seed.saturating_sub(bank.first) + 1, by }
}

/// git must not look for the repository around the copy, or it would skip what is outside of it.
fn apply(tree: &Path, bug: &Bug, more: &[&str]) -> Result<Output, Failed> {
    git(tree).env("GIT_DIR", "/dev/null").arg("apply").args(more).arg(&bug.patch).output().map_err(failed)
}

fn git(within: impl AsRef<Path>) -> Command {
    let mut git = Command::new("git");
    git.current_dir(within);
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
