//! A test must not assert that something is fast, because it would fail on a busy machine.
//!
//! The rule finds only the usual spelling of such an assertion, on one line. It allows the timeout of a polling loop,
//! which it recognises by its name, and any bound in a test whose clock is paused.

use crate::sources::{is_in_a_crate, product, sources};

const TIMEOUTS: &[&str] = &["TIMEOUT", "timeout"];

fn limits_a_duration(line: &str) -> bool {
    let is_limit = |rest: &str| {
        let Some((method, bound)) = rest.split_once(" <") else { return false };
        let bound = bound.split([',', '&', '|']).next().unwrap();
        (method.is_empty() || method.starts_with(".as_") && !method.contains(' '))
            && !TIMEOUTS.iter().any(|name| bound.contains(name))
    };
    let line = line.trim_start();
    (line.starts_with("assert!(") || line.ends_with(','))
        && [".elapsed()", "took"].iter().any(|time| line.split(time).skip(1).any(is_limit))
}

/// Returns the lines of `code` that limit a duration on the real clock.
fn limits(code: &str) -> Vec<&str> {
    let (mut is_paused, mut found) = (false, Vec::new());
    for line in code.lines().map(str::trim) {
        if line.starts_with("#[test") || line.starts_with("#[tokio::test") {
            is_paused = line.contains("start_paused");
        } else if !is_paused && limits_a_duration(line) {
            found.push(line);
        }
    }
    found
}

#[test]
fn tests_set_no_upper_bound_on_elapsed_time() {
    let mut found = Vec::new();
    for (path, text) in sources().iter().filter(|(path, _)| is_in_a_crate(path)) {
        let is_test = path.contains("/tests/") || path.ends_with("tests.rs");
        let tests = if is_test { text } else { &text[product(text).len()..] };
        found.extend(limits(tests).into_iter().map(|line| format!("{path}: {line}")));
    }
    assert!(found.is_empty(), "assert the cause, or measure the time in a benchmark:\n{}", found.join("\n"));
}

#[test]
fn the_lint_distinguishes_a_time_limit_from_the_timeout_of_a_wait() {
    for code in ["assert!(t.elapsed() < LIMIT, \"timeout\");", "assert!(t.elapsed().as_secs() <= 2);", "took < LIMIT,"]
    {
        assert_eq!(limits(code), [code]);
        assert!(limits(&format!("#[tokio::test(start_paused = true)]\n{code}")).is_empty(), "{code}");
    }
    for code in ["assert!(t.elapsed() < TIMEOUT);", "assert!(t.elapsed() >= TTL);", "while t.elapsed() < PERIOD {"] {
        assert!(limits(code).is_empty(), "{code}");
    }
}
