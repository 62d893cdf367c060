//! Simulates other programs that use the CPUs of the nodes' hosts. The machines take turns being busy, one in three at
//! a time, until the faults end. The load makes the coordinator swap flows between nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tenure_control::placement::measured::ProcessorTime;
use tenure_node::runtime::processors::ProcessorMeter;

/// The swap interval. The default of five minutes would hardly ever pass without a fault.
pub(crate) const ROUND: Duration = Duration::from_secs(12);
const TURN_MS: u64 = 60_000;

/// The source of the extra CPU load. Clones share the same state.
#[derive(Clone, Default)]
pub struct NoisyNeighbours {
    are_gone: Arc<AtomicBool>,
}

impl NoisyNeighbours {
    /// Returns `Some` for a fifth of the standard seeds. In all other runs, nodes do not report their CPU load.
    pub(crate) fn of(seed: u64) -> Option<NoisyNeighbours> {
        (seed < crate::catalog::SEEDS.start && matches!(seed % 10, 4 | 6)).then(NoisyNeighbours::default)
    }

    pub(crate) fn leave(&self) {
        self.are_gone.store(true, Relaxed);
    }

    pub(crate) fn meter(self) -> ProcessorMeter {
        let mut time = ProcessorTime { at_ms: 0, wanted_ms: 0, allowed: 1000 };
        Box::new(move |now| {
            let percent = if (now.0 / TURN_MS).is_multiple_of(3) && !self.are_gone.load(Relaxed) { 90 } else { 50 };
            time.wanted_ms += now.0.saturating_sub(time.at_ms) * percent / 100;
            time.at_ms = now.0;
            Some(time)
        })
    }
}

#[cfg(test)]
mod tests {
    use tenure_control::store_entry::Why;

    use crate::{
        event::Event,
        run::{Options, run},
    };

    #[test]
    fn swapping_flows_between_nodes_during_faults_violates_no_invariant() {
        let report = run(4, &Options { keep: true, ..Options::default() });
        let is_traded = |event: &Event| matches!(event, Event::Assigned { assignment, .. } if matches!(assignment.why, Why::Balance { busy: Some(_), .. }));
        let traded = report.lines.iter().filter(|(_, event)| is_traded(event)).count();
        assert!(traded >= 10 && report.violation.is_none(), "{traded}, {:?}", report.violation);
    }
}
