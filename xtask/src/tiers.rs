//! The test suites that run more than plain `cargo test` does. CONTRIBUTING.md describes the tiers.
//!
//! Tests are chosen by the name of their binary and module, not with `-p`. Cargo derives each library's features from
//! the selected packages, so selecting only a few packages would rebuild most libraries.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use crate::{
    binaries::{self, TestBinary},
    gate::{FullTier, Tier},
    programs::Programs,
    steps::{self, EVERYTHING, Failed, run_with},
};

/// Test binaries that need no server. With the unit tests, they are what plain `cargo test` runs.
const QUICK: &[&str] = &["quick", "tidy"];
/// Test binaries that start real servers or take a long time.
const SLOW: &[&str] = &["slow"];
/// The test binary that starts clusters of processes.
const CLUSTER: &[&str] = &["cluster"];
/// Test binaries that do not depend on real time, and so can run at a low priority.
const SIMULATED: &[&str] = &["simulation", "replay"];
/// The module of [`CLUSTER`] whose tests compare the load of nodes, and so must run alone on the machine.
const ALONE: &str = "busy_nodes::";
/// The modules of `sim/model` that explore millions of states. Only a change to the model or the protocol affects them.
const EXHAUSTIVE: &[&str] = &["untimed::", "mutations::"];

/// The `nice` value for work that does not depend on real time.
pub(crate) const BACKGROUND_NICENESS: u8 = 10;

/// The default workspace members whose unit or quick tests depend on cargo features. CI runs those tests twice: with
/// plain `cargo test`, and with all features.
const TESTED_WITH_FEATURES: &[&str] =
    &["crates/aws", "crates/lists", "crates/sinks", "crates/sources", "crates/tenure"];

/// The cargo profile for long runs of the simulators, which repay the cost of a second build. All other tests share the
/// build of `cargo run`.
pub(crate) const OPTIMISED: &str = "optimised";

/// A group of test binaries that are built together.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Suite {
    /// The unit tests and [`QUICK`], with all features.
    Unit,
    Slow,
    /// [`CLUSTER`], except for [`ALONE`].
    Cluster,
    /// [`ALONE`], which is in the binary of [`Suite::Cluster`].
    Alone,
    Simulated,
}

/// The tests that were requested.
pub(crate) struct Selection {
    pub(crate) tier: Tier,
    /// Only the tests whose names contain one of these run, unless there are none.
    filters: Vec<String>,
    /// Plain `cargo test` runs as well, so [`Suite::Unit`] need not repeat its tests.
    pub(crate) is_ci: bool,
    full_tier: FullTier,
    started: AtomicUsize,
}

impl Selection {
    pub(crate) fn new(tier: Tier, filters: Vec<String>, is_ci: bool) -> Result<Selection, Failed> {
        Ok(Selection { tier, filters, is_ci, full_tier: FullTier::load()?, started: AtomicUsize::new(0) })
    }

    /// Builds a suite's test binaries.
    pub(crate) fn build(&self, suite: Suite, niceness: u8) -> Result<Vec<TestBinary>, Failed> {
        let (name, targets, binaries): (_, &[&str], _) = match suite {
            // The binary `tidy` belongs to a package that CI excludes here.
            Suite::Unit => ("unit tests", &["--lib", "--bins"], if self.is_ci { &["quick"] } else { QUICK }),
            Suite::Slow => ("slow tests", &[], SLOW),
            Suite::Cluster | Suite::Alone => ("cluster tests", &[], CLUSTER),
            Suite::Simulated => ("simulators", &[], SIMULATED),
        };
        let mut options = Vec::from_iter(targets.iter().map(ToString::to_string));
        options.extend(binaries.iter().map(|name| format!("--test={name}")));
        if suite == Suite::Unit && self.is_ci {
            options.extend(tested_once().iter().map(|dir| format!("--exclude={}", package_in(dir))));
        }
        if self.tier == Tier::Gate {
            let unit_tests = self.full_tier.unit_tests.iter().filter(|_| suite == Suite::Unit);
            options
                .extend(self.full_tier.packages.iter().chain(unit_tests).map(|package| format!("--exclude={package}")));
        } else if suite == Suite::Simulated && self.filters.is_empty() {
            options.push(format!("--profile={OPTIMISED}"));
        }
        binaries::build(&format!("build of the {name}"), niceness, &options)
    }

