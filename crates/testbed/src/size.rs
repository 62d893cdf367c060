//! How large a test is. Tests use a reduced size unless `TENURE_TEST_LONG` is 1, as it is in `cargo xtask ci --long`.

use std::env;

/// The reduced or the full size.
pub fn size(reduced: usize, full: usize) -> usize {
    if env::var("TENURE_TEST_LONG").is_ok_and(|value| value == "1") { full } else { reduced }
}

/// The number in an environment variable, or the default if the variable is not set.
///
/// # Panics
/// If the variable holds something else.
pub fn setting(variable: &str, default: usize) -> usize {
    match env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable} must be a whole number, not {text:?}")),
        Err(_) => default,
    }
}
