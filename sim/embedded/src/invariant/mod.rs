//! The invariants of the embedded store.
//!
//! Most invariants have a file of the same name, whose header states the rule. The following ones are checked while the
//! cluster runs:
//!
//! - `heals`: After the faults have ended, all servers serve requests and have the same state.
//! - `readiness`: The cluster keeps its quorum if an old server is killed as soon as its replacement reports that it is
//!   ready.
//! - `reachable`: A leader that accepts no connections is soon replaced.
//! - `starts`: A server can start again after a crash.
//! - `syncs`: A server exits if a write or sync of its log fails.
//! - `reasons`: A server exits on its own only because of a disk problem, or because it was removed from the cluster.
//! - `panics`: No code panics. The only exception is the redb storage library, which may panic when it opens a damaged
//!   file.

use std::fmt;

use crate::{clock::Time, history::History, ledger::Ledger};

mod bounds;
mod clusters;
mod commits;
mod durable;
mod ends;
mod ids;
pub mod leases;
mod reads;
mod relief;
mod renewals;
mod replicas;
mod voters;
mod votes;
mod watches;

/// A violation of an invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The name of the invariant.
    pub invariant: &'static str,
    /// A description of the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.what)
    }
}

/// The inputs of an invariant check, and the violations that the check has found.
struct Case<'a> {
    history: &'a History,
    ledger: &'a Ledger,
    bounds: bounds::Bounds,
    found: Vec<String>,
}

impl Case<'_> {
    fn accuse(&mut self, what: impl Into<String>) {
        self.found.push(what.into());
    }
}

type Check = fn(&mut Case<'_>);

/// The name and rule of every invariant. Most are checked on the complete history. These six are checked during the run
/// instead: `heals`, `readiness`, `starts`, `syncs`, `reasons` and `panics`.
pub const ALL: [(&str, &str); 19] = [
    ("clusters", clusters::SENTENCE),
    ("commits", commits::SENTENCE),
    ("reads", reads::SENTENCE),
    ("watches", watches::SENTENCE),
    ("replicas", replicas::SENTENCE),
    ("leases", leases::SENTENCE),
    ("ends", ends::SENTENCE),
    ("renewals", renewals::SENTENCE),
    ("durable", durable::SENTENCE),
    ("votes", votes::SENTENCE),
    ("ids", ids::SENTENCE),
    ("voters", voters::SENTENCE),
    ("relief", relief::SENTENCE),
    ("heals", "After the last fault, every handle serves and all servers come to agree within the stated bound."),
    ("readiness", "Killing an old server as soon as its replacement is ready never loses quorum."),
    ("starts", "What a crash can explain is no damage: a server whose disk only crashed starts again."),
    ("syncs", "A write or a sync of the log that failed ends the process, which does nothing more to the disk."),
    (
        "reasons",
        "A server ends or refuses to start only after its disk failed or was full, was damaged, or it was put out.",
    ),
    ("panics", "Nothing panics, but redb on a damaged file, where the engine catches it and refuses the file."),
];

const CHECKS: [(&str, Check); 13] = [
    // This check comes first, because two clusters would violate the other invariants too.
    ("clusters", clusters::check),
    ("commits", commits::check),
    ("reads", reads::check),
    ("watches", watches::check),
    ("replicas", replicas::check),
    ("leases", leases::check),
    ("ends", ends::check),
    ("renewals", renewals::check),
    ("durable", durable::check),
    ("votes", votes::check),
    ("ids", ids::check),
    ("voters", voters::check),
    ("relief", relief::check),
];

/// Checks the invariants on a history. Returns all violations, including those that were detected during the run.
pub fn judge(history: &History, ledger: &Ledger) -> Vec<Violation> {
    let mut violations: Vec<Violation> =
        history.found.iter().map(|(invariant, what)| Violation { invariant, what: what.clone() }).collect();
    for (invariant, check) in CHECKS {
        let mut case = Case { history, ledger, bounds: bounds::Bounds::of(history), found: Vec::new() };
        check(&mut case);
        violations.extend(case.found.into_iter().map(|what| Violation { invariant, what }));
    }
    violations
}

/// Returns whether `one` is earlier than `other` for all processes. Events with the same time have no defined order.
fn before(one: Time, other: Time) -> bool {
    one < other
}
