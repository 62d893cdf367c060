//! Runs two to five real [`Director`](tenure_director_rules::Director)s with ten simulated services and a simulated
//! network.
//!
//! Each service sends the directors an *advertisement*, which states its address and what it serves. The directors
//! replicate the advertisements among themselves.
//!
//! The module `story` describes a run, and `promises` lists the invariants. Situations that occur too rarely in random
//! runs have their own tests in `crates/director-rules/src/tests.rs`.

mod promises;
mod story;
mod world;

pub use story::{at_rest, run};

#[cfg(test)]
mod tests {
    #[test]
    fn the_director_violates_no_invariant_in_100_seeds() {
        (0..100).for_each(|seed| assert_eq!(super::run(seed), Ok(()), "seed {seed}"));
    }
}
