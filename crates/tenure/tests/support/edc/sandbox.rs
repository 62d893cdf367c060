//! Runs a test or a benchmark in a network namespace that has only loopback, because EDC listens on every interface.

use std::{
    env,
    path::Path,
    process::{Command, Stdio},
    thread,
};

/// An environment variable that is set in the process that runs inside the namespace.
const IS_INSIDE: &str = "TENURE_TEST_SANDBOX";
const HINT: &str = "if the error is from `unshare`, run as root, or allow user namespaces \
                    (Ubuntu: sysctl kernel.apparmor_restrict_unprivileged_userns=0)";

/// Runs the current test again in a new namespace, and calls `body` there with a temporary directory.
pub(crate) fn test(body: impl AsyncFnOnce(&Path)) {
    if env::var_os(IS_INSIDE).is_some() {
        return run(body);
    }
    // The test harness names each thread after its test.
    let mut command = this_binary();
    command.args([thread::current().name().expect("a test's thread"), "--exact", "--nocapture"]);
    let output = command.stderr(Stdio::inherit()).output().expect("cannot run setpriv; install util-linux");
    let has_passed = output.status.success() && String::from_utf8_lossy(&output.stdout).contains(" 1 passed;");
    assert!(has_passed, "the test failed in its network namespace, with the error above; {HINT}");
}

/// Runs the current program again in a new namespace, and calls `body` there with a temporary directory.
pub(crate) fn main(body: impl AsyncFnOnce(&Path)) {
    if env::var_os(IS_INSIDE).is_some() {
        return run(body);
    }
    let status = this_binary().args(env::args_os().skip(1)).status().expect("cannot run setpriv; install util-linux");
    assert!(status.success(), "the benchmark failed in its network namespace, with the error above; {HINT}");
}

/// Returns a command for a program that is killed when the calling thread exits.
pub(super) fn child(program: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", program]).stdin(Stdio::null());
    command
}

fn this_binary() -> Command {
    let mut command = child("unshare");
    if !rustix::process::geteuid().is_root() {
        // Keep the user's own ID, because PostgreSQL refuses to run as root.
        command.args(["--map-current-user", "--keep-caps"]);
    }
    command.arg("--net").arg(env::current_exe().expect("the path of this binary")).env(IS_INSIDE, "1");
    command
}

fn run(body: impl AsyncFnOnce(&Path)) {
    let is_up = Command::new("ip").args(["link", "set", "lo", "up"]).status().is_ok_and(|status| status.success());
    assert!(is_up, "`ip link set lo up` failed (Debian: apt-get install iproute2)");
    let dir = KeptOnPanic(tempfile::Builder::new().prefix("tenure-edc-").tempdir().expect("a temporary directory"));
    tokio::runtime::Runtime::new().expect("a runtime").block_on(Box::pin(body(dir.0.path())));
}

struct KeptOnPanic(tempfile::TempDir);

impl Drop for KeptOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.disable_cleanup(true);
            eprintln!("data and logs are kept in {}", self.0.path().display());
        }
    }
}
