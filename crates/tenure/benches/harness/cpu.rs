//! Reads the CPU time of processes from `/proc`.

use std::{fs, time::Duration};

use rustix::{
    param::clock_ticks_per_second,
    time::{ClockId, clock_gettime},
};

/// Returns the CPU time of the calling thread.
pub(crate) fn of_this_thread() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("CPU time is not negative")
}

/// Returns the CPU time of a running process.
pub(crate) fn of_process(pid: u32) -> Duration {
    Times::of(pid).unwrap_or_else(|| panic!("process {pid} has exited")).own
}

/// Returns the CPU time of a running process and of its children, including the children that have exited.
pub(crate) fn of_process_and_children(pid: u32) -> Duration {
    let parent = || Times::of(pid).unwrap_or_else(|| panic!("process {pid} has exited"));
    loop {
        let before = parent();
        let entries = fs::read_dir("/proc").expect("/proc is readable").flatten();
        let all = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let children = all.filter(|other| Stat::of(*other).is_some_and(|stat| stat.parent == pid));
        let running: Duration = children.filter_map(Times::of).map(|child| child.own).sum();
        // A child that exits during the scan may be missed. Its time then moves to the parent, so scan again.
        if parent().exited_children == before.exited_children {
            return before.own + before.exited_children + running;
        }
    }
}

struct Times {
    own: Duration,
    exited_children: Duration,
}

impl Times {
    fn of(pid: u32) -> Option<Times> {
        let stat = Stat::of(pid)?;
        let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
        let nanoseconds = threads.filter_map(|thread| {
            fs::read_to_string(thread.path().join("schedstat")).ok()?.split(' ').next()?.parse::<u64>().ok()
        });
        // `schedstat` counts nanoseconds, but omits the threads that have exited. `stat` includes those threads, but
        // rounds down to clock ticks. Neither is ever too high, so the larger value is the more accurate one.
        let own = Duration::from_nanos(nanoseconds.sum()).max(stat.own);
        Some(Times { own, exited_children: stat.exited_children })
    }
}

/// Selected fields of `/proc/PID/stat`.
struct Stat {
    parent: u32,
    own: Duration,
    exited_children: Duration,
}

impl Stat {
    fn of(pid: u32) -> Option<Stat> {
        let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The process name in parentheses may contain any character, so parse from the last `)`.
        let fields: Vec<&str> = text.rsplit_once(") ")?.1.split(' ').collect();
        let user_and_system = |at: usize| {
            let ticks = fields[at].parse::<u64>().ok()? + fields[at + 1].parse::<u64>().ok()?;
            Some(Duration::from_secs_f64(ticks as f64 / clock_ticks_per_second() as f64))
        };
        Some(Stat { parent: fields[1].parse().ok()?, own: user_and_system(11)?, exited_children: user_and_system(13)? })
    }
}
