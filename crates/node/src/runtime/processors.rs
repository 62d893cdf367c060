//! Measures this process's CPU demand: the time it runs plus the time it waits to run. Usage alone would make a node
//! look idle when other processes on the host starve it, or when its container is throttled.

use std::{collections::HashMap, fs, path::Path, thread::available_parallelism};

use tenure_control::placement::measured::ProcessorTime;
use tenure_document::moment::Moment;

/// Returns the total time that a process has spent running on a CPU or waiting for one, or `None` if the system does
/// not report it.
pub type ProcessorMeter = Box<dyn FnMut(Moment) -> Option<ProcessorTime> + Send + Sync>;

/// Returns a meter for this process, based on Linux's per-thread scheduler statistics.
pub fn of_this_process() -> ProcessorMeter {
    of_threads(Path::new("/proc/self/task"))
}

/// Returns a meter for the threads listed in `dir`. The meter adds each thread's increase in CPU time to a running
/// total. It cannot simply sum the current values, because a thread's statistics disappear when the thread exits.
fn of_threads(dir: &Path) -> ProcessorMeter {
    let (dir, mut before, mut wanted_ns) = (dir.to_owned(), HashMap::new(), 0);
    Box::new(move |now| {
        let threads = fs::read_dir(&dir).ok()?.flatten();
        let threads: HashMap<_, u64> =
            threads.filter_map(|it| Some((it.file_name(), nanoseconds(&it.path())?))).collect();
        wanted_ns +=
            threads.iter().map(|(id, ns)| ns.saturating_sub(before.get(id).copied().unwrap_or(0))).sum::<u64>();
        before = threads;
        let quota = fs::read_to_string("/sys/fs/cgroup/cpu.max").unwrap_or_default();
        let allowed = thousandths(available_parallelism().ok()?.get() as u64, &quota);
        (wanted_ns > 0).then_some(ProcessorTime { at_ms: now.0, wanted_ms: wanted_ns / 1_000_000, allowed })
    })
}

/// Returns the number of available CPUs, in thousandths of a CPU. `quota` is the content of the cgroup's `cpu.max`
/// file. It is needed because `cpu_count` is rounded to a whole number if the container has a fractional quota.
fn thousandths(cpu_count: u64, quota: &str) -> u64 {
    let parts =
        quota.trim().split_once(' ').and_then(|(time, period)| time.parse::<u64>().ok().zip(period.parse().ok()));
    let exact = parts.and_then(|(time, period)| (time * 1000).checked_div(period));
    exact.filter(|exact| exact / 1000 <= cpu_count).unwrap_or(cpu_count * 1000)
}

/// Returns the nanoseconds that a thread has spent running or waiting in the run queue.
fn nanoseconds(thread: &Path) -> Option<u64> {
    fs::read_to_string(thread.join("schedstat")).ok()?.split(' ').take(2).map(|it| it.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_demand_still_includes_the_time_of_threads_that_have_exited() {
        let dir = tempfile::tempdir().unwrap();
        let mut meter = of_threads(dir.path());
        let samples = [("1", "0 0 0"), ("1", "2000000 3000000 9"), ("1", "3000000 3000000 9"), ("2", "1000000 0 1")];
        let read = samples.map(|(thread, text)| {
            let thread = dir.path().join(thread);
            fs::create_dir(&thread).and_then(|()| fs::write(thread.join("schedstat"), text)).unwrap();
            let time = meter(Moment(0));
            fs::remove_dir_all(thread).unwrap();
            time.map(|time| time.wanted_ms)
        });
        assert_eq!(read, [None, Some(5), Some(6), Some(7)]);
    }

    #[test]
    fn a_containers_cpu_quota_may_be_a_fraction_of_a_processor() {
        let quotas = ["50000 100000\n", "190000 100000\n", "400000 100000\n", "max 100000\n", ""];
        assert_eq!(quotas.map(|quota| thousandths(1, quota)), [500, 1900, 1000, 1000, 1000]);
    }
}
