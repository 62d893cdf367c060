//! `tenure try` and `tenure init`, run as processes against upstreams on loopback.

mod init;
mod trial;

use std::{fs, process::Command};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::cluster::program;

/// A directory in which commands run, and the environment variables that they get.
struct Workspace {
    directory: TempDir,
    variables: Vec<(&'static str, String)>,
}

struct Run {
    code: i32,
    stdout: String,
    /// Standard output, followed by standard error.
    text: String,
}

impl Workspace {
    fn new() -> Workspace {
        Workspace { directory: TempDir::new().unwrap(), variables: Vec::new() }
    }

    fn with(mut self, name: &'static str, value: &str) -> Workspace {
        self.variables.push((name, value.to_owned()));
        self
    }

    fn write(&self, name: &str, text: impl ToString) {
        fs::write(self.directory.path().join(name), text.to_string()).unwrap();
    }

    fn run(&self, args: &[&str]) -> Run {
        let mut command = Command::new(program());
        command.args(args).current_dir(self.directory.path()).env_remove("TENURE_OUTPUT").env_remove("TENURE_CONFIG");
        let output = command.envs(self.variables.iter().cloned()).output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        let text = format!("{stdout}{}", String::from_utf8(output.stderr).unwrap());
        Run { code: output.status.code().unwrap(), stdout, text }
    }

    /// Saves `document` and tries it.
    fn try_flow(&self, document: impl ToString, args: &[&str]) -> Run {
        self.write("flow.yaml", document);
        self.run(&[&["try", "flow.yaml"], args].concat())
    }
}

impl Run {
    #[track_caller]
    fn expect(&self, code: i32, parts: &[&str]) -> &Run {
        assert_eq!(self.code, code, "{}", self.text);
        for part in parts {
            assert!(self.text.contains(part), "{part:?} is missing from:\n{}", self.text);
        }
        self
    }

    #[track_caller]
    fn expect_none_of(&self, parts: &[&str]) -> &Run {
        for part in parts {
            assert!(!self.text.contains(part), "{part:?} is in:\n{}", self.text);
        }
        self
    }

    #[track_caller]
    fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}:\n{}", self.text))
    }
}

/// Returns one line for each number, with that number as `seq`.
fn records(numbers: std::ops::RangeInclusive<u64>) -> String {
    numbers.map(|seq| format!("{}\n", json!({ "seq": seq }))).collect()
}
