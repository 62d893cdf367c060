//! The standard `process_*` metrics, read from `/proc`. A metric is omitted if the system does not provide its value.

use std::{fmt, fs, sync::OnceLock, time::Duration};

use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::DescriptorEncoder,
    metrics::{counter::ConstCounter, gauge::ConstGauge},
};
use rustix::process::{Resource, getrlimit};
use tenure_document::moment::Moment;

use super::{Clock, encode};

/// The unit of the times in `/proc`. Linux fixes it at 100 on x86-64 and ARM64, whatever the kernel's timer frequency.
const TICKS_PER_SECOND: f64 = 100.0;
/// How long a count of the open files is reused. Listing a hundred thousand sockets is too slow for every scrape.
const FILE_COUNT_TTL: Duration = Duration::from_secs(60);

/// Reads the metrics of this process at each scrape.
#[derive(Debug, Default)]
pub(super) struct ProcessMetrics {
    /// The Unix time at which the system booted. It is read once, because it changes whenever the clock is set, and a
    /// change in the start time looks like a restart.
    booted: OnceLock<Option<u64>>,
    counted_files: Mutex<Option<(Moment, u64)>>,
    clock: Clock,
}

impl ProcessMetrics {
    pub(super) fn new(clock: Clock) -> ProcessMetrics {
        ProcessMetrics { clock, ..ProcessMetrics::default() }
    }

    fn open_files(&self) -> Option<u64> {
        // Since Linux 6.2, the size of the directory is the number of open files.
        let size = fs::metadata("/proc/self/fd").ok()?.len();
        if size > 0 {
            return Some(size);
        }
        let (now, mut counted) = (self.clock.now(), self.counted_files.lock());
        if counted.is_none_or(|(at, _)| now.since(at) >= FILE_COUNT_TTL) {
            *counted = Some((now, fs::read_dir("/proc/self/fd").ok()?.count() as u64));
        }
        counted.map(|(_, files)| files)
    }
}

impl Collector for ProcessMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let (stat, status) = (read("/proc/self/stat"), read("/proc/self/status"));
        let seconds = |field| stat_field(&stat, field).map(|ticks| ticks as f64 / TICKS_PER_SECOND);
        if let Some((user, system)) = seconds(14).zip(seconds(15)) {
            let help = "CPU time that the process has used, in user mode and in the kernel.";
            encode(&mut encoder, "process_cpu_seconds", help, &ConstCounter::new(user + system))?;
        }
        let booted = *self.booted.get_or_init(|| number_after(&read("/proc/stat"), "btime"));
        if let Some((booted, after)) = booted.zip(seconds(22)) {
            let help = "Unix time at which the process started.";
            encode(&mut encoder, "process_start_time_seconds", help, &ConstGauge::new(booted as f64 + after))?;
        }
        let bytes = |key| number_after(&status, key).map(|kibibytes| kibibytes * 1024);
        for (name, help, value) in [
            ("process_resident_memory_bytes", "Physical memory that the process uses.", bytes("VmRSS:")),
            ("process_virtual_memory_bytes", "Address space that the process has reserved.", bytes("VmSize:")),
            ("process_threads", "Number of threads in the process.", number_after(&status, "Threads:")),
            ("process_open_fds", "Number of open files and sockets.", self.open_files()),
            ("process_max_fds", "Limit on the number of open files and sockets.", getrlimit(Resource::Nofile).current),
        ] {
            if let Some(value) = value {
                encode(&mut encoder, name, help, &ConstGauge::new(value))?;
            }
        }
        Ok(())
    }
}

/// Returns a field of `/proc/PID/stat`, numbered as in proc(5). The second field is the program's name in parentheses,
/// which may itself contain spaces and parentheses.
fn stat_field(stat: &str, number: usize) -> Option<u64> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(number - 3)?.parse().ok()
}

/// Returns the first number on the line that starts with `key`.
fn number_after(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_is_parsed_correctly_if_the_program_name_has_spaces_or_parentheses() {
        assert_eq!(stat_field("1 (a) 7 (b) S 4 5 6 7 8 9 10 11 12 13 14 15", 14), Some(14));
        assert_eq!(stat_field("", 14), None);
    }
}
