//! The `tenure` binary, a thin wrapper around the library crate.

use std::process::ExitCode;

/// With thousands of flows, mimalloc needs less CPU time and less memory than the C library's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    tenure::runtime::arenas::limit();
    tenure::runtime::stderr::hide_driver_cancellations();
    tenure::cli::run()
}
