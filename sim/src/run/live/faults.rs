//! Selects the faults of a run with live feeds. Most of them happen while there are backlogs.

use std::time::Duration;

use tenure_document::moment::Rng;

use super::{SERVERS, SINKS, Variant, WORKERS};
use crate::{
    fault::{self, Fault, What},
    live::SpoolFault,
    time::Time,
};

const OUTAGES: usize = 2;
/// The time before each outage.
const PAUSE: Duration = Duration::from_secs(20);
/// After an outage, the flows start to store their backlogs within this time.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);
/// The number of faults from the standard runs for each outage.
const STANDARD_FAULTS: u64 = 8;

pub(in crate::run) fn faults(variant: Variant, rng: &mut Rng, mut start: Time) -> Vec<Fault> {
    let mut faults = Vec::new();
    for _ in 0..OUTAGES {
        let (at, lasts) = (start.after(PAUSE), Duration::from_millis(15_000 + rng.below(60_000)));
        for sink in 0..SINKS {
            let what = if rng.below(4) == 0 { What::SinkHangs(sink) } else { What::SinkDown(sink) };
            faults.push(Fault { at, lasts, what });
            // A slow sink is likely to have a write in flight when it stops, and when a node exits afterwards.
            let what = What::SinkSlow(sink, 1 + rng.below(200));
            faults.push(Fault { at: start.after(PAUSE / 2), lasts: lasts + PAUSE, what });
        }
        if variant != Variant::Handovers && rng.below(3) == 0 {
            faults.push(Fault { at, lasts, what: What::StoreDown });
        }
        for what in during_outage(variant, rng) {
            let at = at.after(Duration::from_micros(rng.below((lasts + CATCH_UP_TIME).as_micros() as u64)));
            faults.push(Fault { at, lasts: Duration::from_millis(500 + rng.below(15_000)), what });
        }
        let end = at.after(lasts + CATCH_UP_TIME);
        if variant.has_crashes() {
            faults.extend(fault::draw(rng, STANDARD_FAULTS, start, end));
            if rng.below(2) == 0 {
                faults.extend(contested_takeover(rng, start));
            }
        }
        start = end;
    }
    faults.sort_by_key(|fault| fault.at);
    faults
}

/// A worker loses its session but keeps writing, while its successors read the feeds and cannot claim the fences.
fn contested_takeover(rng: &mut Rng, start: Time) -> Vec<Fault> {
    let (orphan, at) = (SERVERS + rng.below(WORKERS as u64) as usize, start.after(rng.jitter(PAUSE)));
    let lasts = Duration::from_millis(7_000 + rng.below(8_000));
    let cut = |node| if node == orphan { What::CutStore(node, 1) } else { What::CutSink(node, 0, 0) };
    (0..SERVERS + WORKERS).map(|node| Fault { at, lasts, what: cut(node) }).collect()
}

fn during_outage(variant: Variant, rng: &mut Rng) -> Vec<What> {
    let mut any = || rng.below(1 << 20) as usize;
    let mut faults = vec![What::Edit(any()), What::Relabel(any())];
    if variant == Variant::Handovers || variant.has_crashes() {
        faults.extend([What::Replace(any()), What::HangUp, What::Suspend(any(), false)]);
        faults.extend([What::Move(any(), any()), What::Restart(any())]);
    }
    if variant.has_crashes() {
        faults.extend([What::Kill(any()), What::CutStore(any(), 0)]);
    }
    if matches!(variant, Variant::BadDisks { .. }) {
        faults.extend([SpoolFault::Full, SpoolFault::Failing, SpoolFault::Hung].map(|it| What::Disk(any(), it)));
        faults.extend([What::DamageSpool(any()), What::DamageSpool(any()), What::Destroy(any())]);
    }
    faults
}
