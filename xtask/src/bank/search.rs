//! Finds a seed that catches a bug.

use std::collections::BTreeSet;

use crate::steps::Failed;

/// In a simulator, no range of this many seeds has more than one kind of run.
const SEEDS_PER_KIND: u64 = 100_000;

/// Returns a seed that violates `invariant`. Tries the `recorded` seed, and then the first `max_seeds` seeds of the same
/// kind of run. `run` returns the invariants that a seed violates.
pub(super) fn catching_seed(
    invariant: &str,
    recorded: u64,
    max_seeds: u64,
    run: impl Fn(u64) -> Result<Vec<String>, Failed>,
) -> Result<u64, Failed> {
    let first = recorded - recorded % SEEDS_PER_KIND;
    let mut violated = BTreeSet::new();
    for seed in [recorded].into_iter().chain((first..first + max_seeds).filter(|seed| *seed != recorded)) {
        violated.extend(run(seed)?);
        if violated.contains(invariant) {
            return Ok(seed);
        }
    }
    let others = if violated.is_empty() { String::new() } else { format!("; only {violated:?} did") };
    if max_seeds == 0 {
        let remedy = "run `cargo xtask bugs --record` to find another seed, and commit that seed";
        return Err(Failed(format!("`{invariant}` did not catch it with seed {recorded}{others}; {remedy}")));
    }
    Err(Failed(format!("`{invariant}` did not catch it with seed {recorded} or {max_seeds} more seeds{others}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(seed: u64) -> Result<Vec<String>, Failed> {
        Ok(vec![if seed % 10 == 3 { "wanted" } else { "other" }.to_owned()])
    }

    #[test]
    fn the_seed_that_last_caught_a_bug_is_tried_first() {
        assert_eq!(catching_seed("wanted", 2_000_013, 10, run).unwrap(), 2_000_013);
        assert_eq!(catching_seed("wanted", 2_000_014, 10, run).unwrap(), 2_000_003);
        assert_eq!(catching_seed("wanted", 12_700_014, 10, run).unwrap(), 12_700_003);
    }

    #[test]
    fn a_bug_counts_as_caught_only_if_the_expected_invariant_is_violated() {
        assert!(catching_seed("wanted", 14, 3, run).is_err());
    }
}
