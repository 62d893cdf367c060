//! The test suites (tiers) that run more than plain `cargo test` does. CONTRIBUTING.md describes them.
//!
//! Tests are chosen by the name of their binary and module, not with `-p`. Cargo derives each library's features from
//! the selected packages, so selecting only a few packages would rebuild most libraries.

use std::thread;

use crate::{
    brokers, debian, deploy, dynamodb, edc, interop, mongodb, pelicanfs,
    released::{Profile, RELEASES},
    sinks,
    steps::{self, EVERYTHING, Failed, run_tests, run_with},
};

/// Test binaries that need no server. With the unit tests, they are what plain `cargo test` runs.
const QUICK: &[&str] = &["quick", "tidy"];
/// Test binaries that start real servers or take a long time.
const SLOW: &[&str] = &["slow"];
/// The test binary that starts clusters of processes.
const CLUSTER: &[&str] = &["cluster"];
/// Test binaries that do not depend on real time, and so can run at a low priority.
const SIMULATED: &[&str] = &["simulation", "replay"];
/// The module of [`CLUSTER`] whose tests must run alone on the machine.
const TIMED: &str = "timed::";
/// The modules of `sim/model` that explore millions of states. Only a change to the model or the protocol affects them.
const EXHAUSTIVE: &[&str] = &["untimed::", "mutations::"];

/// The `nice` value for work that does not depend on real time. A higher value could starve a simulator run of CPU
/// until it is reported as hung.
pub(crate) const BACKGROUND_NICENESS: u8 = 10;

/// The default workspace members whose unit or quick tests depend on cargo features. CI runs those tests twice: with
/// plain `cargo test`, and with all features.
const TESTED_WITH_FEATURES: &[&str] =
    &["crates/aws", "crates/lists", "crates/sinks", "crates/sources", "crates/tenure"];

/// The cargo profile for these tiers. Without optimisation, cluster tests and simulators need several times the CPU
/// time, which outweighs the cost of a second build.
pub(crate) const PROFILE: &str = "optimised";

/// Options that determine how much is tested.
#[derive(Clone, Copy)]
pub(crate) struct Tier {
    /// Run the largest tests at their full size, and test against every earlier release rather than only the latest
    /// one.
    pub(crate) is_long: bool,
    /// Download the servers that Debian lacks, the deployment tools and earlier releases, instead of skipping the tests
    /// that need them. CI also runs plain `cargo test`, so [`Suite::Unit`] does not repeat those tests.
    pub(crate) is_ci: bool,
}

/// A group of test binaries that one cargo command runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Suite {
    /// The unit tests and [`QUICK`].
    Unit,
    Slow,
    /// [`CLUSTER`], except for [`TIMED`].
    Cluster,
    Simulated,
}

impl Tier {
    /// Builds the suites' test binaries.
    pub(crate) fn build(self, suites: &[Suite]) -> Result<(), Failed> {
        // The unit tests need a command of their own, because they may exclude packages.
        let (unit, others): (Vec<Suite>, Vec<Suite>) = suites.iter().partition(|suite| **suite == Suite::Unit);
        for (step, suites) in [("build", others), ("build of the unit tests", unit)] {
            if !suites.is_empty() {
                let options = suites.into_iter().flat_map(|suite| self.options(suite)).chain(["--no-run".to_owned()]);
                cargo_test(step, 0, &Vec::from_iter(options), &[], &[])?;
            }
        }
        Ok(())
    }

    /// Returns the cargo options that select a suite.
    fn options(self, suite: Suite) -> Vec<String> {
        let (targets, binaries): (&[&str], _) = match suite {
            // The binary `tidy` belongs to a package that CI excludes here.
            Suite::Unit => (&["--lib", "--bins"], if self.is_ci { &["quick"] } else { QUICK }),
            Suite::Slow => (&[], SLOW),
            Suite::Cluster => (&[], CLUSTER),
            Suite::Simulated => (&[], SIMULATED),
        };
        let mut options = Vec::from_iter(targets.iter().map(ToString::to_string));
        options.extend(binaries.iter().map(|name| format!("--test={name}")));
        if suite == Suite::Unit && self.is_ci {
            options.extend(tested_once().iter().map(|dir| format!("--exclude={}", dir.replace("crates/", "tenure-"))));
        }
        options
    }
}

