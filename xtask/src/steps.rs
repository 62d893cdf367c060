//! Runs the steps of a task, and reports which one failed.

use std::{
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{ChildStdout, Command, Stdio},
    time::Instant,
};

use crate::times;

/// Selects all packages and features. Every step uses this selection, so that they share one build.
pub(crate) const EVERYTHING: &[&str] = &["--workspace", "--all-features", "--locked"];

/// The error of a failed task, with a message for the user.
#[derive(Debug)]
pub(crate) struct Failed(pub(crate) String);

/// Runs a program in the workspace root.
pub(crate) fn run(step: &str, program: &str, args: &[&str]) -> Result<(), Failed> {
    run_with(step, program, args, &[])
}

/// Runs a program in the workspace root, with additional environment variables.
pub(crate) fn run_with(step: &str, program: &str, args: &[&str], env: &[(&str, &str)]) -> Result<(), Failed> {
    let mut command = command(program);
    command.args(args).envs(env.iter().copied()).current_dir(root());
    run_command(step, &format!("{program} {}", args.join(" ")), &mut command, |_| String::new())
}

/// Runs a command that runs tests, and that the log shows as `line`. The error names the tests that failed, because
/// their output is hard to find among that of the other steps.
pub(crate) fn run_tests(step: &str, line: &str, command: &mut Command) -> Result<(), Failed> {
    run_command(step, line, command.stdout(Stdio::piped()), |output| {
        copy_test_output(step, BufReader::new(output), io::stdout())
    })
}

/// Runs a command that the log shows as `line`. If its output is piped, `read` consumes that output, and returns the
/// details for the error.
pub(crate) fn run_command(
    step: &str,
    line: &str,
    command: &mut Command,
    read: impl FnOnce(ChildStdout) -> String,
) -> Result<(), Failed> {
    println!("\n--- {step}: {line}");
    let began = Instant::now();
    let failed = |error| Failed(format!("{step}: cannot run {line}: {error}"));
    let mut child = command.spawn().map_err(failed)?;
    let details = child.stdout.take().map(read).unwrap_or_default();
    let processor = times::processor_time_at_exit(&child);
    let status = child.wait().map_err(failed)?;
    times::record_step(step, began.elapsed(), processor);
    let seconds = began.elapsed().as_secs();
    if status.success() {
        println!("--- {step}: done in {seconds} s, with {} s of processor time", processor.as_secs());
        Ok(())
    } else {
        Err(Failed(format!("{step} failed after {seconds} s ({status}): {line}{details}")))
    }
}

/// The number of characters of a panic's location and of its message that the summary repeats.
const MAX_PANIC_LINE: usize = 300;

/// Copies the output of test binaries, and returns the names of the tests that failed, each on a new line. Their panics
/// come first, because the end of a long log is often all that is kept.
fn copy_test_output(step: &str, output: impl BufRead, mut copy: impl Write) -> String {
    let (mut names, mut latest_list, mut panics) = (String::new(), String::new(), String::new());
    let mut follows_panic = false;
    for mut line in output.split(b'\n').map_while(Result::ok) {
        let text = String::from_utf8_lossy(&line);
        times::record_test(step, &text);
        let is_panic = text.starts_with("thread '") && text.contains(" panicked at ");
        if std::mem::replace(&mut follows_panic, is_panic) || is_panic {
            panics.extend("\n  ".chars().chain(text.chars().take(MAX_PANIC_LINE)));
        }
        // A binary lists its failed tests between its last line `failures:` and its result.
        if line == b"failures:" {
            latest_list.clear();
        } else if line.starts_with(b"test result: FAILED") {
            names.push_str(&latest_list);
        } else if line.starts_with(b"    ") {
            latest_list.extend(["\n", &*text]);
        }
        line.push(b'\n');
        // The tests must run to their end even if nobody reads their output.
        let _unread = copy.write_all(&line);
    }
    panics + &names
}

/// Runs a program in a directory and returns its standard output, without the last line break.
pub(crate) fn output(dir: impl AsRef<Path>, program: &str, args: &[&str]) -> Result<String, Failed> {
    let line = format!("{program} {}", args.join(" "));
    let output = command(program).args(args).current_dir(dir).output();
    let output = output.map_err(|error| Failed(format!("{line}: {error}")))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(Failed(format!("{line}: {}\n{}\n{}", output.status, text(&output.stdout), text(&output.stderr))))
    }
}

/// Combines the results of independent steps, so that every failure is reported.
pub(crate) fn all(results: impl IntoIterator<Item = Result<(), Failed>>) -> Result<(), Failed> {
    let failures: Vec<String> = results.into_iter().filter_map(Result::err).map(|Failed(why)| why).collect();
    if failures.is_empty() { Ok(()) } else { Err(Failed(failures.join("\n"))) }
}

/// Creates a command without the package variables that `cargo run` puts in the environment. Cargo rebuilds `ring`, and
/// with it the whole product, whenever those variables change. That would happen on every switch between `cargo xtask`
/// and `cargo test`.
pub(crate) fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if ["CARGO_MANIFEST_", "CARGO_PKG_"].iter().any(|ours| name.to_string_lossy().starts_with(ours)) {
            command.env_remove(name);
        }
    }
    command
}

/// Returns the path of the workspace root.
pub(crate) fn root() -> &'static str {
    concat!(env!("CARGO_MANIFEST_DIR"), "/..")
}

/// Returns the directory in which cargo puts the binaries of a profile.
pub(crate) fn target_dir(profile: &str) -> String {
    let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    Path::new(root()).join(target).join(profile).to_string_lossy().into_owned()
}

/// Warns if the limit on open files is too low. Every feed needs a socket and the test processes inherit this limit, so
/// it is better to warn now than to fail in the middle of a run.
pub(crate) fn check_open_files_limit() {
    let limits = std::fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let open = limits.lines().find(|line| line.starts_with("Max open files"));
    let hard = open.and_then(|line| line.split_whitespace().nth(4)).and_then(|n| n.parse::<u64>().ok());
    if hard.is_some_and(|hard| hard < 16_384) {
        println!(
            "note: the limit on open files is {}; tests with thousands of feeds need at least 16,384",
            hard.unwrap_or(0)
        );
    }
}

/// Returns the directory for a downloaded program. CI keeps these directories between runs.
pub(crate) fn program_dir(name: &str) -> PathBuf {
    Path::new(&target_dir("programs")).join(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failure_summary_lists_the_failed_tests_of_every_binary() {
        let output = "test a ... FAILED\nfailures:\n\n---- a stdout ----\n\
            thread 'a' panicked at x.rs:1:\n7 bytes\n    at x.rs\nfailures:\n    a\n\n\
            test result: FAILED. 0 passed\n    figure\ntest result: ok. 1 passed\n\
            failures:\n    b::c\n    d\n\ntest result: FAILED. 3 passed\n";
        let mut copy = Vec::new();
        assert_eq!(
            copy_test_output("step", output.as_bytes(), &mut copy),
            "\n  thread 'a' panicked at x.rs:1:\n  7 bytes\n    a\n    b::c\n    d"
        );
        assert_eq!(copy, output.as_bytes());
    }
}
