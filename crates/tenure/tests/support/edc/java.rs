//! Runs Java programs from a class path that an environment variable names.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::Child,
    time::{Duration, Instant},
};

use super::sandbox;

/// Options that halve the CPU time of a short run. A JVM whose speed is measured must not use them.
pub(crate) const FRUGAL: &[&str] = &["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xshare:auto"];
/// Maximum time for an EDC runtime to start. It is generous because test machines are busy.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(180);

/// A running Java program. Dropping it kills the process.
pub(crate) struct Jvm {
    child: Child,
    log: PathBuf,
}

/// Returns the class path in an environment variable. `command` is the command that sets the variable.
pub(crate) fn class_path(variable: &str, command: &str) -> String {
    env::var(variable)
        .unwrap_or_else(|_| panic!("{variable} is not set; run `{command}`, which provides this class path"))
}

impl Jvm {
    /// Runs `java` with the given arguments, and writes its output to a new file at `log`.
    pub(crate) fn start(log: &Path, arguments: &[&str]) -> Jvm {
        let file = File::create(log).expect("the log");
        let mut command = sandbox::child("java");
        command.args(arguments).stdout(file.try_clone().expect("the log")).stderr(file);
        Jvm { child: command.spawn().expect("setpriv runs"), log: log.to_owned() }
    }

    /// Starts an EDC runtime with the given settings, which are lines of a properties file. Returns once it is ready.
    pub(crate) async fn edc(log: &Path, options: &[&str], class_path: &str, settings: &str) -> Jvm {
        let file = log.with_extension("properties");
        fs::write(&file, settings).expect("the settings are written");
        let config = format!("-Dedc.fs.config={}", file.display());
        let rest = [&*config, "-cp", class_path, "org.eclipse.edc.boot.system.runtime.BaseRuntime"];
        let (mut jvm, start) = (Jvm::start(log, &[options, &rest].concat()), Instant::now());
        // The readiness route answers before all other routes exist, so wait for the log line instead.
        while !jvm.output().lines().any(|line| line.contains(" Runtime ") && line.contains(" ready")) {
            assert!(!jvm.has_exited() && start.elapsed() < STARTUP_TIMEOUT, "EDC did not start:\n{}", jvm.output());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        jvm
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("the status of the process").is_some()
    }

    pub(crate) fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).expect("the log")).into_owned()
    }

    pub(crate) fn kill(&mut self) {
        let _gone = self.child.kill().and_then(|()| self.child.wait());
    }
}

impl Drop for Jvm {
    fn drop(&mut self) {
        self.kill();
    }
}