/// Returns the directories of the packages whose unit and quick tests plain `cargo test` runs completely.
fn tested_once() -> Vec<String> {
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().expect("cargo has accepted the manifest");
    let members = manifest["workspace"]["default-members"].as_array().into_iter().flatten();
    // Excluding workspace-hack would change the libraries' features.
    let is_tested_once = |dir: &&str| !TESTED_WITH_FEATURES.contains(dir) && *dir != "crates/workspace-hack";
    members.filter_map(toml::Value::as_str).filter(is_tested_once).map(str::to_owned).collect()
}

/// The tests that were requested and that can run on this machine.
pub(crate) struct Selection {
    tier: Tier,
    env: Vec<(String, String)>,
    /// Tests whose names contain one of these are skipped.
    skipped: Vec<String>,
    /// A description of each group of skipped tests, and how to run it.
    pub(crate) left_out: Vec<String>,
}

impl Selection {
    /// Selects the tests of a tier. The suites with real servers also need [`Selection::find_programs`].
    pub(crate) fn new(tier: Tier) -> Selection {
        let mut selection = Selection { tier, env: Vec::new(), skipped: Vec::new(), left_out: Vec::new() };
        selection.set("TENURE_CHAOS_PROGRAM", &format!("{}/tenure", steps::target_dir(PROFILE)));
        selection.set("TENURE_TEST_LONG", if tier.is_long { "1" } else { "0" });
        if !tier.is_long {
            selection.left_out.push(
                "the full sizes of the largest tests, and the simulators' coverage targets: add --long".to_owned(),
            );
            selection.left_out.push("the exploration of the untimed model: add --long".to_owned());
        }
        selection
    }

    /// Checks for the system packages that the tests with real servers need, and installs them if that is allowed.
    pub(crate) fn require_packages() -> Result<(), Failed> {
        steps::check_open_files_limit();
        debian::require(&[debian::FOR_TESTS, debian::BROKERS, debian::MARIADB].concat())
    }

    /// Finds or downloads the other servers and the earlier releases.
    pub(crate) fn find_programs(&mut self, suites: &[Suite]) -> Result<(), Failed> {
        let tier = self.tier;

        // DynamoDB Local and MongoDB are not free software and Debian does not package them, so they are downloaded
        // only on request.
        if tier.is_ci {
            dynamodb::program()?;
            mongodb::program()?;
        }
        for (module, name, variable, program) in [
            ("dynamodb", "DynamoDB", dynamodb::VARIABLE, dynamodb::installed()),
            ("mongodb", "MongoDB", mongodb::VARIABLE, mongodb::installed()),
        ] {
            match program {
                Some(program) => self.set(variable, &program),
                None => self.skip(module, &format!("the tests that need {name}: run `cargo xtask {module}` first")),
            }
        }

        for programs @ sinks::SinkPrograms { title, task, .. } in [sinks::MYSQL, sinks::MINIO] {
            match if tier.is_ci { Some(programs.install()?) } else { programs.installed() } {
                Some(dir) => self.set(programs.variable, &dir),
                None => {
                    self.skip(programs.tests, &format!("the tests that need {title}: run `cargo xtask {task}` first"))
                }
            }
        }

        // Only the cluster tests need the remaining programs.
        if !suites.contains(&Suite::Cluster) {
            return Ok(());
        }
        self.set(pelicanfs::VARIABLE, &pelicanfs::python()?);
        for program in [edc::control_plane(), brokers::kafka()] {
            self.set(program.variable, &program.class_path(None)?);
        }
        self.skip(edc::CONFORMANCE_TESTS, "the official DPS test kit and EDC 0.18: `cargo xtask conformance`");
        self.skip(interop::TESTS, "the sources against other people's servers: `cargo xtask interop`");

        match if tier.is_ci { Some(deploy::tools()?) } else { deploy::installed() } {
            Some(tools) => self.set(deploy::VARIABLE, &tools),
            None => self.skip(
                "deploy_tools",
                "the tests of the Compose file, the Helm chart and the monitoring files: run `cargo xtask deploy` first",
            ),
        }

        for (age, release) in RELEASES.iter().rev().enumerate() {
            let what = format!("the compatibility tests with release {}", release.version);
            if age > 0 && !tier.is_long {
                self.skip(&release.module(), &format!("{what}: add --long"));
            } else if tier.is_ci || release.is_available(Profile::Unoptimised) {
                self.set(&release.variable(), &release.program(Profile::Unoptimised)?);
            } else {
                self.skip(&release.module(), &format!("{what}: {}", release.remedy()));
            }
        }
        Ok(())
    }

