//! The simulation's true time, and the inexact machine clocks that simulated processes read instead.

use std::{fmt, time::Duration};

use tenure_document::moment::Moment;
use tenure_flow_rules::gap::SinkTime;

/// Microseconds since the simulation began.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Time(pub u64);

impl Time {
    /// Returns the time that is `span` later.
    #[must_use]
    pub fn after(self, span: Duration) -> Time {
        Time(self.0 + span.as_micros() as u64)
    }

    /// Returns the time since `earlier`, or zero if `earlier` is in the future.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }

    /// Returns this time as a database's clock shows it. The clocks of the databases are exact.
    pub fn on_sink_clock(self) -> SinkTime {
        (self.0 / 1000) as SinkTime
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>4}.{:06}", self.0 / 1_000_000, self.0 % 1_000_000)
    }
}

/// One machine's boot-time clock, with its own starting value and rate. The clock can jump forward, as after a suspend,
/// and can stop, as when a hypervisor pauses the machine.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    began: u64,
    ppm: i64,
    shifted: i64,
    /// The last value that a process has read, in milliseconds. Later reads never return less.
    shown: u64,
    /// The state of the RNG that decides which reads advance the clock by a millisecond.
    looks: u64,
}

/// The maximum drift of a correct clock, in parts per million. The rates of two such clocks differ by less than Tenure
/// tolerates.
pub const PROMISED_PPM: u64 = 9_000;

/// The maximum number of milliseconds by which simulated processing time can put a clock ahead of the executor.
const WORK_MAX: u64 = 3;

impl Clock {
    /// Creates a clock that starts at `began` milliseconds, and runs fast by `ppm` parts per million.
    pub fn new(began: u64, ppm: i64) -> Clock {
        Clock { began: began * 1000, ppm, shifted: 0, shown: 0, looks: began }
    }

    /// Returns true if the clock's drift is within [`PROMISED_PPM`].
    pub fn keeps_the_promise(&self) -> bool {
        self.ppm.unsigned_abs() <= PROMISED_PPM
    }

    /// Returns the clock's value at the given true time.
    pub fn at(&self, time: Time) -> Moment {
        let ran = time.0 as i64 + time.0 as i64 / 1_000_000 * self.ppm;
        Moment((self.began as i64 + ran + self.shifted).max(0) as u64 / 1000)
    }

    /// Reads the clock on behalf of a process. Real computation takes time, but the executor's time does not advance
    /// while a task runs. To model that, one in sixteen reads advances the clock by a millisecond.
    pub fn look(&mut self, time: Time) -> Moment {
        // Knuth's linear congruential generator for 64 bits; its upper bits are good enough.
        self.looks = self.looks.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let worked = u64::from(self.looks >> 60 == 0);
        let now = self.at(time).0;
        self.shown = (self.shown.max(now) + worked).min(self.shown.max(now + WORK_MAX));
        Moment(self.shown)
    }

    /// Converts a duration on this clock to true time.
    pub fn truly(&self, span: Duration) -> Duration {
        let micros = span.as_micros() as i64;
        Duration::from_micros((micros - micros / 1000 * self.ppm / 1000).max(0) as u64)
    }

    /// Moves the clock forward.
    pub fn shift(&mut self, micros: i64) {
        self.shifted += micros;
    }

    /// Accounts for a pause of the machine that lasted `micros` microseconds and ends at `now`. If a process has read
    /// the clock during the pause, the clock is not set back below the value that was read. Otherwise, the clock would
    /// appear to be stopped from now on.
    pub fn stood(&mut self, micros: u64, now: Time) {
        let unseen = self.at(now).0.saturating_sub(self.shown) * 1000;
        self.shifted -= micros.min(unseen) as i64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_reads_advance_the_clock_monotonically() {
        let mut clock = Clock::new(1000, 0);
        let looks: Vec<u64> = (0..2_000).map(|n| clock.look(Time(n / 500 * 2_000)).0 - 1000).collect();
        assert!(looks.is_sorted());
        assert_eq!((looks[0], looks[499]), (0, 3));
        assert_eq!((looks[500], looks[999]), (3, 5));
        assert_eq!(looks[1999], 9);
    }

    #[test]
    fn a_clock_advances_immediately_after_a_freeze_ends() {
        let times = [0, 30_000_000, 30_100_000].map(Time);
        let mut clock = Clock::new(1000, 0);
        let before = clock.look(times[0]);
        clock.stood(25_000_000, times[1]);
        assert_eq!(clock.look(times[1]).since(before).as_secs(), 5);
        let mut clock = Clock::new(1000, 0);
        clock.look(times[0]);
        let seen = clock.look(times[1]);
        clock.stood(25_000_000, times[1]);
        assert!(clock.look(times[2]).since(seen).as_millis() >= 97);
    }

    #[test]
    fn a_fast_clock_runs_ahead_and_its_timers_expire_sooner() {
        let fast = Clock::new(1000, 10_000);
        assert_eq!(fast.at(Time(100_000_000)), Moment(1000 + 101_000));
        assert_eq!(fast.truly(Duration::from_secs(100)), Duration::from_secs(99));
    }
}
