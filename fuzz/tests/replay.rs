//! Every input that is kept, and every one that a fuzzer starts from, given to its target.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    thread,
};

use tenure_fuzz::{TARGETS, Target};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// So many findings are kept at least. None is ever taken away.
const CRASHES_MIN: usize = 9;
/// And so many inputs of the corpus. It is chosen anew each time (`cargo xtask fuzz`), and may need a few fewer then.
const CORPUS_MIN: usize = 600;
/// The stack of a node's threads in a debug build. YAML that is nested to the limit needs more than a test has.
const STACK_BYTES: usize = 8 << 20;

fn on_a_nodes_stack<T: Send + 'static>(work: fn() -> T) -> T {
    thread::Builder::new().stack_size(STACK_BYTES).spawn(work).unwrap().join().unwrap()
}

fn kept(kind: &str, target: &Target) -> Vec<PathBuf> {
    let Ok(dir) = fs::read_dir(Path::new(ROOT).join(kind).join(target.name)) else { return Vec::new() };
    let mut files: Vec<PathBuf> = dir.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

/// Gives how many there are of each target.
fn replay(kind: &str) -> Vec<(&'static str, usize)> {
    let of_target = |target: &'static Target| {
        let files = kept(kind, target);
        for file in &files {
            // If it panics, this is what is told last.
            println!("cargo run -p tenure-fuzz -- {} {}", target.name, file.display());
            target.run(&fs::read(file).unwrap());
        }
        (target.name, files.len())
    };
    TARGETS.iter().map(of_target).collect()
}

fn total(counts: &[(&str, usize)]) -> usize {
    counts.iter().map(|(_, count)| count).sum()
}

#[test]
fn inputs_that_once_crashed_a_target_now_pass() {
    let counts = on_a_nodes_stack(|| replay("crashes"));
    assert!(total(&counts) >= CRASHES_MIN, "what was found is kept: {counts:?}");
}

#[test]
fn every_input_of_the_saved_corpus_passes() {
    let counts = on_a_nodes_stack(|| replay("corpus"));
    assert!(counts.iter().all(|(_, count)| *count > 0), "each target has a corpus: {counts:?}");
    assert!(total(&counts) >= CORPUS_MIN, "none of it is lost: {counts:?}");
}

#[test]
fn no_fuzz_target_panics_on_intact_or_corrupted_seed_inputs() {
    on_a_nodes_stack(run_seeds);
}

fn run_seeds() {
    for target in TARGETS {
        target.run(b"");
        for seed in (target.seeds)() {
            println!("{}: {}", target.name, seed.escape_ascii());
            target.run(&seed);
            // Cut short, and with one bit flipped, at some places all over it.
            for at in (0..seed.len()).step_by(seed.len() / 32 + 1) {
                target.run(&seed[..at]);
                let mut flipped = seed.clone();
                flipped[at] ^= 1 << (at % 8);
                target.run(&flipped);
            }
        }
    }
}

#[test]
fn every_corpus_and_crash_directory_belongs_to_an_existing_target() {
    let names: BTreeSet<&str> = TARGETS.iter().map(|target| target.name).collect();
    assert_eq!(names.len(), TARGETS.len());
    for kind in ["corpus", "crashes"] {
        for entry in fs::read_dir(Path::new(ROOT).join(kind)).unwrap() {
            let entry = entry.unwrap();
            let name = entry.file_name().into_string().unwrap();
            assert!(!entry.path().is_dir() || names.contains(name.as_str()), "{kind}/{name}");
        }
    }
}
