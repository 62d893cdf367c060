//! What is done to a cluster, and when: faults drawn from the seed.

use std::fmt;

use crate::{clock::Time, dice::Dice};

/// Each range of this many seeds has its own kind of run. The first range has the standard runs.
pub const SEEDS_PER_KIND: u64 = 1_000_000;

/// The kinds of faults of a simulation.
pub trait Kind: Copy + PartialEq + fmt::Debug + 'static {
    /// Every kind.
    const ALL: &'static [Self];

    /// What it is called where faults are counted.
    fn name(self) -> String {
        format!("{self:?}")
    }
}

/// A fault as it was drawn, with the dice that decide what it does.
#[derive(Clone, Debug)]
pub struct Drawn {
    at: Time,
    /// Its kind, by its place among all of them.
    kind: usize,
    dice: Dice,
}

/// The faults of one run. Each run has some kinds only: what one kind hides, its absence shows.
pub struct Chaos<F> {
    kinds: Vec<F>,
    next: Time,
    mean_ms: u64,
    dice: Dice,
    drawn: Vec<Drawn>,
    /// What was drawn in an earlier run, and is to happen again; the earliest is last.
    again: Option<Vec<Drawn>>,
}

impl<F: Kind> Chaos<F> {
    /// Faults drawn from the seed; or else these, at the same times and with the same dice.
    pub fn new(seed: u64, again: Option<Vec<Drawn>>) -> Chaos<F> {
        let mut dice = Dice::new(seed, "chaos");
        let kinds = F::ALL.iter().filter(|_| dice.chance(60)).copied().collect();
        let mean_ms = dice.pick(&[250, 500, 1_000]).unwrap_or(500);
        let again = again.map(|faults| faults.into_iter().rev().collect());
        Chaos { kinds, next: Time::default(), mean_ms, dice, drawn: Vec::new(), again }
    }

    /// Draws only these kinds of faults from now on, at this mean interval.
    pub fn focus_on(&mut self, kinds: &[F], mean_ms: u64) {
        (self.kinds, self.mean_ms) = (kinds.to_vec(), mean_ms);
    }

    /// No fault before that.
    pub fn rest_until(&mut self, next: Time) {
        self.next = next;
    }

    /// The next fault of these kinds, if it is time for one, with its dice; [`Chaos::rolled`] takes them back.
    pub fn due(&mut self, now: Time, kinds: &[F]) -> Option<(F, Dice)> {
        if let Some(again) = &mut self.again {
            return again.pop_if(|drawn| drawn.at <= now).map(|drawn| (F::ALL[drawn.kind], drawn.dice));
        }
        if now < self.next {
            return None;
        }
        self.next = now.plus_ms(self.dice.between(1, self.mean_ms * 2));
        let kinds: Vec<F> = self.kinds.iter().filter(|kind| kinds.contains(kind)).copied().collect();
        let fault = self.dice.pick(&kinds)?;
        Some((fault, self.draws(fault, now)))
    }

    /// The dice of a fault that had to wait; none if all is to be as in an earlier run, which knows how long it waited.
    pub fn waited(&mut self, fault: F, now: Time) -> Option<Dice> {
        self.again.is_none().then(|| self.draws(fault, now))
    }

    /// What is left of a fault's dice decides about the next ones.
    pub fn rolled(&mut self, dice: Dice) {
        self.dice = dice;
    }

    /// All that was drawn.
    pub fn drawn(self) -> Vec<Drawn> {
        self.drawn
    }

    fn draws(&mut self, fault: F, now: Time) -> Dice {
        let kind = F::ALL.iter().position(|kind| *kind == fault).expect("all kinds are listed");
        self.drawn.push(Drawn { at: now, kind, dice: self.dice.clone() });
        self.dice.clone()
    }
}
