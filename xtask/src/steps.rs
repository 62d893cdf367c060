//! Running the steps of a chore, so that it is plain which one failed and how long each took.

use std::{
    path::Path,
    process::Command,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// Selects all packages and features. Every step uses this selection, so that they share one build.
pub(crate) const EVERYTHING: &[&str] = &["--workspace", "--all-features", "--locked"];

/// The steps so far, and how many seconds each took.
static TOOK: Mutex<Vec<(String, u64)>> = Mutex::new(Vec::new());

/// A chore failed; why.
#[derive(Debug)]
pub(crate) struct Failed(pub(crate) String);

/// Runs a program from the workspace's root.
pub(crate) fn run(step: &str, program: &str, args: &[&str]) -> Result<(), Failed> {
    run_with(step, program, args, &[])
}

/// As [`run`], with environment variables.
pub(crate) fn run_with(step: &str, program: &str, args: &[&str], env: &[(&str, &str)]) -> Result<(), Failed> {
    println!("\n--- {step}: {program} {}", args.join(" "));
    let began = Instant::now();
    let status = command(program)
        .args(args)
        .envs(env.iter().copied())
        .current_dir(root())
        .status()
        .map_err(|error| Failed(format!("{step}: {program} could not be started: {error}")))?;
    let seconds = took(step, began.elapsed());
    if status.success() {
        println!("--- {step}: done in {seconds} s");
        Ok(())
    } else {
        Err(Failed(format!("{step} failed after {seconds} s: {program} {}", args.join(" "))))
    }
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

/// Notes how long a step took, and gives it in seconds.
fn took(step: &str, time: Duration) -> u64 {
    TOOK.lock().unwrap_or_else(PoisonError::into_inner).push((step.to_owned(), time.as_secs()));
    time.as_secs()
}

/// Says what each step of a longer chore took. Some run beside each other, so their sum is not the whole.
pub(crate) fn tell_times(whole: Duration) {
    let took = TOOK.lock().unwrap_or_else(PoisonError::into_inner);
    if took.len() < 3 {
        return;
    }
    println!("\n--- seconds by step");
    took.iter().for_each(|(step, seconds)| println!("{seconds:>6}  {step}"));
    println!("{:>6}  in all", whole.as_secs());
}

/// A program as a person would start it. `cargo run` says in the environment which package it runs, and `ring` is built
/// anew wherever that differs, and the whole product with it: each time that somebody goes from `cargo xtask` to
/// `cargo test`, and back.
pub(crate) fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if ["CARGO_MANIFEST_", "CARGO_PKG_"].iter().any(|ours| name.to_string_lossy().starts_with(ours)) {
            command.env_remove(name);
        }
    }
    command
}

/// The workspace's root.
pub(crate) fn root() -> &'static str {
    concat!(env!("CARGO_MANIFEST_DIR"), "/..")
}

/// The directory in which cargo puts the binaries of a profile.
pub(crate) fn target_dir(profile: &str) -> String {
    let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    Path::new(root()).join(target).join(profile).to_string_lossy().into_owned()
}

/// Ten thousand feeds are ten thousand sockets. The tests start their processes from here, and a
/// limit that is too low is better said now than met in the middle.
pub(crate) fn check_open_files_limit() {
    let limits = std::fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let open = limits.lines().find(|line| line.starts_with("Max open files"));
    let hard = open.and_then(|line| line.split_whitespace().nth(4)).and_then(|n| n.parse::<u64>().ok());
    if hard.is_some_and(|hard| hard < 16_384) {
        println!(
            "note: at most {} files may be open here; tests with thousands of feeds want 16,384 or more",
            hard.unwrap_or(0)
        );
    }
}
