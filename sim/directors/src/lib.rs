//! The product's [`Director`](tenure_core::director::Director) among simulated services: chaos, then peace.

mod promises;
mod story;
mod world;

pub use story::{at_rest, run};

#[cfg(test)]
mod tests {
    #[test]
    fn no_promise_is_broken() {
        (0..100).for_each(|seed| assert_eq!(super::run(seed), Ok(()), "seed {seed}"));
    }
}
