//! The regression seeds, and a sample of each kind of run. `cargo xtask sim` runs many more.

use std::process::Command;

fn passes(arguments: &[&str]) {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_tenure-sim"));
    let output =
        simulator.args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("the simulator starts");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "tenure-sim {}:\n{printed}", arguments.join(" "));
}

#[test]
fn a_seed_gives_the_same_run_twice() {
    passes(&["twice", "--seeds", "0..2"]);
}

#[test]
fn every_seed_that_ever_failed_passes() {
    passes(&["run", "--no-shrink", "--file", "seeds.txt", "--seeds", "0..10"]);
}

#[test]
fn seeds_with_a_catalog_pass() {
    passes(&["run", "--no-shrink", "--seeds", "1000000..1000004"]);
}

#[test]
fn seeds_with_transfers_pass() {
    passes(&["run", "--no-shrink", "--seeds", "2000000..2000004"]);
}
