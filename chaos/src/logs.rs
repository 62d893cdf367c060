//! Scans the nodes' logs for panics and unexpected errors.

use std::{collections::BTreeMap, fs, io, path::Path};

use crate::testbed::Testbed;

/// Parts of the error messages that the injected faults can cause.
const EXPECTED: [&str; 7] = [
    // A full disk or a failed fsync causes these two.
    "could not be written durably",
    "this node cannot continue",
    // An fsync is slow at the end of a shutdown. The records themselves are checked separately.
    "timed out writing to the spool",
    // A node has restarted, and its previous session could not be ended.
    "another process is using this node name",
    // A process was frozen, or the test machine stalled.
    "pipelines have blocked all data threads",
    // A node fails its checks while it is cut off from the database or from the feeds.
    "reason=sink_unreachable",
    "reason=source_unreachable",
];
/// The error that a node prints if it cannot start because its disk is full.
const NO_ROOM: &str = "No space left on device";
/// This word appears in Rust's panic messages and in Tenure's own log lines about a panic.
const PANIC: &str = "panicked";
/// The number of leading characters that identify an error message.
const SHAPE: usize = 160;

/// The result of scanning the logs.
#[derive(Default, Debug)]
pub(crate) struct Found {
    /// The number of occurrences of each error message, with timestamps removed and digits masked.
    pub(crate) errors: BTreeMap<String, usize>,
    /// The violations: panics, and errors that no fault explains.
    pub(crate) accusations: Vec<String>,
}

impl Found {
    /// Scans the logs of all machines.
    ///
    /// # Errors
    /// Fails if a log is unreadable or empty, because such a log does not show that there were no errors.
    pub(crate) fn of(bed: &Testbed) -> io::Result<Found> {
        let mut found = Found::default();
        for machine in &bed.machines {
            text(machine.log())?.lines().for_each(|line| found.line(&machine.name, line));
        }
        Ok(found)
    }

    fn line(&mut self, machine: &str, line: &str) {
        // Every panic is a bug, even if the affected flow restarts immediately.
        if line.contains(PANIC) {
            return self.accuse("nobody_panics", machine, line);
        }
        // Fatal errors bypass the logger, and are printed with the prefix `tenure: `.
        let said = line.split_once(" ERROR ").map(|(_, said)| said).or(line.strip_prefix("tenure: "));
        let Some(said) = said else { return };
        let count = self.errors.entry(shape(said)).or_default();
        *count += 1;
        let is_new = *count == 1;
        let expected = EXPECTED.iter().any(|expected| said.contains(expected)) || said.contains(NO_ROOM);
        if is_new && !expected {
            self.accuse("errors_are_explained", machine, line);
        }
    }

    fn accuse(&mut self, rule: &str, machine: &str, line: &str) {
        let line: String = line.chars().take(2 * SHAPE).collect();
        self.accusations.push(format!("{rule}: {machine} says: {line}"));
    }
}

/// Reads a log. An empty log is an error, because every node was ready before the first fault and has logged that.
fn text(log: &Path) -> io::Result<String> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", log.display()));
    let text = fs::read(log).map_err(named)?;
    if text.is_empty() { Err(named(io::Error::other("is empty"))) } else { Ok(String::from_utf8_lossy(&text).into()) }
}

/// Masks the digits of a message and truncates it, so that repetitions of the same error are equal.
fn shape(said: &str) -> String {
    said.chars().map(|c| if c.is_ascii_digit() { '#' } else { c }).take(SHAPE).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accused(lines: &[&str]) -> Vec<String> {
        let mut found = Found::default();
        lines.iter().for_each(|line| found.line("s1", line));
        found.accusations
    }

    #[test]
    fn a_missing_or_empty_log_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("s1.log");
        assert!(text(&log).unwrap_err().to_string().contains("s1.log"));
        fs::write(&log, "").unwrap();
        assert!(text(&log).unwrap_err().to_string().contains("is empty"));
        fs::write(&log, "12:00:01 INFO well").unwrap();
        assert_eq!(text(&log).unwrap(), "12:00:01 INFO well");
    }

    #[test]
    fn a_panic_is_a_violation_even_if_it_is_logged_as_a_warning() {
        let warning = "12:00:01 WARN tenure::runtime: a pipeline panicked; the flow will be started again flow=f001";
        assert!(accused(&[warning])[0].starts_with("nobody_panics: s1 says: 12:00:01 WARN"));
        assert_eq!(accused(&["thread 'data' panicked at src/x.rs:1:1:"]).len(), 1);
    }

    #[test]
    fn a_logged_failure_to_run_a_flow_is_a_violation_unless_the_sink_is_unreachable() {
        let failed =
            |reason| format!("12:00:01 ERROR tenure::x: this node cannot run a flow flow=f001 reason={reason}");
        assert!(accused(&[&failed("sink_unreachable: no response within 3s")]).is_empty());
        assert_eq!(accused(&[&failed("secret_missing: PG_URL is not set")]).len(), 1);
    }

    #[test]
    fn an_unexpected_error_that_repeats_in_the_log_is_reported_once() {
        let strange = ["12:00:01 ERROR tenure::x: record 5 lost", "12:00:02 ERROR tenure::x: record 6 lost"];
        assert_eq!(accused(&strange).len(), 1);
        let full = "tenure: /d/raft.redb could not be written durably: No space; this node cannot continue";
        assert!(accused(&[full, "12:00:01 INFO tenure::x: well"]).is_empty());
    }
}
