//! Finds and runs the command-line programs that come with a server.

use std::{
    io::{Seek, Write},
    process::Command,
};

/// Returns the path of `program` in the directory that `variable` names, which `cargo xtask TASK` installs.
pub(crate) fn installed(variable: &str, task: &str, program: &str) -> String {
    let dir = std::env::var(variable).unwrap_or_else(|_| panic!("{variable} is not set; run `cargo xtask {task}`"));
    format!("{dir}/{program}")
}

/// Runs `command` with `input`. Returns its output without the last line break, or else its error output.
pub(crate) fn run(command: &mut Command, input: &str) -> Result<String, String> {
    let mut file = tempfile::tempfile().expect("a temporary file");
    file.write_all(input.as_bytes()).and_then(|()| file.rewind()).expect("writing a temporary file");
    let output = command.stdin(file).output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    let [text, error] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    if output.status.success() {
        Ok(text.strip_suffix('\n').unwrap_or(&text).to_owned())
    } else {
        Err(format!("{error}{text}"))
    }
}
