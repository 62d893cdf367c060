//! Collects the problems that the checks find in a flow document.

use super::SpecProblem;

/// Maximum number of problems reported for one document.
const MAX_PROBLEMS: usize = 100;

/// The problems found so far, and the number of placeholders seen.
#[derive(Default)]
pub struct ProblemList(pub(super) Vec<SpecProblem>, pub(super) usize);

impl ProblemList {
    pub(super) fn add(&mut self, path: impl Into<String>, message: impl Into<String>) {
        if self.0.len() < MAX_PROBLEMS {
            self.0.push(SpecProblem { path: path.into(), message: message.into() });
        }
    }
}
