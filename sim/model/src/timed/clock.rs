//! Clocks that drift by no more than the tolerated rate error.

use std::{fmt, time::Duration};

use tenure_control::session::Timing;

/// How much true time passes in one step.
pub const STEP: Duration = Duration::from_secs(1);

/// The speed of a clock during one step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rate {
    /// As slow as [`Timing::rate_error_permille`] allows.
    Slow,
    /// No drift.
    Right,
    /// As fast as [`Timing::rate_error_permille`] allows.
    Fast,
}

/// All clock rates.
pub const RATES: [Rate; 3] = [Rate::Slow, Rate::Right, Rate::Fast];

/// A fraction of a step, equal to `is / of`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub(super) of: u64,
    pub(super) is: u64,
}

impl Part {
    pub(super) const WHOLE: Part = Part { of: 1, is: 1 };
}

impl Rate {
    /// Returns how far the clock advances during a fraction of a step, rounded down to whole milliseconds.
    pub(super) fn of(self, part: Part, timing: &Timing) -> u64 {
        self.of_a_step(timing) * part.is / part.of
    }

    /// Returns how far the clock advances during one step, in milliseconds.
    pub fn of_a_step(self, timing: &Timing) -> u64 {
        let (step, error) = (STEP.as_millis() as u64, u64::from(timing.rate_error_permille));
        match self {
            Rate::Slow => step * (1000 - error) / 1000,
            Rate::Right => step,
            Rate::Fast => step * (1000 + error) / 1000,
        }
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Rate::Slow => "slow",
            Rate::Right => "right",
            Rate::Fast => "fast",
        })
    }
}
