//! Runs the node state machine's transcripts in `node/*.txt`. Lines that start with `> ` are commands
//! (`node/harness.rs` lists them all), indented lines are the node's expected effects, and all other lines are
//! comments. `UPDATE=1 cargo test` writes the actual output into the files instead of comparing it.

mod harness;
mod leftovers;

use harness::Harness;

use crate::golden;

#[test]
fn node_behaviour_matches_the_golden_transcripts() {
    golden::compare("node", Harness::default, |harness, command| {
        harness.execute(command);
        harness.take_output()
    });
}
