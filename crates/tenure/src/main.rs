//! The `tenure` program. It chooses the memory allocator and runs the command line.

mod allocator;

use std::process::ExitCode;

use self::allocator::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    allocator::configure();
    tenure_system::stderr::hide_driver_cancellations();
    tenure_cli::commands::run()
}
