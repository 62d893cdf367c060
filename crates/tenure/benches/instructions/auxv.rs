//! Makes it possible to run `tenure` under Valgrind on Linux 6.4 and later.
//!
//! Valgrind removes the kernel's vDSO from a process, and hides it in `/proc/self/auxv`. The library rustix prefers
//! `prctl(PR_GET_AUXV)`, which Valgrind 3.19 and 3.27 pass to the kernel. rustix then reads the removed vDSO, and the
//! node crashes. If that call fails, as on older kernels, rustix reads the file instead. This also works for the
//! binaries of earlier releases, unlike rustix's feature `use-libc-auxv`.

use std::{
    ffi::{c_int, c_ulong},
    io,
};

/// The number of the system call `prctl` on x86-64, or else on ARM64.
const SYS_PRCTL: u32 = if cfg!(target_arch = "x86_64") { 157 } else { 167 };
const PR_GET_AUXV: u32 = u32::from_be_bytes(*b"AUXV");
const PR_SET_SECCOMP: c_int = 22;
const SECCOMP_MODE_FILTER: c_ulong = 2;
/// The offsets of the call's number and of its first argument in the kernel's `seccomp_data`.
const NUMBER_OFFSET: u32 = 0;
const ARGUMENT_OFFSET: u32 = 16;
/// The results of a filter.
const FAIL_WITH_EINVAL: u32 = 0x0005_0000 | 22;
const ALLOW: u32 = 0x7fff_0000;

/// The kernel's `sock_filter`, which is one instruction of classic BPF.
#[repr(C)]
struct Instruction {
    code: u16,
    skip_if_true: u8,
    skip_if_false: u8,
    operand: u32,
}

/// The kernel's `sock_fprog`.
#[repr(C)]
struct Filter {
    len: u16,
    instructions: *const Instruction,
}

#[allow(unsafe_code, reason = "rustix cannot install a seccomp filter")]
unsafe extern "C" {
    fn prctl(option: c_int, ...) -> c_int;
}

/// Makes `prctl(PR_GET_AUXV)` fail in the calling thread, and in every process that the thread starts from now on.
#[allow(unsafe_code, reason = "rustix cannot install a seccomp filter")]
pub(crate) fn disable_prctl() {
    let load = |offset| Instruction { code: 0x20, skip_if_true: 0, skip_if_false: 0, operand: offset };
    let skip_unless = |value, skip| Instruction { code: 0x15, skip_if_true: 0, skip_if_false: skip, operand: value };
    let finish = |result| Instruction { code: 0x06, skip_if_true: 0, skip_if_false: 0, operand: result };
    let instructions = [
        load(NUMBER_OFFSET),
        skip_unless(SYS_PRCTL, 3),
        load(ARGUMENT_OFFSET),
        skip_unless(PR_GET_AUXV, 1),
        finish(FAIL_WITH_EINVAL),
        finish(ALLOW),
    ];
    let filter = Filter { len: instructions.len() as u16, instructions: instructions.as_ptr() };
    rustix::thread::set_no_new_privs(true).expect("the thread gives up new privileges, as a filter requires");
    // SAFETY: `filter` describes `instructions`, both outlive the call, and the kernel only copies them.
    let result = unsafe { prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &raw const filter) };
    assert!(result == 0, "cannot install a seccomp filter: {}", io::Error::last_os_error());
}
