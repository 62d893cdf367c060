//! Runs in which flows are taken over or stopped while their holders are still reading and writing, and in which
//! handovers get no response from the store. Random faults rarely coincide in this way.
//!
//! If the seed ends in 8 or 9, three in four flows pack their commits, and share transactions with the other flows.

use std::{ops::Range, time::Duration};

use tenure_document::moment::Rng;

use crate::{
    fault::{Fault, What},
    time::Time,
};

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 6_000_000..7_000_000;

/// The number of flows in these runs.
pub(super) const FLOWS: usize = 40;

const ROUNDS: u32 = 3;
const ROUND_PERIOD: Duration = Duration::from_secs(50);
/// The machines that run the flows. Neither can be the coordinator.
const WORKERS: [usize; 2] = [3, 4];
/// How long the store is unreachable during the moves. The sessions outlast it.
const BRIEF_OUTAGE: Duration = Duration::from_millis(1_500);

/// Returns whether flow number `n` has `commits: packed`. It is false for the seeds of other scenarios.
pub(super) fn is_packed(seed: u64, n: usize) -> bool {
    SEEDS.contains(&seed) && seed % 10 >= 8 && !n.is_multiple_of(4)
}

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
    (0..ROUNDS).flat_map(round).chain(lost_handovers(start.after(ROUND_PERIOD * ROUNDS))).collect()
}

/// Users move every flow to the other worker, while the workers receive the store's changes but their requests are
/// lost. The coordinator can finish the move of a fenced flow, but a strict flow moves only if its holder retries.
fn lost_handovers(at: Time) -> impl Iterator<Item = Fault> {
    let cuts = WORKERS.into_iter().map(|worker| What::CutStore(worker, 1));
    let moves = (0..FLOWS).flat_map(|flow| WORKERS.map(|worker| What::Move(flow, worker)));
    cuts.chain(moves).map(move |what| Fault { at, lasts: BRIEF_OUTAGE, what })
}
