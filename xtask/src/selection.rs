//! Which tests there are. cargo builds a dependency with the features that the selected packages want, so
//! a change of the selection builds half of the tree anew: the workspace is selected every time, and
//! tests are chosen by name.

use std::{fs, path::Path};

use crate::{
    lanes::TestFile,
    steps::{Failed, root},
};

/// Where the process tests are: each fills the machine.
const PROCESSES: &str = "crates/tenure";
/// Everything else that has tests of its own.
const PARTS: &[&str] = &[
    "crates/aws",
    "crates/core",
    "crates/store",
    "crates/store-embedded",
    "crates/store-journal",
    "crates/connect",
    "crates/fleet",
    "crates/testbed",
    "sim",
    "sim/directors",
    "sim/embedded",
    "sim/journal",
    "sim/model",
    "chaos",
    "fuzz",
    "xtask",
];

/// The programs that have tests of their own.
pub(crate) const PROGRAMS: &[&str] = &["tenure-chaos", "xtask"];

/// They judge how long a feed had no reader, to the tenth of a second, so they have the machine to themselves.
const MEASURING: &[&str] = &["busy", "demo", "drain", "failover", "join"];

/// How each process test is run: each of its tests fills a part of the machine.
const ONE_BY_ONE: &[&str] = &["--test-threads=1", "--nocapture"];

/// The test files that measure, and all others, but for those whose names end in one of these.
pub(crate) fn test_files(left_out: &[&str]) -> Result<(Vec<TestFile>, Vec<TestFile>), Failed> {
    let mut parts = Vec::new();
    for part in PARTS {
        parts.extend(tests_of(part)?);
    }
    // `cargo test` runs all files of a name.
    parts.sort();
    parts.dedup();
    let processes = tests_of(PROCESSES)?.into_iter().map(|name| TestFile { name, harness: ONE_BY_ONE });
    let (measuring, mut others): (Vec<_>, Vec<_>) = processes.partition(|file| MEASURING.contains(&file.name.as_str()));
    // Last, because the longest are among the processes.
    let harness: &[&str] = if left_out.contains(&"mongodb") { &["--skip", "mongodb::"] } else { &[] };
    others.extend(parts.into_iter().map(|name| TestFile { name, harness }));
    others.retain(|file| !left_out.iter().any(|server| file.name.ends_with(server)));
    Ok((measuring, others))
}

/// A file in `tests`, or a directory with a `main.rs`, is a test.
fn tests_of(part: &str) -> Result<Vec<String>, Failed> {
    let dir = Path::new(root()).join(part).join("tests");
    if !dir.is_dir() {
        return Ok(Vec::new());
    }
    let broken = |error: std::io::Error| Failed(format!("{}: {error}", dir.display()));
    let mut names = Vec::new();
    for entry in fs::read_dir(&dir).map_err(broken)? {
        let path = entry.map_err(broken)?.path();
        if path.extension().is_some_and(|ext| ext == "rs") || path.join("main.rs").is_file() {
            names.extend(path.file_stem().map(|name| name.to_string_lossy().into_owned()));
        }
    }
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_program_that_has_tests_is_known() {
        for part in PARTS.iter().chain([&PROCESSES]) {
            let dir = Path::new(root()).join(part);
            let manifest = fs::read_to_string(dir.join("Cargo.toml")).unwrap();
            let name = manifest.lines().find_map(|line| line.strip_prefix("name = ")).unwrap().trim_matches('"');
            let has_tests = dir.join("src/main.rs").is_file() && !manifest.contains("\ntest = false\n");
            assert_eq!(has_tests, PROGRAMS.contains(&name), "{name}");
        }
    }

    #[test]
    fn every_member_that_has_tests_is_known_and_no_name_is_both_a_process_and_a_part() {
        let manifest = fs::read_to_string(Path::new(root()).join("Cargo.toml")).unwrap();
        let members = manifest.lines().find_map(|line| line.strip_prefix("members = [")).unwrap();
        let members: BTreeSet<&str> = members.trim_end_matches(']').split(", ").map(|m| m.trim_matches('"')).collect();
        let known: BTreeSet<&str> = PARTS.iter().copied().chain([PROCESSES]).collect();
        assert_eq!(members, known);
        let (measuring, others) = test_files(&[]).unwrap();
        assert_eq!(measuring.len(), MEASURING.len());
        let names: Vec<&str> = measuring.iter().chain(&others).map(|file| file.name.as_str()).collect();
        assert!(names.contains(&"failover") && names.contains(&"tidy"));
        let both: Vec<&&str> = names.iter().filter(|name| names.iter().filter(|it| it == name).count() > 1).collect();
        assert!(both.is_empty(), "{both:?}");
    }
}
