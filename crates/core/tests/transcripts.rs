//! Runs the transcripts in `transcripts/*.txt`: commands in, what happened out.

#[path = "transcripts/chaos.rs"]
mod chaos;
#[path = "transcripts/scale.rs"]
mod scale;
#[path = "transcripts/world.rs"]
mod world;

mod golden;

use world::World;

#[test]
fn what_happens_is_what_the_transcripts_say() {
    golden::compare("transcripts", World::new, World::command);
}
