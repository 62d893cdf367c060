//! Manages the limit on open files and sockets, and reserves the last descriptors for the API and the store.
//!
//! The kernel always allocates the lowest free descriptor number. The number of a newly opened descriptor therefore
//! shows how close the process is to its limit, and no counting is needed.

use std::{
    io,
    os::{
        fd::{AsFd, AsRawFd},
        unix::net::UnixDatagram,
    },
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::{
    io::Errno,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};
use tenure_document::flow::{Reason, reason::Code};

/// Number of descriptors that flows may not use. A node that is full of flows must still serve API requests and other
/// servers, write snapshots, and reconnect to sinks.
const RESERVED_DESCRIPTORS: u64 = 100;

/// Minimum time between two log warnings about running out of descriptors.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The open file limit that this process was started with.
static INHERITED: OnceLock<Rlimit> = OnceLock::new();

/// Raises this process's open file limit to the hard limit. Thousands of feeds need thousands of sockets, and the usual
/// soft limit is 1,024.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    INHERITED.get_or_init(|| limit);
    // If raising the limit is not permitted, the old limit stays. Any operation that later reaches that limit reports
    // its own error.
    let _best_effort = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

/// Returns the original open file limit, which child processes should use. A raised limit harms some programs: `select`
/// fails with descriptors above 1,024, and some programs close every descriptor number up to the limit.
pub fn inherited_limit() -> Option<Rlimit> {
    INHERITED.get().copied()
}

/// Checks that there is a free descriptor for one more flow. Call this immediately before opening, with no `.await` in
/// between, because thousands of flows may start at once.
///
/// # Errors
/// Returns the reason why the flow must wait, including the remedy.
pub fn room() -> Result<(), Reason> {
    room_for(1).map(drop)
}

/// A reservation of descriptors for files that are opened one after another, which may take a while. It is released on
/// drop.
#[derive(Debug)]
pub struct DescriptorReservation(u64);

/// Total number of descriptors currently reserved by all [`DescriptorReservation`]s.
static PENDING_RESERVATIONS: AtomicU64 = AtomicU64::new(0);

impl Drop for DescriptorReservation {
    fn drop(&mut self) {
        PENDING_RESERVATIONS.fetch_sub(self.0, Ordering::Relaxed);
    }
}

/// Like [`room`], but checks for `files` descriptors and reserves them.
///
/// # Errors
/// See [`room`].
pub fn room_for(files: u64) -> Result<DescriptorReservation, Reason> {
    let kept = PENDING_RESERVATIONS.fetch_add(files, Ordering::Relaxed);
    let room = DescriptorReservation(files);
    let Some(limit) = getrlimit(Resource::Nofile).current else { return Ok(room) };
    let reserve = reserve(limit);
    // Hundreds of threads may probe at once. Together, their probes would use up the reserved descriptors.
    static PROBING: Mutex<()> = Mutex::new(());
    let probing = PROBING.lock();
    // Find out which descriptor numbers the files would get, by opening one temporary socket per file. A single socket
    // would not be enough, because the numbers after its own may be in use.
    let probes: io::Result<Vec<UnixDatagram>> = (0..files).map(|_| UnixDatagram::unbound()).collect();
    let is_free = match probes {
        Ok(probes) => probes.iter().map(number).max().unwrap_or(0) + kept < limit - reserve,
        // Ignore other errors here. They are reported with more context when the file is actually opened.
        Err(error) => !is_out_of_descriptors(&error),
    };
    drop(probing);
    if is_free {
        return Ok(room);
    }
    warn_near_limit(limit);
    let detail = format!(
        "this node has reached its limit of {limit} open files, of which {reserve} are reserved for the API \
         and the store; the flow waits until another flow stops on this node; to run more flows, raise the \
         limit (`ulimit -n`, or LimitNOFILE= in the systemd unit) and restart the node"
    );
    Err(Reason::new(Code::Paced, detail))
}

/// Returns the maximum number of open connections per listening port. This is normally a quarter of the open file
/// limit, because a node has up to three ports and its flows need descriptors too.
pub fn connections_per_port() -> usize {
    const MAX_CONNECTIONS: u64 = 10_000;
    getrlimit(Resource::Nofile).current.map_or(MAX_CONNECTIONS, |limit| (limit / 4).clamp(8, MAX_CONNECTIONS)) as usize
}

/// Returns whether less than half of the open file limit is in use. Only then may a descriptor be held merely to save
/// work later, as for an idle connection.
pub fn are_plentiful() -> bool {
    let Some(limit) = getrlimit(Resource::Nofile).current else { return true };
    UnixDatagram::unbound().is_ok_and(|probe| number(&probe) < limit / 2)
}

/// Returns whether a newly accepted connection may stay open. The last few descriptors are reserved for the store,
/// because the node exits if its store fails.
pub fn may_keep(connection: &impl AsFd) -> bool {
    let Some(limit) = getrlimit(Resource::Nofile).current else { return true };
    let may = number(connection) < limit - reserve(limit) / 2;
    if !may {
        warn_near_limit(limit);
    }
    may
}

fn warn_near_limit(limit: u64) {
    static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
    let mut last_warning = LAST_WARNING.lock();
    if last_warning.is_none_or(|last_warning| last_warning.elapsed() >= WARNING_INTERVAL) {
        *last_warning = Some(Instant::now());
        tracing::warn!(
            limit,
            "the node is close to its open file limit, so flows wait to start and incoming connections may \
             be refused; raise the limit (`ulimit -n`, or LimitNOFILE= in the systemd unit)"
        );
    }
}

/// Returns the number of reserved descriptors, which is at most a quarter of `limit`.
fn reserve(limit: u64) -> u64 {
    RESERVED_DESCRIPTORS.min(limit / 4)
}

fn number(file: &impl AsFd) -> u64 {
    // A valid descriptor is never negative.
    u64::try_from(file.as_fd().as_raw_fd()).unwrap_or(0)
}

fn is_out_of_descriptors(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::MFILE)
}
