//! The regression seeds, and a sample of each kind of run. `cargo xtask sim` runs many more.

use std::process::Command;

use tenure_testbed::size::size;

/// Returns a range for `--seeds` that starts at `first`. It has one seed, or `full` seeds in the long test tier.
fn sample(first: usize, full: usize) -> String {
    format!("{first}..{}", first + size(1, full))
}

fn passes(arguments: &[&str]) {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_tenure-sim"));
    let output =
        simulator.args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output().expect("the simulator starts");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "tenure-sim {}:\n{printed}", arguments.join(" "));
}

#[test]
fn a_seed_gives_the_same_run_twice() {
    passes(&["twice", "--seeds", &sample(0, 2)]);
}

#[test]
fn every_seed_that_ever_failed_passes() {
    passes(&["run", "--no-shrink", "--file", "seeds.txt", "--seeds", &sample(0, 10)]);
}

#[test]
fn simulations_with_a_catalog_violate_no_invariant() {
    passes(&["run", "--no-shrink", "--seeds", &sample(1_000_000, 4)]);
}

#[test]
fn a_simulation_that_changes_a_catalogs_template_violates_no_invariant() {
    passes(&["run", "--no-shrink", "--seeds", "1000008..1000009"]);
}

#[test]
fn simulations_with_transfers_violate_no_invariant() {
    passes(&["run", "--no-shrink", "--seeds", &sample(2_000_000, 4)]);
}

#[test]
fn simulations_with_gateways_violate_no_invariant() {
    passes(&["run", "--no-shrink", "--seeds", &format!("9000000..{}", 9_000_000 + size(4, 100))]);
}

#[test]
fn simulations_with_faulty_nodes_violate_no_invariant() {
    passes(&["run", "--no-shrink", "--seeds", &sample(3_000_000, 4)]);
}

#[test]
fn simulations_with_replays_seeks_and_gaps_violate_no_invariant() {
    passes(&["run", "--no-shrink", "--seeds", &sample(4_000_000, 4)]);
}

#[test]
fn simulations_with_takeovers_of_packed_flows_violate_no_invariant() {
    passes(&["run", "--no-shrink", "--seeds", "6000008..6000010"]);
}

#[test]
fn simulations_with_acknowledgements_violate_no_invariant() {
    passes(&["run", "--no-shrink", "--seeds", &sample(5_000_000, 4)]);
}

/// Ten consecutive seeds cover every variant of these runs.
#[test]
fn simulations_with_live_feeds_violate_no_invariant() {
    passes(&["run", "--no-shrink", "--seeds", &format!("7000000..{}", 7_000_000 + size(10, 100))]);
}

#[test]
fn a_simulation_with_live_feeds_is_deterministic() {
    passes(&["twice", "--seeds", &sample(7_000_009, 10)]);
}

/// Ten consecutive seeds cover every variant of these runs.
#[test]
fn simulations_with_standby_or_overlapping_connections_violate_no_invariant() {
    passes(&["run", "--no-shrink", "--seeds", &format!("8000000..{}", 8_000_000 + size(10, 100))]);
}

#[test]
fn a_simulation_with_standby_or_overlapping_connections_is_deterministic() {
    passes(&["twice", "--seeds", &sample(8_000_009, 10)]);
}

/// Five consecutive seeds cover every variant of these runs.
#[test]
fn simulations_with_database_failovers_violate_no_invariant() {
    passes(&["run", "--no-shrink", "--seeds", &format!("10000000..{}", 10_000_000 + size(5, 100))]);
}

/// The seeds that end in 5 have packed commits.
#[test]
fn simulations_with_odd_upstreams_lost_fences_and_lost_nodes_violate_no_invariant() {
    for first in (11_000_005..12_800_000).step_by(100_000) {
        passes(&["run", "--no-shrink", "--seeds", &format!("{first}..{}", first + size(1, 20))]);
    }
}
