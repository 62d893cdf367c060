//! Defines when a feed's records are produced and what they contain. Both depend only on the feed and the sequence
//! number, so any record can be generated again at any time and nothing needs to be queued.

use std::{io::Write, time::Duration};

use tenure_document::moment::{Moment, Rng};

/// The schedule of one feed. The first record exists from the time `first`, and one more is produced every `period`,
/// whether or not a client is connected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Schedule {
    first_us: u64,
    period_us: u64,
}

impl Schedule {
    /// Creates a schedule of `rate` records per second, with the first record at a random time in the first period.
    pub fn new(rate: f64, rng: &mut Rng) -> Schedule {
        let period = Duration::from_secs_f64(1.0 / rate.clamp(0.000_1, 10_000.0));
        let period_us = period.as_micros() as u64;
        Schedule { first_us: rng.below(period_us), period_us }
    }

    /// Returns the same schedule, counted from `start` instead of from the server's start.
    pub(super) fn starting_at(self, start: Moment) -> Schedule {
        Schedule { first_us: self.first_us + start.0 * 1000, ..self }
    }

    /// Returns the number of records that exist at time `at`. Their sequence numbers are `1..=produced`.
    pub fn produced(&self, at: Moment) -> u64 {
        match (at.0 * 1000).checked_sub(self.first_us) {
            None => 0,
            Some(running) => running / self.period_us + 1,
        }
    }

    /// Returns the first whole millisecond at which record `seq` exists.
    pub fn produced_at(&self, seq: u64) -> Moment {
        let us = self.period_us.saturating_mul(seq.saturating_sub(1)).saturating_add(self.first_us);
        Moment(us.div_ceil(1000))
    }
}

/// Appends record `seq` of a feed as JSON, without a newline. `wall` is the server's start time in Unix milliseconds.
/// The same arguments always produce the same bytes.
pub(super) fn render(feed: &str, seq: u64, produced_at: Moment, wall: u64, out: &mut Vec<u8>) {
    let cents = 5_000 + Rng::from_seed(seq).fork(feed).below(10_000);
    let at = wall + produced_at.0;
    // Writing into memory cannot fail.
    let _done = write!(out, r#"{{"feed":"{feed}","seq":{seq},"at":{at},"price":{}.{:02}}}"#, cents / 100, cents % 100);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedules() -> Vec<Schedule> {
        let mut rng = Rng::from_seed(3);
        [0.5, 1.0, 3.0, 5.0, 7.3, 1000.0].iter().map(|rate| Schedule::new(*rate, &mut rng)).collect()
    }

    #[test]
    fn a_record_is_produced_at_its_scheduled_time_and_not_earlier() {
        for schedule in schedules() {
            for seq in 1..200 {
                let produced_at = schedule.produced_at(seq);
                assert!(schedule.produced(produced_at) >= seq, "{schedule:?} {seq}");
                assert!(produced_at.0 == 0 || schedule.produced(Moment(produced_at.0 - 1)) < seq, "{schedule:?} {seq}");
            }
        }
    }

    #[test]
    fn a_feed_produces_records_at_its_configured_rate_over_an_hour() {
        let schedule = Schedule::new(5.0, &mut Rng::from_seed(1));
        let hour = Moment(3_600_000);
        assert!(schedule.produced(hour).abs_diff(18_000) <= 1, "{}", schedule.produced(hour));
    }

    #[test]
    fn feeds_produce_their_first_records_at_staggered_times() {
        let mut rng = Rng::from_seed(9);
        let births: Vec<u64> = (0..100).map(|_| Schedule::new(5.0, &mut rng).produced_at(1).0).collect();
        assert!(births.iter().all(|ms| *ms <= 200));
        assert!(births.iter().collect::<std::collections::BTreeSet<_>>().len() > 30);
    }

    #[test]
    fn a_record_is_rendered_deterministically_as_json() {
        let make = || {
            let mut out = Vec::new();
            render("f001", 42, Moment(8_300), 1_000_000, &mut out);
            out
        };
        assert_eq!(make(), make());
        let value: serde_json::Value = serde_json::from_slice(&make()).unwrap();
        assert_eq!((&value["feed"], &value["seq"], &value["at"]), (&"f001".into(), &42.into(), &1_008_300.into()));
        assert!(value["price"].is_number());
    }
}
