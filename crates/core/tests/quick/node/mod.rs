//! Tells the node machine's stories in `node/*.txt`: lines that start with `> ` are commands (all
//! of them are listed in `node/harness.rs`), indented lines are what the node asked of the world, the
//! rest is prose. `UPDATE=1 cargo test` writes what happened into the files instead of comparing.

mod harness;

use harness::Harness;

use crate::golden;

#[test]
fn a_node_does_what_its_stories_say() {
    golden::compare("node", Harness::default, |harness, command| {
        harness.obey(command);
        harness.take_said()
    });
}
