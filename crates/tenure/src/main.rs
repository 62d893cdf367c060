//! The `tenure` binary, a thin wrapper around the library crate.

use std::process::ExitCode;

use tenure::runtime::allocator::{self, Allocator};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    allocator::configure();
    tenure::runtime::stderr::hide_driver_cancellations();
    tenure::cli::run()
}
