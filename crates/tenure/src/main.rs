//! The `tenure` program. Everything is in the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    tenure::runtime::arenas::limit();
    tenure::runtime::stderr::hide_driver_cancellations();
    tenure::cli::run()
}
