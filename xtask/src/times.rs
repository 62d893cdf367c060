//! Records the elapsed time and the processor time of each step, and the duration of each test.

use std::{
    fs,
    process::Child,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

/// The unit of the processor times in `/proc`, which is the same on every Linux system.
const TICKS_PER_SECOND: f64 = 100.0;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of steps and of tests that the summary lists.
const MAX_LISTED: usize = 10;

struct Step {
    name: String,
    elapsed: Duration,
    processor: Duration,
}

struct Test {
    name: String,
    seconds: f64,
}

static STEPS: Mutex<Vec<Step>> = Mutex::new(Vec::new());
static TESTS: Mutex<Vec<Test>> = Mutex::new(Vec::new());

fn lock<T>(list: &Mutex<T>) -> MutexGuard<'_, T> {
    list.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits until `child` has exited, and returns the processor time that it and its children have used. A server that
/// outlives its test binary is not counted. The caller must still call `wait`, which removes the child from `/proc`.
pub(crate) fn processor_time_at_exit(child: &Child) -> Duration {
    loop {
        let Ok(stat) = fs::read_to_string(format!("/proc/{}/stat", child.id())) else { return Duration::ZERO };
        // The program's name is in parentheses, and may contain spaces.
        let fields = Vec::from_iter(stat.rsplit(')').next().unwrap_or_default().split_whitespace());
        if fields.first() == Some(&"Z") {
            return sum_of_ticks(fields.into_iter().skip(11).take(4));
        }
        thread::sleep(EXIT_POLL_INTERVAL);
    }
}

/// Returns the processor time that all processes of the machine have used since it started.
pub(crate) fn machine_processor_time() -> Duration {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    sum_of_ticks(stat.split_whitespace().skip(1).take(3))
}

fn sum_of_ticks<'a>(fields: impl Iterator<Item = &'a str>) -> Duration {
    Duration::from_secs_f64(fields.filter_map(|field| field.parse::<f64>().ok()).sum::<f64>() / TICKS_PER_SECOND)
}

pub(crate) fn record_step(name: &str, elapsed: Duration, processor: Duration) {
    lock(&STEPS).push(Step { name: name.to_owned(), elapsed, processor });
}

/// Records a test's duration, if `line` is a result that a test binary printed with `--report-time`.
pub(crate) fn record_test(step: &str, line: &str) {
    if let Some((name, seconds)) = parse_result(line) {
        lock(&TESTS).push(Test { name: format!("{step}: {name}"), seconds });
    }
}

fn parse_result(line: &str) -> Option<(&str, f64)> {
    let (name, result) = line.strip_prefix("test ")?.split_once(" ... ")?;
    Some((name, result.strip_suffix("s>")?.rsplit_once('<')?.1.parse().ok()?))
}

/// Prints the slowest steps and tests, and writes all of them to `file`. Does nothing after fewer than three steps.
pub(crate) fn report(elapsed: Duration, processor: Duration, file: &str) {
    let (mut steps, mut tests) = (lock(&STEPS), lock(&TESTS));
    if steps.len() < 3 {
        return;
    }
    steps.sort_by_key(|step| std::cmp::Reverse(step.elapsed));
    tests.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    let row = |elapsed: Duration, processor: Duration, name: &str| {
        format!("{:>7} {:>9}  {name}\n", elapsed.as_secs(), processor.as_secs())
    };
    let tables = |limit: usize| {
        let mut text = String::from("elapsed processor  step (seconds; some steps run at the same time)\n");
        text += &row(elapsed, processor, "the entire run, with all processes of this machine");
        text.extend(steps.iter().take(limit).map(|step| row(step.elapsed, step.processor, &step.name)));
        if !tests.is_empty() {
            text += &format!("\nelapsed  test ({} ran)\n", tests.len());
            text.extend(tests.iter().take(limit).map(|test| format!("{:>7.1}  {}\n", test.seconds, test.name)));
        }
        text
    };
    print!("\n--- slowest steps\n{}", tables(MAX_LISTED));
    match fs::write(file, tables(usize::MAX)) {
        Ok(()) => println!("all times are in {file}"),
        Err(error) => println!("cannot write all times to {file}: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_duration_is_read_only_from_the_result_of_a_test() {
        assert_eq!(parse_result("test a::b ... ok <1.250s>"), Some(("a::b", 1.25)));
        assert_eq!(parse_result("test a ... FAILED <0.000s>"), Some(("a", 0.0)));
        for line in ["test a ... ignored", "test a has been running for over 60 seconds", "test result: ok. 1 passed"] {
            assert_eq!(parse_result(line), None, "{line}");
        }
    }

    #[test]
    fn the_processor_time_of_a_step_includes_that_of_its_children() {
        // The kernel ends the inner shell after one second of processor time, however slow the machine is.
        let script = "sh -c 'ulimit -c 0; ulimit -t 1; while :; do :; done' 2>/dev/null; exit 0";
        let mut child = Command::new("sh").args(["-c", script]).spawn().unwrap();
        let processor = processor_time_at_exit(&child);
        assert!(child.wait().unwrap().success());
        assert!(processor > Duration::from_millis(500), "{processor:?}");
    }
}
