//! Chooses the size of a test. Tests use a reduced size unless `TENURE_TEST_LONG` is 1, as it is in `cargo xtask ci
//! --long`.

use std::env;

/// Returns `full` if `TENURE_TEST_LONG` is 1, and `reduced` otherwise.
pub fn size(reduced: usize, full: usize) -> usize {
    if env::var("TENURE_TEST_LONG").is_ok_and(|value| value == "1") { full } else { reduced }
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
