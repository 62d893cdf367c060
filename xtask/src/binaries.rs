//! Builds test binaries with cargo, and runs them directly.
//!
//! `cargo test` would wait for any other build to finish first, and cannot select different tests in each binary.

use std::{
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::Stdio,
};

use serde::Deserialize;

use crate::{
    gate::Tier,
    steps::{self, EVERYTHING, Failed, root},
};

/// Makes a test binary print the duration of each test. The option is unstable, so it needs [`UNSTABLE`].
const REPORT_TIME: [&str; 2] = ["-Zunstable-options", "--report-time"];
/// Lets a test binary accept unstable options. Cargo must not see this variable, because it would rebuild libraries.
const UNSTABLE: (&str, &str) = ("RUSTC_BOOTSTRAP", "1");

/// A test binary that has been built.
pub(crate) struct TestBinary {
    /// The package's directory and the binary's name, such as `crates/tenure cluster`.
    pub(crate) name: String,
    program: PathBuf,
    package_dir: PathBuf,
}

/// The part of cargo's message `compiler-artifact` that describes an executable.
#[derive(Deserialize)]
struct Artifact {
    executable: PathBuf,
    manifest_path: PathBuf,
    target: Target,
    profile: Profile,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Runs plain `cargo test`, as the README does, and records the duration of each test.
pub(crate) fn cargo_test(tier: Tier) -> Result<(), Failed> {
    let script = format!("{}={} exec \"$0\" {} \"$@\"", UNSTABLE.0, UNSTABLE.1, REPORT_TIME.join(" "));
    let runner = format!("target.'cfg(unix)'.runner = ['sh', '-c', '{script}']");
    let mut cargo = steps::command("cargo");
    cargo.args(["test", "--locked", "--no-fail-fast", "--config", &runner]).envs(tier.env()).current_dir(root());
    steps::run_tests("cargo test", "cargo test --locked --no-fail-fast", &mut cargo)
}

/// Builds the test binaries that cargo's `options` select, with all features and the given `nice` value.
pub(crate) fn build(step: &str, niceness: u8, options: &[String]) -> Result<Vec<TestBinary>, Failed> {
    let mut cargo = steps::command("nice");
    cargo.args(["-n", &niceness.to_string(), "cargo", "test", "--no-run", "--message-format=json-render-diagnostics"]);
    cargo.args(EVERYTHING).args(options).current_dir(root()).stdout(Stdio::piped());
    let line = format!("cargo test --no-run {} {}", EVERYTHING.join(" "), options.join(" "));
    let mut binaries = Vec::new();
    steps::run_command(step, &line, &mut cargo, |output| {
        let lines = BufReader::new(output).lines().map_while(Result::ok);
        let artifacts = lines.filter_map(|line| serde_json::from_str::<Artifact>(&line).ok());
        binaries.extend(artifacts.filter(|artifact| artifact.profile.test).map(TestBinary::new));
        String::new()
    })?;
    if binaries.is_empty() {
        return Err(Failed(format!("{step}: cargo reported no test binary: {line}")));
    }
    binaries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(binaries)
}

impl TestBinary {
    fn new(artifact: Artifact) -> TestBinary {
        let package_dir = artifact.manifest_path.with_file_name("");
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("");
        let dir = package_dir.strip_prefix(root).unwrap_or(&package_dir);
        let name = format!("{} {}", dir.display(), artifact.target.name);
        TestBinary { name, program: artifact.executable, package_dir }
    }

    /// Returns the names of all tests in the binary.
    pub(crate) fn list(&self) -> Result<Vec<String>, Failed> {
        let list = steps::output(&self.package_dir, &self.program.to_string_lossy(), &["--list", "--format=terse"])?;
        Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
    }

    /// Runs exactly these tests, with the given `nice` value.
    pub(crate) fn run(
        &self,
        tests: &[String],
        niceness: u8,
        threads: usize,
        env: &[(String, String)],
    ) -> Result<(), Failed> {
        if tests.is_empty() {
            return Ok(());
        }
        let mut command = steps::command("nice");
        command.args(["-n", &niceness.to_string()]).arg(&self.program).current_dir(&self.package_dir);
        command.args(REPORT_TIME).arg(format!("--test-threads={threads}")).arg("--exact").args(tests);
        command.envs(env.iter().cloned()).env(UNSTABLE.0, UNSTABLE.1);
        steps::run_tests(&self.name, &format!("{} tests of {}", tests.len(), self.program.display()), &mut command)
    }
}
