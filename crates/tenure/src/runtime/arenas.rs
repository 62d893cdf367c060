//! Keeps the memory allocator within a limit on the address space, such as `ulimit -v` or systemd's `LimitAS`.
//!
//! The GNU C library reserves 64 MiB of addresses for each of up to eight arenas a core. A node that has used 100 MiB
//! would run out of addresses under a limit of 1 GiB, and abort.

use std::{env, os::unix::process::CommandExt as _, process::Command};

use rustix::process::{Resource, getrlimit};

/// The library reads this when a program starts.
const VARIABLE: &str = "MALLOC_ARENA_MAX";

/// Under such a limit, replaces this process by the same command with two arenas. To be called before anything else.
pub fn limit() {
    let is_needed = cfg!(target_env = "gnu") && getrlimit(Resource::As).current.is_some();
    if is_needed
        && env::var_os(VARIABLE).is_none()
        && let Ok(program) = env::current_exe()
    {
        // If that fails, the process goes on as it is.
        drop(Command::new(program).args(env::args_os().skip(1)).env(VARIABLE, "2").exec());
    }
}
