//! Notices that the machine was paused together with its monotonic clock, as a hypervisor can do.
//!
//! After such a pause, the node's session seems valid although it may have expired. Only the wall clock shows the pause.

use std::time::Duration;

use tenure_document::moment::Moment;

/// The wall clock must gain at least this much between two observations.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// After this time, the node has renewed its session or has learned that it has expired.
const DOUBT_PERIOD: Duration = Duration::from_secs(60);

/// Compares the monotonic clock with the wall clock. It needs an observation every few seconds.
#[derive(Default, Debug)]
pub struct PauseDetector {
    last: Option<(Moment, i64)>,
    noticed: Option<Moment>,
}

impl PauseDetector {
    /// Notes the time on both clocks. Returns true if the machine may have been paused recently.
    pub fn observe(&mut self, now: Moment, unix_micros: i64) -> bool {
        if let Some((then, unix_then)) = self.last.replace((now, unix_micros)) {
            let wall_time = Duration::from_micros(unix_micros.saturating_sub(unix_then).try_into().unwrap_or(0));
            if wall_time >= now.since(then) + MIN_PAUSE {
                self.noticed = Some(now);
            }
        }
        self.noticed.is_some_and(|noticed| now.since(noticed) < DOUBT_PERIOD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes pairs of milliseconds on the monotonic clock and the wall clock.
    fn observe<const N: usize>(times: [(u64, i64); N]) -> [bool; N] {
        let mut detector = PauseDetector::default();
        times.map(|(now, wall)| detector.observe(Moment(now), wall * 1000))
    }

    #[test]
    fn a_forward_jump_of_the_wall_clock_is_reported_as_a_machine_pause() {
        let times = [(0, 5_000), (250, 24_000), (60_249, 83_999), (60_250, 84_000)];
        assert_eq!(observe(times), [false, true, true, false]);
    }

    #[test]
    fn a_frozen_process_or_a_clock_correction_is_not_reported_as_a_machine_pause() {
        assert_eq!(observe([(0, 5_000), (19_000, 24_000), (19_250, 25_200), (19_500, 1_000)]), [false; 4]);
    }
}
