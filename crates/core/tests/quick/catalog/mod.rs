//! Runs the transcripts in `catalog/*.txt`: what a source answers and people do, and what the reconciler writes.

mod world;

use crate::golden;

#[test]
fn what_a_catalog_does_is_what_the_transcripts_say() {
    golden::compare("catalog", world::World::new, world::World::command);
}
