//! Runs the transcripts in `coordinator/*.txt`, which list commands and their expected output.

mod chaos;
mod continuity;
mod incremental;
mod scale;
mod work;
mod world;

use world::World;

use crate::golden;

#[test]
fn coordinator_behaviour_matches_the_golden_transcripts() {
    golden::compare("coordinator", World::new, World::command);
}
