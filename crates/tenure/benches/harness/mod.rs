//! Code shared by the benchmarks that compare the current build with a baseline and with earlier releases.
//!
//! These benchmarks run real `tenure` processes, and use only the commands and routes that the releases also have. They
//! all read these environment variables:
//!
//! | Variable | Meaning | Default |
//! | --- | --- | --- |
//! | `TENURE_BENCH_ROUNDS` | The number of rounds. Each round measures every contestant once. | 5 |
//! | `TENURE_TEST_PROGRAM` | The binary to measure as the current build. | The binary that cargo built |
//! | `TENURE_BENCH_RELEASES` | The releases to compare with, separated by commas, or `none`. | `0.5.0` |
//! | `TENURE_RELEASE_0_5_0` | An optimised binary of that release. `cargo xtask bench` builds one. | |
//! | `TENURE_BENCH_SINK_OPTIONS` | A JSON object of fields to add to the current build's sinks. | `{}` |
//!
//! `slow_feeds`, `instructions`, `codecs`, `snapshot` and `soak` also read `TENURE_BENCH_CONTESTANTS`, which selects
//! the contestants to run, as in `packed,0.5.0`. A contestant is `current`, a release, or `packed`: the current build
//! with `commits: packed` in its PostgreSQL sinks.
//!
//! To compare two builds with each other, name one in `TENURE_TEST_PROGRAM` and the other in `TENURE_RELEASE_0_5_0`.
//!
//! Results go to standard output. Progress, including the process IDs to attach a profiler to, goes to standard error.

#![allow(dead_code, reason = "each benchmark uses only some of the helpers")]

pub(crate) mod contestants;
pub(crate) mod cpu;
pub(crate) mod feeds;
pub(crate) mod flood;
#[cfg(feature = "mysql")]
pub(crate) mod mysql;
pub(crate) mod nodes;
pub(crate) mod postgres;
pub(crate) mod records;
pub(crate) mod results;

use std::{env, time::Duration};

use tenure_testbed::size::setting;

/// Whether to measure. `cargo test --benches` also runs a benchmark's binary, but only `cargo bench` passes `--bench`.
pub(crate) fn is_requested() -> bool {
    let has = |flag| env::args().any(|argument| argument == flag);
    let is_requested = has("--bench") && !has("--test");
    if !is_requested {
        println!("nothing is measured without --bench");
    } else if cfg!(debug_assertions) {
        println!("this build has debug assertions; use `cargo xtask bench` for representative figures");
    }
    is_requested
}

/// Returns the value of `TENURE_BENCH_ROUNDS`.
pub(crate) fn rounds() -> usize {
    positive("TENURE_BENCH_ROUNDS", 5)
}

/// Returns the value of `TENURE_BENCH_SECONDS`, the length of the measured part of a run.
pub(crate) fn period(default_seconds: usize) -> Duration {
    Duration::from_secs(positive("TENURE_BENCH_SECONDS", default_seconds) as u64)
}

/// Returns the shapes in `TENURE_BENCH_SHAPES`, which must be among `known`, or `default` if the variable is not set.
pub(crate) fn shapes(known: &[&'static str], default: &[&'static str]) -> Vec<&'static str> {
    let Ok(selected) = env::var("TENURE_BENCH_SHAPES") else { return default.to_vec() };
    let find = |shape: &str| {
        known.iter().copied().find(|known| *known == shape).unwrap_or_else(|| {
            panic!("TENURE_BENCH_SHAPES has the unknown shape {shape:?}; the shapes are: {}", known.join(", "))
        })
    };
    selected.split(',').map(str::trim).map(find).collect()
}

/// Returns the positive number in an environment variable, or `default` if the variable is not set.
pub(crate) fn positive(variable: &str, default: usize) -> usize {
    let number = setting(variable, default);
    assert!(number > 0, "{variable} must be at least 1");
    number
}

/// Like [`positive`], but the number may have a fractional part.
pub(crate) fn positive_f64(variable: &str, default: f64) -> f64 {
    let Ok(text) = env::var(variable) else { return default };
    let number = text.parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0);
    number.unwrap_or_else(|| panic!("{variable} must be a positive number, not {text:?}"))
}

/// Returns the comma-separated positive numbers in an environment variable, or `default` if the variable is not set.
pub(crate) fn sizes(variable: &str, default: &[usize]) -> Vec<usize> {
    let Ok(text) = env::var(variable) else { return default.to_vec() };
    let all: Option<_> = text.split(',').map(|size| size.trim().parse().ok().filter(|size| *size > 0)).collect();
    all.unwrap_or_else(|| panic!("{variable} must be positive numbers separated by commas, not {text:?}"))
}

/// Returns a size from `/proc/PID/status`, such as `VmRSS`.
pub(crate) fn memory_kib(pid: u32, field: &str) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
    let size = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.strip_suffix("kB"));
    size.and_then(|size| size.trim().parse().ok()).expect("the field is a size")
}
