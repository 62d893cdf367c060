//! The test suites (tiers) that run more than plain `cargo test` does. CONTRIBUTING.md describes them.
//!
//! Tests are chosen by the name of their binary and module, not with `-p`. Cargo derives each library's features from
//! the selected packages, so selecting only a few packages would rebuild most libraries.

use std::thread;

use crate::{
    brokers, debian, deploy, dynamodb, edc, mongodb, pelicanfs,
    released::{Profile, RELEASES},
    sinks,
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
/// The module of [`CLUSTER`] whose tests must run alone on the machine.
const TIMED: &str = "timed::";
/// The modules of `sim/model` that explore millions of states. Only a change to the model or the protocol affects them.
const EXHAUSTIVE: &[&str] = &["untimed::", "mutations::"];

/// The `nice` value for work that does not depend on real time. A higher value could starve a simulator run of CPU
/// until it is reported as hung.
pub(crate) const BACKGROUND_NICENESS: u8 = 10;

/// The default workspace members whose unit tests need no cargo features. Plain `cargo test` therefore already runs all
/// of those tests.
const ALREADY_TESTED: &[&str] = &[
    "tenure",
    "tenure-aws",
    "tenure-core",
    "tenure-fleet",
    "tenure-store",
    "tenure-store-embedded",
    "tenure-store-journal",
    "xtask",
];

/// All cargo features of the `tenure` package.
const TENURE_FEATURES: &str = "tenure/kafka,tenure/mongodb,tenure/mqtt,tenure/mysql,tenure/nats,tenure/s3";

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
    /// that need them. Fail if a download fails.
    pub(crate) is_complete: bool,
    /// Skip the tests that plain `cargo test` runs.
    pub(crate) skips_quick: bool,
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
    /// Checks for the packages that the tests need, and finds the optional servers and earlier releases.
    pub(crate) fn prepare(tier: Tier) -> Result<Selection, Failed> {
        debian::require(&[debian::FOR_TESTS, debian::BROKERS, debian::MARIADB].concat())?;
        steps::check_open_files_limit();
        let mut selection = Selection { tier, env: Vec::new(), skipped: Vec::new(), left_out: Vec::new() };
        selection.set("TENURE_CHAOS_PROGRAM", &format!("{}/tenure", steps::target_dir(PROFILE)));
        selection.set("TENURE_TEST_LONG", if tier.is_long { "1" } else { "0" });
        selection.set(pelicanfs::VARIABLE, &pelicanfs::python()?);
        for program in [edc::control_plane(), brokers::kafka()] {
            selection.set(program.variable, &program.class_path(None)?);
        }
        selection.skip(edc::CONFORMANCE_TESTS, "the official DPS test kit and EDC 0.18: `cargo xtask conformance`");
        if tier.skips_quick {
            selection.left_out.push("the tests that `cargo test` runs".to_owned());
        }
        if !tier.is_long {
            selection.left_out.push(
                "the full sizes of the largest tests, and the simulators' coverage targets: add --long".to_owned(),
            );
            selection.left_out.push("the exploration of the untimed model: add --long".to_owned());
        }

        // DynamoDB Local and MongoDB are not free software and Debian does not package them, so they are downloaded
        // only on request.
        if tier.is_complete {
            dynamodb::program()?;
            mongodb::program()?;
        }
        for (module, name, variable, program) in [
            ("dynamodb", "DynamoDB", dynamodb::VARIABLE, dynamodb::installed()),
            ("mongodb", "MongoDB", mongodb::VARIABLE, mongodb::installed()),
        ] {
            match program {
                Some(program) => selection.set(variable, &program),
                None => {
                    selection.skip(module, &format!("the tests that need {name}: run `cargo xtask {module}` first"))
                }
            }
        }

        for programs @ sinks::SinkPrograms { title, task, .. } in [sinks::MYSQL, sinks::MINIO] {
            match if tier.is_complete { Some(programs.install()?) } else { programs.installed() } {
                Some(dir) => selection.set(programs.variable, &dir),
                None => selection
                    .skip(programs.tests, &format!("the tests that need {title}: run `cargo xtask {task}` first")),
            }
        }

        match if tier.is_complete { Some(deploy::tools()?) } else { deploy::installed() } {
            Some(tools) => selection.set(deploy::VARIABLE, &tools),
            None => selection.skip(
                "deploy_tools",
                "the tests of the Compose file, the Helm chart and the monitoring files: run `cargo xtask deploy` first",
            ),
        }

        for (age, release) in RELEASES.iter().rev().enumerate() {
            let what = format!("the compatibility tests with release {}", release.version);
            if age > 0 && !tier.is_long {
                selection.skip(&release.module(), &format!("{what}: add --long"));
            } else if tier.is_complete || release.is_available(Profile::Unoptimised) {
                selection.set(&release.variable(), &release.program(Profile::Unoptimised)?);
            } else {
                selection.skip(&release.module(), &format!("{what}: {}", release.remedy()));
            }
        }
        Ok(selection)
    }

    fn set(&mut self, variable: &str, value: &str) {
        self.env.push((variable.to_owned(), value.to_owned()));
    }

    fn skip(&mut self, name: &str, explanation: &str) {
        self.skipped.push(name.to_owned());
        self.left_out.push(explanation.to_owned());
    }

    /// Builds and runs the tests, and calls `meanwhile` on another thread. The timing-sensitive tests start only after
    /// `meanwhile` has returned. A failing step does not stop the other steps.
    pub(crate) fn run(&self, meanwhile: impl FnOnce() -> Result<(), Failed> + Send) -> Result<(), Failed> {
        let (untimed, meanwhile) = thread::scope(|scope| {
            let meanwhile = scope.spawn(meanwhile);
            (self.build().map(|()| self.run_untimed()), meanwhile.join().expect("a step does not panic"))
        });
        match untimed {
            Ok(untimed) => {
                let timed = self.with_servers("timed cluster tests", CLUSTER, &[TIMED, "--test-threads=1"]);
                steps::all([untimed, meanwhile, timed])
            }
            Err(build) => steps::all([Err(build), meanwhile]),
        }
    }

    fn build(&self) -> Result<(), Failed> {
        let others = binaries(&[SLOW, CLUSTER, SIMULATED].concat());
        self.cargo_test("build", BACKGROUND_NICENESS, &[&["--no-run"], &others[..]].concat(), &[])?;
        self.cargo_test(
            "build of the unit tests",
            BACKGROUND_NICENESS,
            &[&["--no-run"], &self.quick()[..]].concat(),
            &[],
        )
    }

    /// Returns the cargo options that select the unit and quick tests.
    fn quick(&self) -> Vec<&'static str> {
        let mut options = vec!["--lib", "--bins"];
        if self.tier.skips_quick {
            options.extend(ALREADY_TESTED.iter().flat_map(|name| ["--exclude", name]));
            // `--all-features` does not apply to the excluded `tenure` package. Enable its features explicitly, or
            // cargo would rebuild the package without them.
            options.extend(["--features", TENURE_FEATURES]);
        } else {
            options.extend(binaries(QUICK));
        }
        options
    }

    fn run_untimed(&self) -> Result<(), Failed> {
        let quick = self.cargo_test("unit and quick tests", 0, &self.quick(), &[]);
        let documentation = self.cargo_test("documentation tests", 0, &["--doc"], &[]);

        // Cluster tests mostly wait for sessions and timeouts, so run more of them at once than there are cores.
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads = format!("--test-threads={}", cores + 1);
        let exhaustive = if self.tier.is_long { &[] } else { EXHAUSTIVE };
        let exhaustive: Vec<&str> = exhaustive.iter().flat_map(|name| ["--skip", name]).collect();
        let results = thread::scope(|scope| {
            let lanes = [
                scope.spawn(|| self.with_servers("cluster tests", CLUSTER, &["--skip", TIMED, &threads])),
                scope.spawn(|| self.with_servers("slow tests", SLOW, &[])),
                scope.spawn(|| self.cargo_test("simulators", BACKGROUND_NICENESS, &binaries(SIMULATED), &exhaustive)),
            ];
            lanes.map(|lane| lane.join().expect("a step does not panic"))
        });
        steps::all([quick, documentation].into_iter().chain(results))
    }

    fn with_servers(&self, step: &str, names: &[&str], harness: &[&str]) -> Result<(), Failed> {
        let skips: Vec<&str> = self.skipped.iter().flat_map(|name| ["--skip", name]).collect();
        self.cargo_test(step, 0, &binaries(names), &[harness, &skips].concat())
    }

    fn cargo_test(&self, step: &str, niceness: u8, options: &[&str], harness: &[&str]) -> Result<(), Failed> {
        let niceness = niceness.to_string();
        let line = [
            &["-n", &niceness, "cargo", "test", "--no-fail-fast", "--profile", PROFILE],
            EVERYTHING,
            options,
            &["--"],
            harness,
        ];
        let env: Vec<(&str, &str)> = self.env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        run_with(step, "nice", &line.concat(), &env)
    }
}

