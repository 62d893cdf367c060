//! Chooses and configures the memory allocator.
//!
//! With thousands of flows, mimalloc needs less CPU time and less memory than the C library's allocator. However,
//! mimalloc reserves 32 MiB of address space for each thread, and a node can have hundreds of threads while it looks up
//! host names. A process with an address space limit, such as `ulimit -v` or systemd's `LimitAS`, therefore uses the C
//! library's allocator.
//!
//! mimalloc keeps freed memory for the thread that allocated it. When a node buffers many records, and those move from
//! one thread's buffers to another's, the process would grow by the sum of all threads' peaks. In that situation, a freed
//! buffer is returned to the operating system at once.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    env,
    ffi::{c_int, c_long},
    ops::RangeInclusive,
    os::unix::process::CommandExt as _,
    process::Command,
    ptr,
    sync::{
        LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use mimalloc::MiMalloc;
use rustix::process::{Resource, getrlimit};

/// Environment variable that limits the number of the C library's arenas. The C library reads it at program start.
const ARENA_MAX_ENV: &str = "MALLOC_ARENA_MAX";

/// Whether the address space was limited at the first allocation. The value must never change, because memory has to be
/// freed by the allocator that provided it. Computing the value does not allocate.
static IS_LIMITED: LazyLock<bool> = LazyLock::new(|| getrlimit(Resource::As).current.is_some());

/// The sizes of the allocations that count as buffers. All threads share the memory of larger ones.
const BUFFER_SIZES: RangeInclusive<usize> = 32 * 1024..=16 * 1024 * 1024;
/// Freed buffers are kept for reuse while the allocated ones take less than this. Reuse saves page faults.
const MAX_BYTES_FOR_REUSE: usize = 96 * 1024 * 1024;
/// The total size of the buffers that mimalloc has provided and that have not been freed.
static BUFFER_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The number of mimalloc's option `arena_purge_mult`, for which its crate has no constant.
const ARENA_PURGE_OPTION: c_int = 24;
/// How long mimalloc keeps an entirely free segment, such as that of a very large batch, in units of 10 ms. With the
/// default of 10, a fast feed has a page fault for each page of such a batch.
const ARENA_PURGE_DELAY: c_long = 100;

#[allow(unsafe_code, reason = "the allocator's crate does not declare these functions by default")]
unsafe extern "C" {
    fn mi_option_set_default(option: c_int, value: c_long);
    #[cfg(test)]
    safe fn mi_option_get(option: c_int) -> c_long;
}

/// The allocator of the `tenure` binary.
pub(crate) struct Allocator;

// SAFETY: every call goes to the same valid allocator for the life of the process, with unchanged arguments.
#[allow(unsafe_code, reason = "an allocator can only be implemented with unsafe code")]
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller meets the requirements of `GlobalAlloc::alloc`.
        unsafe { if *IS_LIMITED { System.alloc(layout) } else { counted(MiMalloc.alloc(layout), layout.size()) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller meets the requirements of `GlobalAlloc::alloc_zeroed`.
        unsafe {
            if *IS_LIMITED {
                System.alloc_zeroed(layout)
            } else {
                counted(MiMalloc.alloc_zeroed(layout), layout.size())
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller meets the requirements of `GlobalAlloc::dealloc`, so it no longer needs the block's content.
        unsafe {
            if *IS_LIMITED {
                return System.dealloc(block, layout);
            }
            if is_surplus(layout.size()) {
                release_pages(block, layout.size());
            }
            uncount(layout.size());
            MiMalloc.dealloc(block, layout);
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller meets the requirements of `GlobalAlloc::realloc`, which make the new layout valid.
        unsafe {
            if *IS_LIMITED {
                return System.realloc(block, layout, size);
            }
            if size > layout.size() && is_surplus(layout.size()) {
                // mimalloc would keep the pages of the old block.
                let grown = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
                if !grown.is_null() {
                    ptr::copy_nonoverlapping(block, grown, layout.size());
                    self.dealloc(block, layout);
                }
                return grown;
            }
            let resized = counted(MiMalloc.realloc(block, layout, size), size);
            if !resized.is_null() {
                uncount(layout.size());
            }
            resized
        }
    }
}

/// Counts a new block if it is a buffer, and returns it.
#[inline(always)]
fn counted(block: *mut u8, size: usize) -> *mut u8 {
    if BUFFER_SIZES.contains(&size) && !block.is_null() {
        BUFFER_BYTES.fetch_add(size, Ordering::Relaxed);
    }
    block
}

/// Reverses [`counted`].
#[inline(always)]
fn uncount(size: usize) {
    if BUFFER_SIZES.contains(&size) {
        BUFFER_BYTES.fetch_sub(size, Ordering::Relaxed);
    }
}

/// True if a block of this size should go back to the operating system when it is freed.
#[inline(always)]
fn is_surplus(size: usize) -> bool {
    BUFFER_SIZES.contains(&size) && BUFFER_BYTES.load(Ordering::Relaxed) >= MAX_BYTES_FOR_REUSE
}

/// Returns the pages that are entirely within a block to the operating system. They remain usable.
///
/// # Safety
///
/// The caller must own the block, and must not need its content.
#[cold]
#[allow(unsafe_code, reason = "the system call discards the content of memory")]
unsafe fn release_pages(block: *mut u8, size: usize) {
    #[cfg(target_os = "linux")]
    {
        use rustix::mm::{Advice, madvise};
        // Unlike `rustix::param::page_size`, this cannot panic, which an allocator must never do.
        unsafe extern "C" {
            safe fn getpagesize() -> c_int;
        }
        let page = getpagesize() as usize;
        let skipped = block.addr().next_multiple_of(page) - block.addr();
        let length = size.saturating_sub(skipped) / page * page;
        // SAFETY: the range is within the block. If the call fails, the process only uses more memory.
        let _kept = unsafe { madvise(block.wrapping_add(skipped).cast(), length, Advice::LinuxDontNeed) };
    }
    #[cfg(not(target_os = "linux"))]
    let _kept = (block, size);
}

/// Configures the process for its allocator. Call this before anything else, because it may re-execute the process.
/// No other thread may be running yet.
#[allow(unsafe_code, reason = "the function that sets mimalloc's option is foreign")]
pub(crate) fn configure() {
    // SAFETY: mimalloc's options are not thread-safe, but the process has only this thread.
    unsafe { mi_option_set_default(ARENA_PURGE_OPTION, ARENA_PURGE_DELAY) };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_option_for_the_purge_delay_has_its_documented_default() {
        // Other options have the same default, so this also checks the next option, `purge_extend_delay`.
        let defaults = [ARENA_PURGE_OPTION, ARENA_PURGE_OPTION + 1].map(|option| mi_option_get(option));
        assert_eq!(defaults, [10, 1], "mimalloc may have renumbered its options");
    }

    #[test]
    fn buffers_keep_their_content_while_freed_ones_go_back_to_the_operating_system() {
        let size = |at: usize| BUFFER_SIZES.start() + at * 37;
        let mut buffers = Vec::from_iter((0..2_000).map(|at| vec![at as u8 | 1; size(at)]));
        assert!(*IS_LIMITED || is_surplus(size(0)));
        for buffer in buffers.iter_mut().step_by(2) {
            buffer.reserve_exact(buffer.len());
        }
        for (at, buffer) in buffers.into_iter().enumerate() {
            assert!(buffer == vec![at as u8 | 1; size(at)], "buffer {at} has changed");
        }
    }
}
