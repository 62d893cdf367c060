//! Limits how fast a feed that resumes is read while its sink rejects its writes.
//!
//! Such a feed stays connected only to keep up with new records. An upstream that is replaying its history would instead
//! fill the spool as fast as the node can read, and take that processor time from the flows that work.

use std::time::Duration;

use tenure_document::moment::Moment;

/// The rate that every feed may have. A faster feed fills the default spool within minutes, which is usually before
/// someone has repaired its table.
const MIN_BYTES_PER_SECOND: u64 = 2 * 1024 * 1024;
/// A feed may also be this many times as fast as it was before the failure.
const MAX_SPEEDUP: u64 = 2;
/// The earlier rate is measured over at least this time, because the first batches of a connection are read at once.
const MIN_SAMPLE_PERIOD: Duration = Duration::from_secs(10);
/// A feed can save up its allowance for this long, and use it in a burst.
const BURST_PERIOD: Duration = Duration::from_secs(8);
/// Maximum pause after a large message. The connection must still answer pings.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// A token bucket of bytes.
#[derive(Clone, Copy, Debug)]
pub struct ReadPace {
    bytes_per_second: f64,
    /// The allowance in seconds, which is negative while the reader is ahead.
    allowance: f64,
    at: Moment,
    /// Whether the sink has rejected the flow's latest write. The limit applies only then.
    pub is_refused: bool,
}

impl ReadPace {
    /// Creates the limit for a feed that has delivered `bytes` in the time `lasted`.
    pub fn new(now: Moment, bytes: u64, lasted: Duration) -> ReadPace {
        let earlier = bytes as f64 / lasted.max(MIN_SAMPLE_PERIOD).as_secs_f64();
        let bytes_per_second = (MAX_SPEEDUP as f64 * earlier).max(MIN_BYTES_PER_SECOND as f64);
        ReadPace { bytes_per_second, allowance: BURST_PERIOD.as_secs_f64(), at: now, is_refused: false }
    }

    /// Notes that the reader has read `bytes`, and returns how long it must pause, if at all.
    pub fn pause_after(&mut self, now: Moment, bytes: usize) -> Option<Duration> {
        if !self.is_refused {
            return None;
        }
        let saved = (self.allowance + now.since(self.at).as_secs_f64()).min(BURST_PERIOD.as_secs_f64());
        self.allowance = (saved - bytes as f64 / self.bytes_per_second).max(-MAX_PAUSE.as_secs_f64());
        self.at = now;
        (self.allowance < 0.0).then(|| Duration::from_secs_f64(-self.allowance))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;

    /// Returns the MiB that are read in a minute from an upstream that always has more.
    fn flood(mut pace: ReadPace) -> usize {
        pace.is_refused = true;
        let (mut now, mut read) = (Moment(0), 0);
        while now < Moment(60_000) {
            now = now.after(pace.pause_after(now, MIB).unwrap_or_default());
            read += 1;
        }
        read
    }

    #[test]
    fn a_flood_is_read_at_the_minimum_rate_or_at_twice_its_earlier_one() {
        let after =
            |mib: usize, seconds| flood(ReadPace::new(Moment(0), (mib * MIB) as u64, Duration::from_secs(seconds)));
        assert_eq!([after(0, 100), after(8, 0), after(400, 100)], [2 * 68, 2 * 68, 8 * 68]);
    }

    #[test]
    fn a_flood_is_not_limited_while_the_sink_is_unreachable() {
        assert_eq!(ReadPace::new(Moment(0), 0, Duration::ZERO).pause_after(Moment(0), 1000 * MIB), None);
    }

    #[test]
    fn a_feed_that_keeps_its_rate_never_pauses() {
        let mut pace = ReadPace::new(Moment(0), 2000 * MIB as u64, Duration::from_secs(100));
        pace.is_refused = true;
        assert!((1..600).all(|second| pace.pause_after(Moment(second * 1000), 20 * MIB).is_none()));
    }
}
