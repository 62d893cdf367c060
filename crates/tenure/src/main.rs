//! The `tenure` binary, a thin wrapper around the library crate.

use std::process::ExitCode;

fn main() -> ExitCode {
    tenure::runtime::arenas::limit();
    tenure::runtime::stderr::hide_driver_cancellations();
    tenure::cli::run()
}
