//! A server that a test describes in files of its own, such as a script or a configuration.

use crate::daemon::Daemon;

/// A running server. It exits when this value is dropped or the test process dies.
#[derive(Debug)]
pub struct ScriptedServer(Daemon);

impl ScriptedServer {
    /// Writes `files`, each with its name, into a new directory. Runs the command there, and waits until its output
    /// contains `ready`.
    pub fn start(name: &'static str, files: &[(&str, &str)], command_line: &[&str], ready: &str) -> ScriptedServer {
        let daemon = Daemon::new(name, command_line);
        files.iter().for_each(|(name, content)| daemon.write(name, content));
        daemon.spawn();
        daemon.wait_for_log(ready);
        ScriptedServer(daemon)
    }

    /// Writes a file into the server's directory.
    pub fn write(&self, name: &str, content: &str) {
        self.0.write(name, content);
    }

    /// Returns the server's output.
    pub fn log(&self) -> String {
        self.0.log()
    }
}
