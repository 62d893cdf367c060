//! The invariant `outages`: After a database outage, every unexpired lease gets its full time to live again.

use tenure_sim_embedded::{
    chaos::Kind as _,
    history::History,
    invariant::{Violation, leases},
    ledger::Ledger,
};

use crate::fault::Fault;

/// The servers may not notice an outage that is shorter than this.
const NOTICED_MS: u64 = 1_500;

/// Invariant: A lease that was alive when the database went away has its full time when it is back.
pub(crate) fn judge(past: &History, ledger: &Ledger) -> Vec<Violation> {
    // A server that is paused together with its clock cannot notice an outage.
    if past.counts.contains_key(&Fault::Pause.name()) {
        return Vec::new();
    }
    let ends = leases::ends(ledger);
    let mut found = Vec::new();
    for (lease, ttl, asked) in leases::granted(past) {
        let Some(ended) = ends.get(&lease).and_then(|at| ledger.told_at(*at)) else { continue };
        let Some(alive) = leases::last_alive(past, lease, asked, ended) else { continue };
        let over = leases::earliest_end(past, alive, ttl);
        let cut_short = past.outages.iter().map(|(gone, back)| (*gone, (*back).min(past.peace.unwrap_or(*back)))).find(
            |(gone, back)| {
                gone.plus_ms(NOTICED_MS) <= *back
                    && (alive..over).contains(gone)
                    && (*back..leases::earliest_end(past, *back, ttl)).contains(&ended)
            },
        );
        if let Some((gone, back)) = cut_short {
            let what = format!(
                "{lease} of {ttl:?} was alive at {alive}, the database was away from {gone} to {back}, and it ended at {ended}"
            );
            found.push(Violation { invariant: "outages", what });
        }
    }
    found
}
