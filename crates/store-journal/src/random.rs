//! Random numbers from the operating system.

/// Returns a random number, for use as a unique tag or ID.
pub(crate) fn random_u64() -> u64 {
    getrandom::u64().expect("the operating system provides random numbers")
}
