//! Runs that compare what the upstream has sent, what the table holds and what the gap ledger reports. The upstreams,
//! the databases and the platform misbehave in ways that the other runs leave out. The module `judge` states the five
//! rules.
//!
//! A run has three servers and two workers, and no faults other than those below. Each flow has another kind of
//! document: see `FlowKind`. The first million seeds have database failovers. Each further `Behaviour` has 100,000
//! seeds, in the order of their declaration. If the seed ends in 5 to 9, the flows pack their commits. The
//! module `connections` has the behaviours from seed 11,700,000 on, which test `continuity`. The flows have
//! `backfill` from seed 12,600,000 on, and the upstream hangs up during moves from seed 12,700,000 on.
//!
//! # What is not simulated
//!
//! - No flow has an `ingest` source or a broker.
//! - The databases have no sequences. `testing/connector-tests` covers them.
//! - Warnings are derived from the gap ledger. Only `connections` examines the flows' other reasons.

mod connections;
mod faults;
mod hang_ups;
mod judge;

use std::{ops::Range, time::Duration};

use serde_json::json;
use tenure_document::{flow::Spec, moment::Rng};

use self::connections::ConnectionBehaviour;
pub(super) use self::{
    connections::with_new_api,
    faults::{MAX_LAG, faults},
};
use super::flows::{SINKS, document};
use crate::{
    cluster::Blueprint,
    upstream::{Broadcast, Class, Feed, Numbering, SHORT_HISTORY},
};

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 10_000_000..12_800_000;
const END_OF_FAILOVERS: u64 = 11_000_000;
const SEEDS_PER_BEHAVIOUR: u64 = 100_000;

/// How far back the upstream of [`FlowKind::LimitedReplay`] goes.
const REPLAY_LIMIT: Duration = Duration::from_secs(10);

/// What goes wrong in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Behaviour {
    /// The databases fail over to replicas that lag behind.
    LosesCommits(Failover),
    /// The databases lose Tenure's tables, and keep the flows' rows.
    LosesTables,
    /// The upstream restarts its numbering.
    RestartsNumbering,
    /// One position is far ahead, or several records share each position. The upstream also closes connections.
    OddPositions,
    /// The upstream replays only a few seconds or ignores the position, and the databases have long outages.
    ShortReplay,
    /// A node dies with its disk during an outage of the databases.
    LosesDisk,
    /// All nodes are replaced at once, possibly during an outage in which users also edit the sources.
    ReplacesNodes,
    /// The databases fail over, and a node shuts down before its flows have reached the new primaries.
    MovesDuringFailover,
    /// One connection or the upstream misbehaves, and the flows have `continuity`.
    Connections(ConnectionBehaviour),
    /// The flows have `backfill`. The upstream has outages, while nodes die and the databases fail over.
    Backfills,
    /// The upstream closes both connections of each flow while the flow moves. The store or the databases may delay the
    /// handover.
    HangsUpDuringMove,
}

/// The circumstances of a database failover. The last digit of the seed selects them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Failover {
    /// The replica lags by up to 20 seconds.
    ShortLag,
    /// The replica lags by 40 seconds or more.
    LongLag,
    /// The lag is short, and the feeds end just before the failover.
    QuietFeeds,
    /// The lag is short, and the lost commits include the gaps of reconnects and restarts.
    LosesGaps,
    /// The lag is short, and the replica is lost too while the flows repair it.
    Twice,
}

/// The document of a flow, and how its upstream treats a reconnect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FlowKind {
    /// The flow sends its position, and the upstream replays everything after it.
    Resumes,
    /// The same, but the feed has a record only every few seconds.
    SlowlyResumes,
    /// A live feed with `order: increasing`.
    Increasing,
    /// A live feed with `order: consecutive`.
    Consecutive,
    /// A live feed without a position or a key.
    Anonymous,
    /// A live feed with a unique key and `on_conflict: skip`.
    Keyed,
    /// A live feed with `order: increasing` and a standby.
    Standby,
    /// The same, but the feed has a record only every few seconds.
    SlowStandby,
    /// A live feed with `order: increasing`, a standby and a backfill, as in the demo.
    BackfilledStandby,
    /// A live feed with `order: increasing` and the mode `overlap`.
    Overlap,
    /// The flow sends its position, and the upstream replays only [`REPLAY_LIMIT`].
    LimitedReplay,
    /// The flow sends its position, and the upstream ignores it.
    IgnoredPosition,
    /// A live feed whose history is requested with these values of `by` and `direction`.
    Backfilled(&'static str, &'static str),
    /// A live feed with `order: consecutive`, whose history has only a few seconds.
    ShortHistory,
}

impl FlowKind {
    fn resumes(self) -> bool {
        matches!(self, FlowKind::Resumes | FlowKind::SlowlyResumes)
    }
}

impl Behaviour {
    pub(super) fn of(seed: u64) -> Option<Behaviour> {
        use Failover::{LongLag, LosesGaps, QuietFeeds, ShortLag, Twice};
        let failover = [ShortLag, LongLag, QuietFeeds, LosesGaps, Twice][(seed % 5) as usize];
        let others = [
            Behaviour::LosesTables,
            Behaviour::RestartsNumbering,
            Behaviour::OddPositions,
            Behaviour::ShortReplay,
            Behaviour::LosesDisk,
            Behaviour::ReplacesNodes,
            Behaviour::MovesDuringFailover,
        ];
        let Some(offset) = seed.checked_sub(END_OF_FAILOVERS) else {
            return SEEDS.contains(&seed).then_some(Behaviour::LosesCommits(failover));
        };
        let mut all = others
            .into_iter()
            .chain(ConnectionBehaviour::all(seed).map(Behaviour::Connections))
            .chain([Behaviour::Backfills, Behaviour::HangsUpDuringMove]);
        all.nth((offset / SEEDS_PER_BEHAVIOUR) as usize)
    }