    fn set(&mut self, variable: &str, value: &str) {
        self.env.push((variable.to_owned(), value.to_owned()));
    }

    fn skip(&mut self, name: &str, explanation: &str) {
        self.skipped.push(name.to_owned());
        self.left_out.push(explanation.to_owned());
    }

    /// Runs one suite.
    pub(crate) fn run(&self, suite: Suite) -> Result<(), Failed> {
        let options = self.tier.options(suite);
        match suite {
            Suite::Unit => cargo_test("unit and quick tests", 0, &options, &[], &self.env),
            Suite::Slow => self.with_servers("slow tests", suite, &[]),
            Suite::Cluster => {
                // Cluster tests mostly wait for sessions and timeouts, so run more of them at once than there are cores.
                let threads = format!("--test-threads={}", thread::available_parallelism().map_or(1, usize::from) + 1);
                self.with_servers("cluster tests", suite, &["--skip", TIMED, &threads])
            }
            Suite::Simulated => {
                let exhaustive = if self.tier.is_long { &[] } else { EXHAUSTIVE };
                let skips = Vec::from_iter(exhaustive.iter().flat_map(|name| ["--skip", name]));
                steps::all([
                    cargo_test("simulators", BACKGROUND_NICENESS, &options, &skips, &self.env),
                    cargo_test("documentation tests", BACKGROUND_NICENESS, &["--doc".to_owned()], &[], &self.env),
                ])
            }
        }
    }

    /// Runs the cluster tests that measure times. Nothing else may run on the machine meanwhile.
    pub(crate) fn run_timed(&self) -> Result<(), Failed> {
        self.with_servers("timed cluster tests", Suite::Cluster, &[TIMED, "--test-threads=1"])
    }

    fn with_servers(&self, step: &str, suite: Suite, harness: &[&str]) -> Result<(), Failed> {
        let skips: Vec<&str> = self.skipped.iter().flat_map(|name| ["--skip", name]).collect();
        cargo_test(step, 0, &self.tier.options(suite), &[harness, &skips].concat(), &self.env)
    }
}

fn cargo_test(
    step: &str,
    niceness: u8,
    options: &[String],
    harness: &[&str],
    env: &[(String, String)],
) -> Result<(), Failed> {
    let (niceness, options) = (niceness.to_string(), Vec::from_iter(options.iter().map(String::as_str)));
    let line = [
        &["-n", &niceness, "cargo", "test", "--no-fail-fast", "--profile", PROFILE],
        EVERYTHING,
        &options,
        &["--"],
        harness,
    ];
    let env: Vec<(&str, &str)> = env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    run_tests(step, "nice", &line.concat(), &env)
}

/// Runs the cluster tests whose names contain `filter`, one at a time, and shows their output.
pub(crate) fn show(step: &str, filter: &str, env: &[(&str, &str)]) -> Result<(), Failed> {
    let harness = ["--test", CLUSTER[0], "--", "--test-threads=1", "--nocapture", filter];
    run_with(step, "cargo", &[&["test", "--profile", PROFILE], EVERYTHING, &harness].concat(), env)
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
