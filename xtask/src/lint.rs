//! Checks the formatting, Clippy's lints and the Rust documentation.

use crate::steps::{self, EVERYTHING, Failed, run_with};

pub(crate) fn format() -> Result<(), Failed> {
    cargo("format", 0, &[&["fmt", "--all", "--check"]])
}

/// Runs Clippy on all code, with the given `nice` value.
pub(crate) fn clippy(niceness: u8) -> Result<(), Failed> {
    let clippy = |step, targets| {
        cargo(step, niceness, &[&["clippy", "--keep-going"], EVERYTHING, targets, &["--", "-D", "warnings"]])
    };
    steps::all([
        clippy("clippy", &["--all-targets"]),
        // The slow tests need a separate run. They have `test = false`, so `--all-targets` omits them, and cargo
        // ignores `--test` when `--all-targets` is given.
        clippy("clippy on the slow tests", &["--test", "*"]),
    ])
}

/// Builds the Rust documentation and runs its examples, with the given `nice` value.
pub(crate) fn documentation(niceness: u8) -> Result<(), Failed> {
    steps::all([
        cargo("documentation", niceness, &[&["doc", "--no-deps", "--keep-going"], EVERYTHING]),
        cargo("documentation tests", niceness, &[&["test", "--doc"], EVERYTHING]),
    ])
}

fn cargo(step: &str, niceness: u8, line: &[&[&str]]) -> Result<(), Failed> {
    let niceness = niceness.to_string();
    let line = [&["-n", &niceness, "cargo"], &line.concat()[..]].concat();
    run_with(step, "nice", &line, &[("RUSTDOCFLAGS", "-D warnings")])
}