fn binaries<'n>(names: &[&'n str]) -> Vec<&'n str> {
    names.iter().flat_map(|name| ["--test", name]).collect()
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
    fn a_package_whose_unit_tests_are_not_repeated_has_none_behind_a_feature() {
        // Build the search strings from two halves, so that the search below does not find them in this source file.
        let (gate, test) = (concat!("feature", " = \""), concat!("cfg(", "test)"));
        for name in ALREADY_TESTED {
            let dir = match *name {
                "xtask" => "xtask/src".to_owned(),
                name => format!("crates/{}/src", name.strip_prefix("tenure-").unwrap_or(name)),
            };
            for path in sources(&Path::new(root()).join(dir)) {
                let text = fs::read_to_string(&path).unwrap();
                let is_optional_module =
                    ["mongodb", "mysql", "s3"].iter().any(|it| path.ends_with(format!("databases/{it}.rs")));
                assert!(
                    !((is_optional_module || text.contains(gate)) && (text.contains(test) || text.contains("#[test]"))),
                    "{} has tests and a feature: remove {name} from ALREADY_TESTED, or CI may skip some tests",
                    path.display()
                );
            }
        }
    }

    #[test]
    fn the_list_of_features_is_complete() {
        let manifest: toml::Table = include_str!("../../crates/tenure/Cargo.toml").parse().unwrap();
        let mut features =
            Vec::from_iter(manifest["features"].as_table().unwrap().keys().map(|it| format!("tenure/{it}")));
        features.sort();
        assert_eq!(features.join(","), TENURE_FEATURES);
    }

    /// Each tier selects test binaries by name, so a binary with an unknown name would never be run.
    #[test]
    fn every_crate_has_at_most_two_integration_test_binaries_and_each_belongs_to_a_tier() {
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
