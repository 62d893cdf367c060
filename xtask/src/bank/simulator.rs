//! Runs one seed of a simulator and interprets its output.

use std::{path::Path, process::Command};

use super::{edit::SWITCH_VARIABLE, scratch::PACKAGES_DIR};
use crate::steps::Failed;

/// A simulator that has deliberate bugs.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Simulator {
    /// The name of the package and of its program.
    pub(super) package: &'static str,
    /// The directories that each have a `bugs.toml`. `sim/README.md` lists the invariants under the package's name.
    pub(super) dirs: &'static [&'static str],
    /// The arguments for a run, except for `--seeds`.
    args: &'static [&'static str],
    /// The option that selects one invariant, so that a violation of another invariant does not end the run first.
    invariant_option: Option<&'static str>,
}

const RUN: &[&str] = &["run", "--no-shrink"];

pub(super) const SIMULATORS: &[Simulator] = &[
    Simulator {
        package: "tenure-sim",
        dirs: &[
            "sim",
            "sim/catalog",
            "sim/transfers",
            "sim/fitness",
            "sim/on-call",
            "sim/acknowledgements",
            "sim/live",
            "sim/continuity",
            "sim/gateways",
            "sim/evidence",
        ],
        args: RUN,
        invariant_option: Some("--invariant"),
    },
    Simulator { package: "tenure-sim-embedded", dirs: &["sim/embedded"], args: RUN, invariant_option: None },
    Simulator { package: "tenure-sim-journal", dirs: &["sim/journal"], args: RUN, invariant_option: None },
    Simulator { package: "tenure-sim-directors", dirs: &["sim/directors"], args: &[], invariant_option: None },
];

impl Simulator {
    /// Runs a seed and returns the violated invariants. `bug` holds the name of the bug to switch on, and its invariant.
    pub(super) fn run(&self, program: &Path, seed: u64, bug: Option<(&str, &str)>) -> Result<Vec<String>, Failed> {
        let mut command = Command::new(program);
        command.args(self.args).args(["--seeds", &format!("{seed}..{}", seed + 1)]);
        command.env(SWITCH_VARIABLE, bug.map_or("", |(name, _)| name));
        if let (Some(option), Some((_, invariant))) = (self.invariant_option, bug) {
            command.args([option, invariant]);
        }
        let output = command.output().map_err(|error| Failed(format!("cannot start {command:?}: {error}")))?;
        if output.status.success() {
            return Ok(Vec::new());
        }
        let violated = violated_invariants(&String::from_utf8_lossy(&output.stdout));
        if violated.is_empty() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(Failed(format!("{command:?} crashed ({}): {}", output.status, stderr.trim())));
        }
        Ok(violated)
    }
}

/// Parses lines such as `seed 7: invariant: details` and `VIOLATED  invariant: details`. A panic in the simulator's own
/// code does not count as a violation.
fn violated_invariants(output: &str) -> Vec<String> {
    let own_panics = ["the simulation itself".to_owned(), format!("panicked at {PACKAGES_DIR}/sim/")];
    let invariant = |line: &str| {
        let violation =
            line.strip_prefix("VIOLATED  ").or_else(|| Some(line.strip_prefix("seed ")?.split_once(": ")?.1));
        let (name, details) = violation?.split_once(": ")?;
        (!own_panics.iter().any(|panic| details.starts_with(panic))).then(|| name.to_owned())
    };
    output.lines().filter_map(invariant).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_in_the_simulator_itself_does_not_count_as_catching_a_bug() {
        let panic_in =
            |dir| violated_invariants(&format!("seed 7 at 1.5: nothing_panics: panicked at with-bugs/{dir}/a.rs"));
        assert_eq!(panic_in("crates"), ["nothing_panics"]);
        assert!(panic_in("sim").is_empty());
        assert_eq!(violated_invariants("seed 7: panics: the simulation itself: a\nVIOLATED  ids: b: c"), ["ids"]);
    }
}