    /// Runs the selected tests of a suite's binaries.
    pub(crate) fn run(&self, suite: Suite, binaries: &[TestBinary], programs: &Programs) -> Result<(), Failed> {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let (niceness, threads) = match suite {
            Suite::Unit | Suite::Slow => (0, cores),
            // Cluster tests mostly wait for sessions and timeouts, so run more of them at once than there are cores.
            Suite::Cluster => (0, cores + 1),
            Suite::Alone => (0, 1),
            Suite::Simulated => (BACKGROUND_NICENESS, cores),
        };
        let mut env = programs.env.clone();
        env.push(("TENURE_CHAOS_PROGRAM".to_owned(), format!("{}/tenure", steps::target_dir("debug"))));
        env.extend(self.tier.env().map(|(name, value)| (name.to_owned(), value.to_owned())));
        steps::all(binaries.iter().map(|binary| {
            let mut tests = binary.list()?;
            let left_to_full_tier = self.full_tier.tests_among(&binary.name, &tests)?;
            tests.retain(|test| {
                let is_in_tier = match self.tier {
                    Tier::Gate => !left_to_full_tier.contains(test),
                    Tier::Full => suite != Suite::Simulated || !EXHAUSTIVE.iter().any(|it| test.starts_with(it)),
                    Tier::Long => true,
                };
                let is_named = self.filters.is_empty() || self.filters.iter().any(|filter| test.contains(filter));
                let is_in_suite = test.starts_with(ALONE) == (suite == Suite::Alone);
                let can_run = matches!(suite, Suite::Unit | Suite::Simulated) || programs.can_run(test);
                is_in_tier && is_named && is_in_suite && can_run
            });
            self.started.fetch_add(tests.len(), Ordering::Relaxed);
            binary.run(&tests, niceness, threads, &env)
        }))
    }

    /// Fails if names were given, but no test has run.
    pub(crate) fn check_filters(&self) -> Result<(), Failed> {
        if self.filters.is_empty() || self.started.load(Ordering::Relaxed) > 0 {
            return Ok(());
        }
        Err(Failed(format!("no test that can run here has {} in its name", self.filters.join(" or "))))
    }
}

/// Returns the name of the package in a directory of the workspace.
fn package_in(dir: &str) -> String {
    dir.split_once('/').map_or_else(|| dir.to_owned(), |(_, name)| format!("tenure-{name}"))
}

/// Returns the directories of the packages whose unit and quick tests plain `cargo test` runs completely.
fn tested_once() -> Vec<String> {
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().expect("cargo has accepted the manifest");
    let members = manifest["workspace"]["default-members"].as_array().into_iter().flatten();
    // Excluding workspace-hack would change the libraries' features.
    let is_tested_once = |dir: &&str| !TESTED_WITH_FEATURES.contains(dir) && !dir.ends_with("/workspace-hack");
    members.filter_map(toml::Value::as_str).filter(is_tested_once).map(str::to_owned).collect()
}

/// Runs the cluster tests whose names contain `filter`, one at a time, and shows their output.
pub(crate) fn show(step: &str, filter: &str, env: &[(&str, &str)]) -> Result<(), Failed> {
    let harness = ["--test", CLUSTER[0], "--", "--test-threads=1", "--nocapture", filter];
    run_with(step, "cargo", &[&["test"][..], EVERYTHING, &harness].concat(), env)
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        path::{Path, PathBuf},
    };

    use super::*;
    use crate::steps::root;

    fn sources(dir: &Path) -> Vec<PathBuf> {
        let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let files = paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] });
        files.filter(|path| path.extension().is_some_and(|it| it == "rs")).collect()
    }

    #[test]
    fn every_package_with_feature_gated_tests_is_tested_with_features_enabled() {
        // Build the search strings from two halves, so that the search below does not find them in this source file.
        let (gate, test) = (concat!("feature", " = \""), concat!("cfg(", "test)"));
        for name in tested_once() {
            let dirs = ["src", "tests/quick"].map(|dir| Path::new(root()).join(&name).join(dir));
            for path in dirs.iter().filter(|dir| dir.exists()).flat_map(|dir| sources(dir)) {
                let text = fs::read_to_string(&path).unwrap();
                let is_optional_module =
                    ["mongodb", "mysql", "s3"].iter().any(|it| path.ends_with(format!("databases/{it}.rs")));
                assert!(
                    !((is_optional_module || text.contains(gate)) && (text.contains(test) || text.contains("test]"))),
                    "{} has tests and a feature: add {name} to TESTED_WITH_FEATURES, or CI may skip some tests",
                    path.display()
                );
            }
        }
    }

    /// Each tier selects test binaries by name, so a binary with an unknown name would never be run.
    #[test]
    fn every_crate_has_at_most_two_integration_test_binaries() {
        let manifest: toml::Table = fs::read_to_string(Path::new(root()).join("Cargo.toml")).unwrap().parse().unwrap();
        let known = [QUICK, SLOW, CLUSTER, SIMULATED, &["what_was_left_out"]].concat();
        let mut found = Vec::new();
        for member in manifest["workspace"]["members"].as_array().unwrap() {
            let entries = fs::read_dir(Path::new(root()).join(member.as_str().unwrap()).join("tests"));
            let binaries: Vec<String> = (entries.into_iter().flatten().map(|entry| entry.unwrap().path()))
                .filter(|path| path.extension().is_some_and(|it| it == "rs") || path.join("main.rs").is_file())
                .map(|path| path.file_stem().unwrap().to_string_lossy().into_owned())
                .collect();
            assert!(binaries.len() <= 2, "{member} has {binaries:?}; each binary is linked separately, so use modules");
            assert!(binaries.iter().all(|name| known.contains(&name.as_str())), "{member}: {binaries:?}");
            found.extend(binaries);
        }
        assert!(known.iter().all(|name| found.iter().any(|it| it == name)), "{found:?}");
    }
}
