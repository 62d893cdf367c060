//! How many files this process may have open, sockets among them, and for whom the last ones are kept.
//!
//! The kernel gives the lowest number that is free. So the number of a descriptor that was just opened
//! tells how full the table is, and nobody has to count.

use std::{
    io,
    os::{
        fd::{AsFd, AsRawFd},
        unix::net::UnixDatagram,
    },
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use rustix::{
    io::Errno,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};
use tenure_core::flow::{Reason, reason::Code};

/// So many are not for flows. When all flows that fit are running, people still ask and suspend, other
/// servers call, a snapshot is written, and a sink's lost connections are made anew.
const RESERVE: u64 = 100;

/// How often the log says that there is no more room, however many ask.
const TOLD_EVERY: Duration = Duration::from_secs(60);

/// What this process was started with.
static INHERITED: OnceLock<Rlimit> = OnceLock::new();

/// Lets this process open as many files as the system allows: thousands of feeds are thousands of
/// sockets, and the usual soft limit is 1,024.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    INHERITED.get_or_init(|| limit);
    // Where it is not allowed, the limit stays, and the call that reaches it says so.
    let _best_effort = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

/// The limit from before it was raised, for the commands that this process starts: there are programs
/// that fail beyond 1,024 (`select`), or close every number that they might have.
pub(crate) fn inherited_limit() -> Option<Rlimit> {
    INHERITED.get().copied()
}

/// Whether one more flow may open something here. To be asked right before, with nothing awaited in
/// between: thousands of flows start together.
///
/// # Errors
/// The reason that the flow waits for, with the remedy.
pub fn room() -> Result<(), Reason> {
    room_for(1).map(drop)
}

/// Room for files that are opened one after the other, which may take a while; kept until it is dropped.
#[derive(Debug)]
pub(crate) struct Room(u64);

/// What is kept in all [`Room`]s.
static KEPT: AtomicU64 = AtomicU64::new(0);

impl Drop for Room {
    fn drop(&mut self) {
        KEPT.fetch_sub(self.0, Ordering::Relaxed);
    }
}

/// The same for so many files.
///
/// # Errors
/// See [`room`].
pub(crate) fn room_for(files: u64) -> Result<Room, Reason> {
    let kept = KEPT.fetch_add(files, Ordering::Relaxed);
    let room = Room(files);
    let Some(limit) = getrlimit(Resource::Nofile).current else { return Ok(room) };
    let reserve = reserve(limit);
    // One number that is free says nothing of the next ones.
    let probes: io::Result<Vec<UnixDatagram>> = (0..files).map(|_| UnixDatagram::unbound()).collect();
    let is_free = match probes {
        Ok(probes) => probes.iter().map(number).max().unwrap_or(0) + kept < limit - reserve,
        // Anything else is for what is opened next to tell, in its own words.
        Err(error) => !is_out_of_numbers(&error),
    };
    if is_free {
        return Ok(room);
    }
    tell(limit);
    let detail = format!(
        "this node may have {limit} files open and keeps the last {reserve} for its API and its store: the flow waits until \
         another one ends here; to run more, raise the limit and start the node again (`ulimit -n`, or LimitNOFILE= in its \
         systemd unit)"
    );
    Err(Reason::new(Code::Paced, detail))
}

/// How many connections one port keeps open. A node has up to three ports, and its flows need files, too.
pub fn connections_per_port() -> usize {
    const MOST: u64 = 10_000;
    getrlimit(Resource::Nofile).current.map_or(MOST, |limit| (limit / 4).clamp(8, MOST)) as usize
}

/// Whether what was just opened is a call's to keep. The last ones are the store's alone: without it
/// the node would end.
pub fn may_keep(call: &impl AsFd) -> bool {
    let Some(limit) = getrlimit(Resource::Nofile).current else { return true };
    let may = number(call) < limit - reserve(limit) / 2;
    if !may {
        tell(limit);
    }
    may
}

fn tell(limit: u64) {
    static TOLD: Mutex<Option<Instant>> = Mutex::new(None);
    let mut told = TOLD.lock().unwrap_or_else(PoisonError::into_inner);
    if told.is_none_or(|told| told.elapsed() >= TOLD_EVERY) {
        *told = Some(Instant::now());
        tracing::warn!(
            limit,
            "almost all files that this node may open are open: flows wait, and at the end calls are turned away; raise the \
             limit (`ulimit -n`, or LimitNOFILE= in its systemd unit)"
        );
    }
}

/// Of a small limit a quarter.
fn reserve(limit: u64) -> u64 {
    RESERVE.min(limit / 4)
}

fn number(file: &impl AsFd) -> u64 {
    // The kernel gives no negative ones.
    u64::try_from(file.as_fd().as_raw_fd()).unwrap_or(0)
}

fn is_out_of_numbers(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::MFILE)
}
