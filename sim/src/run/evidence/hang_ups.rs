//! The times at which the upstream has closed both connections of every flow. No connection receives the next records,
//! so a gap must report them. Three known limits of the manual apply around these times, and nowhere else.

use std::collections::BTreeSet;

use tenure_document::flow::reason::Code;
use tenure_flow_rules::gap::{Gap, SinkTime};

use super::Behaviour;
use crate::{
    fault::{Fault, What},
    run::continuity::DEFAULT_SETTLE,
};

const SETTLE_MS: SinkTime = DEFAULT_SETTLE.as_millis() as SinkTime;
/// The time for which a record may be on its way to one of the connections.
const MAX_TRANSIT_MS: SinkTime = 2_000;

pub(super) struct HangUps(BTreeSet<SinkTime>);

impl HangUps {
    /// The set is empty for every other behaviour.
    pub(super) fn of(behaviour: Behaviour, faults: &[Fault]) -> HangUps {
        let applies =
            |fault: &&Fault| behaviour == Behaviour::HangsUpDuringMove && matches!(fault.what, What::HangUpOn(_));
        HangUps(faults.iter().filter(applies).map(|fault| fault.at.on_sink_clock()).collect())
    }

    /// True if a record of this time may be missing although the second connection has received it. Its last records
    /// before the hang-up are lost if the flow moves to a third node, and its first ones count as a snapshot.
    pub(super) fn is_near(&self, time: SinkTime) -> bool {
        self.0.range(time - SETTLE_MS..=time + MAX_TRANSIT_MS).next().is_some()
    }

    /// Moves the start of a gap without a duration back to its hang-up. Such a gap is a reconnect between the entries of
    /// a backlog, and has the time at which the writer reached it.
    pub(super) fn correct_start(&self, gap: &mut Gap) {
        let hang_up = self.0.range(gap.started_at - SETTLE_MS..=gap.started_at).next();
        if let Some(at) = hang_up
            && gap.reason == Code::SourceClosed.as_str()
            && gap.ended_at == Some(gap.started_at)
        {
            gap.started_at = *at;
        }
    }

    /// Returns the number of hang-ups. The gap of each may still count a record that a standby has stored later.
    pub(super) fn count(&self) -> u64 {
        self.0.len() as u64
    }
}
