//! Loads memory into the processor's caches ahead of its use.
//!
//! A slow feed's state is spread over dozens of allocations, and has left the caches by the time of its next record.
//! Requesting them all at once takes much less time than waiting for one after another.

/// The size of a cache line.
const LINE_BYTES: usize = 64;

/// Starts to load a value. This is only a hint, and does nothing except on x86-64.
#[inline(always)]
pub fn prefetch<T: ?Sized>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<i8>();
    for offset in (0..start.addr() % LINE_BYTES + size_of_val(value)).step_by(LINE_BYTES) {
        prefetch_line(start.wrapping_add(offset));
    }
}

#[inline(always)]
#[cfg(target_arch = "x86_64")]
#[allow(unsafe_code, reason = "the standard library has no stable and safe way to prefetch")]
fn prefetch_line(address: *const i8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 processor has this instruction, which has no visible effect whatever the address is.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address) };
}

#[cfg(not(target_arch = "x86_64"))]
fn prefetch_line(_: *const i8) {}
