//! Inspects a server's processes through `/proc`.

use std::{
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

const FREEZE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the current child processes of `parent`.
pub(crate) fn children(parent: Pid) -> Vec<Pid> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| stat(*pid).is_some_and(|(_, of)| of == parent.as_raw_nonzero().get()))
        .filter_map(Pid::from_raw)
        .collect()
}

/// Returns a process's state letter and the ID of its parent.
fn stat(pid: i32) -> Option<(char, i32)> {
    let stat = fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat")).ok()?;
    // The process name in parentheses may contain any character, so parse from the last `)`.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    Some((fields.next()?.chars().next()?, fields.next()?.parse().ok()?))
}

/// Whether the process has exited. A zombie counts as exited.
pub(crate) fn is_gone(pid: Pid) -> bool {
    stat(pid.as_raw_nonzero().get()).is_none_or(|(state, _)| state == 'Z')
}

/// Sends a signal to a process. After `SIGSTOP`, waits until the process has stopped. Panics if there is no such process.
pub fn send_signal(pid: Pid, signal: Signal) {
    kill_process(pid, signal).expect("the process is running");
    if signal == Signal::STOP {
        wait_until_frozen(pid.as_raw_pid().cast_unsigned());
    }
}

/// Waits until a process that was sent `SIGSTOP` has stopped or exited. Its other threads keep running until one
/// thread has handled the signal, which can take a while on a busy machine. Panics after a timeout.
pub fn wait_until_frozen(pid: u32) {
    let is_running = || {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        threads
            .filter_map(|entry| stat(entry.file_name().to_str()?.parse().ok()?))
            .any(|(state, _)| !matches!(state, 'T' | 't' | 'Z' | 'X'))
    };
    let start = Instant::now();
    while is_running() {
        assert!(start.elapsed() < FREEZE_TIMEOUT, "process {pid} did not stop");
        thread::sleep(Duration::from_millis(1));
    }
}
