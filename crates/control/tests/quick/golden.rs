//! Runs golden transcripts. In a transcript, lines that start with `> ` are commands, indented lines are the expected
//! output, and all other lines are comments. `UPDATE=1 cargo test` writes the actual output into the files instead of
//! comparing it.

use std::{fmt::Write as _, fs, path::Path};

/// Runs one transcript, and returns it with the expected output replaced by the actual output.
fn run(transcript: &str, mut perform: impl FnMut(&str) -> Vec<String>) -> String {
    let mut out = String::new();
    for line in transcript.lines().filter(|line| !line.starts_with("  ")) {
        writeln!(out, "{line}").unwrap();
        if let Some(command) = line.strip_prefix("> ") {
            for output in perform(command) {
                writeln!(out, "  {output}").unwrap();
            }
        }
    }
    out
}

/// Runs each transcript in a directory against a fresh simulation, and compares the actual output with the expected
/// output.
pub(crate) fn compare<W>(dir: &str, new: fn() -> W, perform: fn(&mut W, &str) -> Vec<String>) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/quick").join(dir);
    let mut mismatches = Vec::new();
    let mut files: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|ext| ext == "txt"));
    files.sort();
    assert!(!files.is_empty());
    for path in files {
        let expected = fs::read_to_string(&path).unwrap();
        let mut world = new();
        let actual = run(&expected, |command| perform(&mut world, command));
        if std::env::var_os("UPDATE").is_some() {
            fs::write(&path, actual).unwrap();
        } else if let Some((line, (a, b))) = expected.lines().zip(actual.lines()).enumerate().find(|(_, (a, b))| a != b)
        {
            mismatches.push(format!("{}:{}:\n  expected: {a}\n  actual:   {b}", path.display(), line + 1));
        } else if expected.lines().count() != actual.lines().count() {
            mismatches.push(format!("{}: the expected and the actual output differ in length", path.display()));
        }
    }
    assert!(
        mismatches.is_empty(),
        "transcripts differ; run again with UPDATE=1 if the new output is correct:\n{}",
        mismatches.join("\n")
    );
}
