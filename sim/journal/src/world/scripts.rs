//! Scripted faults, for situations that random faults produce in only one of hundreds of runs.

use tenure_sim_embedded::{
    chaos::{Chaos, SEEDS_PER_KIND},
    clock::Time,
};

use super::{CHAOS_MS, Mishap, World};
use crate::{fault::Fault, server::SILENCE_MS, wall::Wall};

/// The time that a server has to remove a stray entry, which takes about ten requests.
const STRAY_TIMEOUT_MS: u64 = 400;

impl World {
    /// Replaces the random faults with a script, if the seed has one.
    pub(super) fn play_script(&mut self, seed: u64, chaos: &mut Chaos<Fault>) {
        let script = match seed / SEEDS_PER_KIND {
            1 => World::play_two_losses,
            2 => World::play_stalled_bootstrap,
            _ => return,
        };
        chaos.rest_until(Time::default().plus_ms(CHAOS_MS));
        self.planned.clear();
        script(self);
    }

    /// The database loses commits, and the first server is cut off during the waiting period. The other servers resume,
    /// and the database loses their commits too before the first server reaches it again.
    fn play_two_losses(&mut self) {
        let copied = Time::default().plus_ms(self.dice.between(2_000, 4_000));
        let first_loss = copied.plus_ms(500);
        let second_loss = first_loss.plus_ms(SILENCE_MS + self.dice.between(300, 900));
        self.planned.push((copied, 0, Mishap::GoBack, first_loss));
        if self.dice.chance(50) {
            // The first server is away only briefly. The log then has a new record of a loss in place of the old one.
            self.planned.push((copied, 0, Mishap::GoBack, second_loss));
            self.planned.push((first_loss.plus_ms(SILENCE_MS - 100), 0, Mishap::CutOff, second_loss.plus_ms(100)));
        } else {
            // The first server finds the log unchanged, because the others cannot record the second loss yet.
            let cut_off = first_loss.plus_ms(1_000);
            self.planned.extend([Mishap::GoBack, Mishap::CutOff].map(|mishap| (cut_off, 0, mishap, second_loss)));
            let others = 1..self.servers.len();
            self.planned.extend(others.map(|index| (second_loss, index, Mishap::CutOff, second_loss.plus_ms(1_000))));
        }
        // The wall clocks are corrected between the recoveries, so the second recovery cannot rely on them.
        self.servers.iter_mut().for_each(|server| server.wall = Wall::Off(60));
        self.step_until(second_loss.ms(), |_| false);
        self.servers.iter_mut().for_each(|server| server.wall = Wall::Off(0));
    }

    /// The first server finds the log empty and then stalls, while the others bootstrap the cluster and trim the log.
    fn play_stalled_bootstrap(&mut self) {
        self.snapshot_every = 20;
        self.servers[0].back_at = Some(Time::default());
        let stalled = Time(self.step_us * self.dice.between(2, 8));
        let resumed = stalled.plus_ms(self.dice.between(6_000, 12_000));
        self.planned.push((stalled, 0, Mishap::Pause, resumed));
        self.step_until(resumed.ms() + STRAY_TIMEOUT_MS, |_| false);
        if self.database.has_stray_entry() {
            self.recorder.find("strays", "a second bootstrap entry is still in the trimmed log".to_owned());
        }
    }
}
