//! Tells the node machine's stories in `node/*.txt`: lines that start with `> ` are commands (all
//! of them are listed in `node/desk.rs`), indented lines are what the node asked of the world, the
//! rest is prose. `UPDATE=1 cargo test` writes what happened into the files instead of comparing.

#[path = "node/desk.rs"]
mod desk;
mod golden;

use desk::Desk;

#[test]
fn a_node_does_what_its_stories_say() {
    golden::compare("node", Desk::default, |desk, command| {
        desk.obey(command);
        desk.take_said()
    });
}
