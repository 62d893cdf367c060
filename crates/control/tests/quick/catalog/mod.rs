//! Runs the transcripts in `catalog/*.txt`. Each one scripts a row source and a user's actions, and records what the
//! reconciler writes.

mod world;

use crate::golden;

#[test]
fn catalog_behaviour_matches_the_golden_transcripts() {
    golden::compare("catalog", world::World::new, world::World::command);
}
