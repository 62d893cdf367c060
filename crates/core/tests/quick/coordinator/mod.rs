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
fn what_happens_is_what_the_transcripts_say() {
    golden::compare("coordinator", World::new, World::command);
}
