//! Checks the formatting, Clippy's lints and the Rust documentation.

use crate::steps::{self, EVERYTHING, Failed, run_with};

/// Runs the checks with the given `nice` value.
pub(crate) fn lint(niceness: u8) -> Result<(), Failed> {
    let niceness = niceness.to_string();
    let cargo = |step, line: &[&[&str]]| {
        let line = [&["-n", &niceness, "cargo"], &line.concat()[..]].concat();
        run_with(step, "nice", &line, &[("RUSTDOCFLAGS", "-D warnings")])
    };
    let clippy =
        |step, targets| cargo(step, &[&["clippy", "--keep-going"], EVERYTHING, targets, &["--", "-D", "warnings"]]);
    steps::all([
        cargo("format", &[&["fmt", "--all", "--check"]]),
        clippy("clippy", &["--all-targets"]),
        // The slow tests need a separate run. They have `test = false`, so `--all-targets` omits them, and cargo
        // ignores `--test` when `--all-targets` is given.
        clippy("clippy on the slow tests", &["--test", "*"]),
        cargo("documentation", &[&["doc", "--no-deps", "--keep-going"], EVERYTHING]),
    ])
}
