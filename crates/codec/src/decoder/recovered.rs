//! Counts the records that an adopted reader has received and the previous holder has skipped, so that the holder's gap
//! no longer counts them as missing. A rejected record is not missing either.

use tenure_flow_rules::continuity::WallTime;

use crate::record::Position;

/// Limits the revisions of the ledger that one batch causes. Further records remain counted as missing.
const MAX_RUNS: usize = 16;

/// Consecutive recovered records.
#[derive(Clone, PartialEq, Debug)]
pub struct RecoveredRun {
    /// The number of their positions.
    pub count: u64,
    /// The last of those.
    pub last: Position,
    /// When the first record arrived.
    pub since: WallTime,
}

#[derive(Debug, Default)]
pub(super) struct RecoveredRuns {
    pending: Vec<RecoveredRun>,
    in_flight: Vec<RecoveredRun>,
    /// The position of the connection's previous record, if that one was recovered.
    previous: Option<Position>,
}

impl RecoveredRuns {
    /// Notes the connection's next record, which has a position here only if it is recovered.
    pub(super) fn note(&mut self, position: Option<Position>, arrived: WallTime) {
        let previous = std::mem::replace(&mut self.previous, position.clone());
        let Some(last) = position.filter(|position| Some(position) != previous.as_ref()) else { return };
        if let Some(run) = self.pending.last_mut().filter(|run| Some(&run.last) == previous.as_ref()) {
            (run.count, run.last) = (run.count + 1, last);
        } else if self.pending.len() < MAX_RUNS {
            self.pending.push(RecoveredRun { count: 1, last, since: arrived });
        }
    }

    pub(super) fn submit(&mut self) {
        self.in_flight = std::mem::take(&mut self.pending);
    }

    pub(super) fn take_submitted(&mut self) -> Vec<RecoveredRun> {
        std::mem::take(&mut self.in_flight)
    }
}
