//! Chooses the size of a test. `cargo xtask ci --full` sets `TENURE_TEST_FULL` to 1, and `--long` also sets
//! `TENURE_TEST_LONG`.

use std::env;

/// Returns `full` if `TENURE_TEST_LONG` is 1, and `reduced` otherwise.
pub fn size(reduced: usize, full: usize) -> usize {
    if is_set("TENURE_TEST_LONG") { full } else { reduced }
}

/// Returns how many random cases a test tries: `all` if `TENURE_TEST_FULL` is 1, and otherwise a tenth of them.
pub fn cases(all: u32) -> u32 {
    if is_set("TENURE_TEST_FULL") { all } else { all.div_ceil(10) }
}

fn is_set(variable: &str) -> bool {
    env::var(variable).is_ok_and(|value| value == "1")
}

/// Returns the number in an environment variable, or `default` if the variable is not set.
///
/// # Panics
///
/// If the variable is not a whole number.
pub fn setting(variable: &str, default: usize) -> usize {
    match env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable} must be a whole number, not {text:?}")),
        Err(_) => default,
    }
}
