//! Computes a flow's availability from its gaps.

use super::{Gap, GapKind, SinkTime};

/// How a flow spent a period of time. All values are in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Uptime {
    /// The time during which the flow was meant to run.
    pub expected_ms: u64,
    /// The part of `expected_ms` during which the flow was interrupted by a failure.
    pub failed_ms: u64,
    /// The part of `expected_ms` during which the flow was being moved, updated or restarted.
    pub planned_ms: u64,
}

impl Uptime {
    /// Measures the period from `from` to `to`. `gaps` are the gaps of one flow, ordered by key. `from` must not be
    /// earlier than the start of the flow's oldest stored gap, because nothing is known about the time before it.
    ///
    /// An open gap lasts until the next gap starts, or else until `to`.
    pub fn of(gaps: &[Gap], from: SinkTime, to: SinkTime) -> Uptime {
        let mut uptime = Uptime { expected_ms: (to - from).max(0) as u64, ..Uptime::default() };
        let mut counted_until = from;
        for (at, gap) in gaps.iter().enumerate() {
            let end = gap.ended_at.or(gaps.get(at + 1).map(|next| next.started_at)).unwrap_or(to).min(to);
            let length = (end - gap.started_at.max(counted_until)).max(0) as u64;
            counted_until = counted_until.max(end);
            match gap.kind {
                GapKind::Failure => uptime.failed_ms += length,
                GapKind::Planned => uptime.planned_ms += length,
                GapKind::Stopped => uptime.expected_ms -= length,
            }
        }
        uptime
    }

    /// Returns the sum of two measurements, for example of two flows.
    #[must_use]
    pub fn plus(self, other: Uptime) -> Uptime {
        Uptime {
            expected_ms: self.expected_ms + other.expected_ms,
            failed_ms: self.failed_ms + other.failed_ms,
            planned_ms: self.planned_ms + other.planned_ms,
        }
    }

    /// Returns the share of the expected time during which the flow was reading its feed, from 0 to 1. Returns `None` if
    /// the flow was not meant to run at all.
    pub fn availability(self) -> Option<f64> {
        (self.expected_ms > 0).then(|| 1.0 - (self.failed_ms + self.planned_ms) as f64 / self.expected_ms as f64)
    }
}
