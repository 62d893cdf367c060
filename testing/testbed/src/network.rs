//! Isolated network namespaces for tests.

#![allow(unsafe_code)]

use std::{io, process::Command};

use rustix::thread::{UnshareFlags, unshare_unsafe};

/// Moves this thread, and everything that it starts later, into a new network namespace in which no interface is up.
/// The namespace is removed when its last process exits.
///
/// # Errors
///
/// If creating a namespace is not permitted. It requires root, and some containers forbid it.
pub fn own() -> io::Result<()> {
    // SAFETY: file descriptors stay shared between threads, because only the `FILES` flag would unshare them.
    Ok(unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?)
}

/// Moves this thread into a new network namespace, as [`own`] does, and brings up the loopback interface there.
pub(crate) fn own_loopback() -> io::Result<()> {
    own()?;
    let is_up = Command::new("ip").args(["link", "set", "lo", "up"]).status();
    assert!(
        is_up.is_ok_and(|status| status.success()),
        "`ip link set lo up` failed (Debian: apt-get install iproute2)"
    );
    Ok(())
}
