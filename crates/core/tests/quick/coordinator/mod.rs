//! Runs the transcripts in `coordinator/*.txt`: commands in, what happened out.

mod chaos;
mod scale;
mod world;

use world::World;

use crate::golden;

#[test]
fn what_happens_is_what_the_transcripts_say() {
    golden::compare("coordinator", World::new, World::command);
}
