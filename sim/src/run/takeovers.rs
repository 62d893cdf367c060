//! Runs in which flows are taken over or stopped while their holders are still reading and writing. Random faults
//! rarely coincide in this way.

use std::{ops::Range, time::Duration};

use tenure_core::moment::Rng;

use crate::{
    fault::{Fault, What},
    time::Time,
};

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 6_000_000..7_000_000;

const ROUNDS: u32 = 3;
const ROUND_PERIOD: Duration = Duration::from_secs(50);

/// In each round, a node is cut off from the cluster but not from its feeds and sinks. Later, users suspend many flows
/// while transactions hang.
pub(super) fn faults(rng: &mut Rng, start: Time) -> Vec<Fault> {
    let round = |round| {
        let (node, start) = (rng.below(1 << 20) as usize, start.after(ROUND_PERIOD * round));
        let fault = |at, lasts, what| Fault {
            at: start.after(Duration::from_secs(at)),
            lasts: Duration::from_secs(lasts),
            what,
        };
        [
            fault(0, 8 + rng.below(5), What::CutStore(node, 0)),
            fault(0, 8, What::CutNews(node, 0)),
            fault(0, 0, What::Suspect(node)),
            fault(22, 4, What::SinkHangs(node)),
            fault(22, 6, What::SinkSlow(node + 1, 300)),
            fault(26, 20, What::SuspendMany(30)),
        ]
    };
    (0..ROUNDS).flat_map(round).collect()
}
