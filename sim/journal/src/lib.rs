//! Runs three to five real servers of the journal store against one simulated database. `sim/README.md` explains how to
//! run it.
//!
//! The store (`crates/store-journal`) keeps the cluster's state as a log of commands, called the journal, in PostgreSQL
//! or DynamoDB. The processes, the clients and the checks of a history come from the [embedded store
//! simulator](tenure_sim_embedded). This crate adds the database (`database`), which can go back to an earlier state.
//!
//! # Faults
//!
//! - **Database.** The database becomes unavailable or read-only, or is replaced by an older copy that lacks the latest
//!   commits. With some seeds, reads also return stale data.
//! - **Requests.** Requests to the database are lost, delayed or duplicated.
//! - **Servers.** Servers are killed, frozen, cut off from the database or replaced. Their clocks are wrong.
//!
//! Two ranges of seeds follow a script instead, because random faults rarely produce these situations:
//!
//! - With seeds 1,000,000 to 1,999,999, the database loses commits twice. One server is cut off, and misses the
//!   recovery in between.
//! - With seeds 2,000,000 to 2,999,999, a server finds the log empty and stalls, while the others bootstrap the cluster
//!   and trim the log.
//!
//! # Invariants
//!
//! A *data loss* occurs when the database is replaced by an older copy. After a data loss, the servers stop serving
//! clients for a *waiting period*. The waiting period is long enough to ensure that no client still relies on a lost
//! commit. The simulator's code calls this period the "silence".
//!
//! Most of the embedded store simulator's invariants apply here too. The commits before a data loss and those after it
//! are checked as separate histories (`course`). The module `loss` checks what must hold across a loss. These
//! invariants are added:
//!
//! - `notices`: If the database loses a commit, every server that has seen the commit detects the loss before
//!   responding to another request.
//! - `silence`: After a data loss, no client is served until the full waiting period has passed.
//! - `twice`: No revision or lease ID is issued twice.
//! - `over`: A lease from before a data loss never becomes valid again.
//! - `reasons`: A server declares a data loss only if the database has really lost commits.
//! - `outages`: After a database outage, every unexpired lease gets its full time to live again.
//! - `backoff`: A server whose writes are rejected retries them at a limited rate.
//! - `readable`: Every server can read what any other server writes.
//! - `strays`: A server that writes a bootstrap entry into a trimmed log removes that entry again. Only the script with
//!   the stalled server checks this, because a delayed request can also leave such an entry.
//!
//! # What is not simulated or checked
//!
//! - The simulator never injects a data loss between a server's decision to trim the log and the trimming itself.
//! - If the database loses lease renewals but no other data, no server detects the loss, and a lease may expire early.
//!   The simulator does not count this as a violation.
//! - No simulated read returns a mix of data from before and after a data loss. A real database cannot return such a
//!   mix either, because a failover closes its connections.
//! - In runs with stale reads, the invariants `reads`, `renewals` and `watches` are not checked.
//! - The real database drivers are not used. They are tested in `crates/store-journal`.

mod course;
mod database;
mod driver;
mod fault;
mod loss;
mod outage;
mod server;
mod wall;
mod world;

use fault::Fault;
use tenure_sim_embedded::{
    chaos::Kind as _,
    coverage::Coverage,
    history::History,
    invariant::{self, Violation},
    ledger::Ledger,
    trial::Simulation,
};

pub use server::SILENCE_MS;
pub use world::HEALS_MS;

/// The simulation of the journal store.
pub const SIMULATION: Simulation = Simulation {
    package: env!("CARGO_PKG_NAME"),
    about: "The journal store under simulated time, over a database that loses requests, goes away and forgets",
    live: world::run,
    judge,
};

/// Returns whether stale reads explain a violation. A lagging replica makes reads stale, and so also the renewals and
/// watches that are based on those reads.
fn is_excused(history: &History, violation: &Violation) -> bool {
    history.counts.contains_key(&Fault::StaleReads.name())
        && ["reads", "renewals", "watches"].contains(&violation.invariant)
}

/// Checks the invariants across data losses, and on each timeline of the log. The last timeline is the one that
/// survives, so only that timeline is checked against the final reads and determines the coverage.
fn judge(history: &History) -> (Vec<Violation>, Coverage) {
    let found = history.found.iter().map(|(invariant, what)| Violation { invariant, what: what.clone() });
    let mut violations: Vec<Violation> = found.chain(loss::judge(history)).collect();
    let mut coverage = Coverage::default();
    for number in 0..history.courses.len() {
        let mut past = course::alone(history, number);
        let ledger = Ledger::of(&past);
        if number + 1 < history.courses.len() {
            course::forget_untold(&mut past, history, ledger.last());
        }
        let accused = invariant::judge(&past, &ledger).into_iter().chain(outage::judge(&past, &ledger));
        let accused = accused.filter(|it| !is_excused(history, it));
        for violation in accused {
            if !violations.contains(&violation) {
                violations.push(violation);
            }
        }
        coverage = Coverage::of::<Fault>(&past, &ledger);
    }
    (violations, coverage)
}