    fn flow_kinds(self) -> &'static [FlowKind] {
        use FlowKind::*;
        match self {
            Behaviour::RestartsNumbering | Behaviour::OddPositions => &[Increasing, Increasing, Resumes, Resumes],
            Behaviour::Backfills => &[
                Backfilled("position", "forward"),
                Backfilled("position", "backward"),
                Backfilled("seconds", "forward"),
                Backfilled("millis", "backward"),
                ShortHistory,
            ],
            Behaviour::HangsUpDuringMove => &[Standby, SlowStandby, BackfilledStandby, BackfilledStandby, Overlap],
            Behaviour::ShortReplay => &[LimitedReplay, LimitedReplay, IgnoredPosition, IgnoredPosition],
            // A closed connection would move a flow with a standby, and its next holder has no copies of the commits.
            Behaviour::LosesCommits(Failover::LosesGaps) => {
                &[Resumes, SlowlyResumes, Increasing, Consecutive, Anonymous, Keyed]
            }
            _ => &[Resumes, SlowlyResumes, Increasing, Consecutive, Anonymous, Keyed, Standby],
        }
    }

    /// Returns the number of flows in a run.
    pub(super) fn flows(self) -> usize {
        match self {
            Behaviour::Connections(behaviour) => behaviour.flows().len(),
            _ => self.flow_kinds().len(),
        }
    }

    /// Adapts a machine to this behaviour.
    pub(super) fn machine(self, standard: Blueprint) -> Blueprint {
        match self {
            Behaviour::Connections(behaviour) => behaviour.machine(standard),
            _ => standard,
        }
    }

    fn numbering(self, n: usize, rng: &mut Rng) -> Numbering {
        match self {
            Behaviour::RestartsNumbering => Numbering::RestartsAfter(30 + rng.below(130)),
            Behaviour::OddPositions if n.is_multiple_of(2) => Numbering::Outlier(20 + rng.below(40)),
            Behaviour::OddPositions => Numbering::Shared(2 + rng.below(4)),
            _ => Numbering::Consecutive,
        }
    }
}

/// Returns flow number `n` and its feed.
pub(super) fn flow(seed: u64, behaviour: Behaviour, n: usize, rng: &mut Rng) -> (Spec, Feed) {
    if let Behaviour::Connections(behaviour) = behaviour {
        return connections::flow(seed, behaviour, n, rng);
    }
    let (kind, numbering) = (behaviour.flow_kinds()[n], behaviour.numbering(n, rng));
    let class = match kind {
        _ if kind.resumes() => Class::Resumes,
        FlowKind::LimitedReplay => Class::Remembers(REPLAY_LIMIT),
        _ => Class::Forgets,
    };
    let mut flow = json!({
        "id": format!("e{n:03}"),
        "source": { "tcp": { "address": "up:1" } },
        "codec": { "ndjson": {} },
        "sink": { "postgres": {
            "url": { "env": format!("DB{}", rng.below(SINKS as u64)) }, "table": "t", "columns": { "n": "/n" },
        } },
    });
    if class != Class::Forgets || kind == FlowKind::IgnoredPosition {
        flow["source"]["tcp"]["hello"] = json!("FROM {position}");
    }
    let at = if numbering == Numbering::Consecutive { "/n" } else { "/position" };
    match kind {
        FlowKind::Anonymous => (),
        FlowKind::Keyed => flow["sink"]["postgres"]["on_conflict"] = json!("skip"),
        FlowKind::Backfilled("seconds", _) => (),
        FlowKind::Consecutive | FlowKind::ShortHistory => {
            flow["codec"]["ndjson"]["position"] = json!({ "at": at, "order": "consecutive" })
        }
        _ => flow["codec"]["ndjson"]["position"] = json!({ "at": at, "order": "increasing" }),
    }
    let history = match kind {
        FlowKind::Backfilled(by, direction) => Some((by, direction, "")),
        FlowKind::BackfilledStandby => Some(("position", "forward", "")),
        FlowKind::ShortHistory => Some(("position", "forward", SHORT_HISTORY)),
        _ => None,
    };
    if let Some((by, direction, suffix)) = history {
        flow["sink"]["postgres"]["on_conflict"] = json!("skip");
        flow["backfill"] = json!({
            "http": { "url": format!("http://up/{direction}?{by}={{gap.position}}{suffix}") },
            "codec": { "ndjson": { "position": if by == "position" { "/number" } else { "/time" } } },
            "columns": { "n": "/number" }, "by": by, "direction": direction, "margin": "3s",
        });
    }
    if seed % 10 >= 5 {
        flow["sink"]["postgres"]["commits"] = json!("packed");
    }
    let mode = match kind {
        FlowKind::Standby | FlowKind::SlowStandby | FlowKind::BackfilledStandby => Some("standby"),
        FlowKind::Overlap => Some("overlap"),
        _ => None,
    };
    let broadcast = mode.map(|mode| {
        flow["continuity"] = json!({ "mode": mode });
        Broadcast::MIRRORED
    });
    let is_slow = matches!(kind, FlowKind::SlowlyResumes | FlowKind::SlowStandby);
    let every = if is_slow { 3_000 + rng.below(3_000) } else { 300 + rng.below(500) };
    let feed = Feed {
        class,
        numbering,
        alone: false,
        unfenced: false,
        every: Duration::from_millis(every),
        first: Duration::from_secs(1),
        poison: None,
        is_acknowledged: false,
        broadcast,
    };
    (document(&flow.to_string()), feed)
}
