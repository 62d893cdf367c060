//! Keeps the C library's memory allocator within an address space limit, such as `ulimit -v` or systemd's `LimitAS`.
//! Rust code uses mimalloc, but SQLite and the C library itself, for example when it starts a thread, use this one.
//!
//! The GNU C library reserves 64 MiB of address space for each arena, and creates up to eight arenas per core. Under a
//! 1 GiB limit, a node that uses only 100 MiB would run out of address space and abort.

use std::{env, os::unix::process::CommandExt as _, process::Command};

use rustix::process::{Resource, getrlimit};

/// Environment variable that limits the number of arenas. The C library reads it at program start.
const ARENA_MAX_ENV: &str = "MALLOC_ARENA_MAX";

/// If the address space is limited, re-executes this process with the memory allocator restricted to two arenas. Call
/// this before anything else.
pub fn limit() {
    let is_needed = cfg!(target_env = "gnu") && getrlimit(Resource::As).current.is_some();
    if is_needed
        && env::var_os(ARENA_MAX_ENV).is_none()
        && let Ok(program) = env::current_exe()
    {
        // If `exec` fails, the process continues without the arena limit.
        drop(Command::new(program).args(env::args_os().skip(1)).env(ARENA_MAX_ENV, "2").exec());
    }
}
