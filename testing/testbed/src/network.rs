//! Isolated network namespaces for tests.

#![allow(unsafe_code)]

mod router;

use std::{io, process::Command};

use rustix::thread::{UnshareFlags, unshare_unsafe};

pub use self::router::{Host, Router, Traffic};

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
    ip("link set lo up");
    Ok(())
}

fn ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status();
    assert!(status.is_ok_and(|it| it.success()), "`ip {arguments}` failed (Debian: apt-get install iproute2)");
}
