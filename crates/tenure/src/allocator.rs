//! Chooses and configures the memory allocator.
//!
//! With thousands of flows, mimalloc needs less CPU time and less memory than the C library's allocator. However,
//! mimalloc reserves 32 MiB of address space for each thread, and a node can have hundreds of threads while it looks up
//! host names. A process with an address space limit, such as `ulimit -v` or systemd's `LimitAS`, therefore uses the C
//! library's allocator.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    env,
    os::unix::process::CommandExt as _,
    process::Command,
    sync::LazyLock,
};

use mimalloc::MiMalloc;
use rustix::process::{Resource, getrlimit};

/// Environment variable that limits the number of the C library's arenas. The C library reads it at program start.
const ARENA_MAX_ENV: &str = "MALLOC_ARENA_MAX";

/// Whether the address space was limited at the first allocation. The value must never change, because memory has to be
/// freed by the allocator that provided it. Computing the value does not allocate.
static IS_LIMITED: LazyLock<bool> = LazyLock::new(|| getrlimit(Resource::As).current.is_some());

/// The allocator of the `tenure` binary.
pub(crate) struct Allocator;

// SAFETY: every call goes to the same valid allocator for the life of the process, with unchanged arguments.
#[allow(unsafe_code, reason = "an allocator can only be implemented with unsafe code")]
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller meets the requirements of `GlobalAlloc::alloc`.
        unsafe { if *IS_LIMITED { System.alloc(layout) } else { MiMalloc.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller meets the requirements of `GlobalAlloc::alloc_zeroed`.
        unsafe { if *IS_LIMITED { System.alloc_zeroed(layout) } else { MiMalloc.alloc_zeroed(layout) } }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller meets the requirements of `GlobalAlloc::dealloc`.
        unsafe { if *IS_LIMITED { System.dealloc(block, layout) } else { MiMalloc.dealloc(block, layout) } }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller meets the requirements of `GlobalAlloc::realloc`.
        unsafe { if *IS_LIMITED { System.realloc(block, layout, size) } else { MiMalloc.realloc(block, layout, size) } }
    }
}

/// Configures the process for its allocator. Call this before anything else, because it may re-execute the process.
pub(crate) fn configure() {
    // With transparent huge pages, which many hosts enable for all processes, mimalloc uses much more memory per flow.
    // If the call fails, the process only uses more memory.
    #[cfg(target_os = "linux")]
    let _unsupported = rustix::thread::disable_transparent_huge_pages(true);
    limit_arenas();
}

/// If the address space is limited, re-executes this process with the C library's allocator restricted to two arenas.
///
/// The GNU C library reserves 64 MiB of address space for each arena, and creates up to eight arenas per core. Under a
/// 1 GiB limit, a node that uses only 100 MiB would run out of address space and abort.
fn limit_arenas() {
    if cfg!(target_env = "gnu")
        && *IS_LIMITED
        && env::var_os(ARENA_MAX_ENV).is_none()
        && let Ok(program) = env::current_exe()
    {
        // If `exec` fails, the process continues without the arena limit.
        drop(Command::new(program).args(env::args_os().skip(1)).env(ARENA_MAX_ENV, "2").exec());
    }
}
