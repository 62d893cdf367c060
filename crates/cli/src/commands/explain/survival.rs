//! Lists the events that a flow survives without losing records, and those that it does not.

use tenure_document::flow::{Replay, Spec};
use tenure_flow_rules::{
    backlog::is_live,
    survival::{Disruption, Survival},
};

/// The name of the entry that lists the harmless events.
pub(super) const SURVIVES: &str = "survives";

/// Returns the entries `survives` and `loses`. A flow without a backlog has neither if its guarantee depends on its
/// upstream, a sender or a reader.
pub(super) fn entries(spec: &Spec, replay: Replay, events: &[Survival]) -> Vec<(&'static str, String)> {
    if is_live(spec.document()) && replay != Replay::Repeats {
        return of_live_feed(spec, events);
    }
    let resumes = "outages of the sink or the store, moves, deployments, dead nodes and reconnects, as long as the \
        upstream keeps the records until the flow returns";
    let without_backlog = "the records that are not yet written when the flow is interrupted, because it has neither \
        a position to resume from nor a backlog";
    let is_repaired = events.iter().any(|it| it.event == Disruption::SinkFailover);
    let failovers = if is_repaired { "database failovers, " } else { "" };
    match replay {
        Replay::Resumes | Replay::Repeats => vec![(SURVIVES, format!("{failovers}{resumes}"))],
        Replay::Depends => Vec::new(),
        Replay::FireAndForget => vec![("loses", without_backlog.to_owned())],
    }
}

fn of_live_feed(spec: &Spec, events: &[Survival]) -> Vec<(&'static str, String)> {
    let survives: Vec<&str> = events.iter().filter(|it| it.survives).map(|it| description(it.event)).collect();
    let loss = |outcome: &Survival| {
        let fix = outcome.covered_by.map(|setting| format!(" (to prevent this, set {setting})")).unwrap_or_default();
        format!("records during {}{fix}", description(outcome.event))
    };
    let unstored = match spec.continuity.as_ref().and_then(|settings| settings.standby_window()) {
        Some(_) => "a killed node's backlog from before its standby connected, unless it returns with the same spool",
        None => {
            "a killed node's records that are only in memory, and its backlog unless it returns with the same spool"
        }
    };
    let of_backlog = [
        "new records while the backlog is full (see --spool-limit); these are counted",
        "what the upstream drops for a slow reader, because a flow with a full backlog and a slow sink pauses",
        unstored,
    ];
    if spec.backfill.is_some() {
        let loses = "only the records of a gap that the history no longer has; that gap keeps its verdict, and the flow \
            shows a warning";
        return vec![(SURVIVES, survives.join(";\n")), ("loses", loses.to_owned())];
    }
    let loses: Vec<String> =
        events.iter().filter(|it| !it.survives).map(loss).chain(of_backlog.map(str::to_owned)).collect();
    vec![(SURVIVES, survives.join(";\n")), ("loses", loses.join(";\n"))]
}

fn description(event: Disruption) -> &'static str {
    match event {
        Disruption::SinkOutage => {
            "a sink that is down, locked or slow: the flow keeps reading into a backlog, and stores it later"
        }
        Disruption::StoreOutage => "an outage of the cluster's store",
        Disruption::Edit => "an edit that does not affect the connection, such as one of the columns or the filter",
        Disruption::Restart => "a restart, or an edit that needs a new connection",
        Disruption::Move => "a move, a deployment or a rebalance",
        Disruption::Renewal => "the closing of all connections by the upstream, at a fixed age or after a notice",
        Disruption::NodeFailure => "the failover from a node that is killed or frozen",
        Disruption::Disconnect => "an unexpected loss of one connection",
        Disruption::UpstreamOutage => "an outage of the upstream, or its closing of all connections without notice",
        Disruption::DoubleFailure => "the loss of both the holder and the standby",
        Disruption::SinkFailover => {
            "a failover of the database to a replica that lags by less than 30 seconds, if the node's copies of those \
             records fit into its memory"
        }
    }
}
