//! Runs the transcripts in `catalog/*.txt`. Each one scripts a row source and a user's actions, and records what the
//! reconciler writes.

mod world;

use crate::golden;

#[test]
fn what_a_catalog_does_is_what_the_transcripts_say() {
    golden::compare("catalog", world::World::new, world::World::command);
}
