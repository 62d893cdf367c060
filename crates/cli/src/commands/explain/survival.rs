//! Lists the events that a flow survives without losing records, and those that it does not.

use tenure_core::flow::{OnLeaseLoss, Replay, Spec, backlog::is_live};

/// The name of the entry that lists the harmless events.
pub(super) const SURVIVES: &str = "survives";

/// Returns the entries `survives` and `loses`. A flow without a backlog has neither if its guarantee depends on its
/// upstream, a sender or a reader.
pub(super) fn entries(spec: &Spec, replay: Replay) -> Vec<(&'static str, String)> {
    if is_live(spec.document()) {
        return of_live_feed(spec.on_lease_loss());
    }
    let resumes = "outages of the sink or the store, moves, deployments, dead nodes and reconnects, as long as the \
        upstream keeps the records until the flow returns";
    let without_backlog = "the records that are not yet written when the flow is interrupted, because it has neither \
        a position to resume from nor a backlog";
    match replay {
        Replay::Resumes | Replay::Repeats => vec![(SURVIVES, resumes.to_owned())],
        Replay::Depends => Vec::new(),
        Replay::FireAndForget => vec![("loses", without_backlog.to_owned())],
    }
}

fn of_live_feed(on_lease_loss: OnLeaseLoss) -> Vec<(&'static str, String)> {
    let mut survives = vec![
        "a sink that is down, locked or slow: the flow keeps reading into a backlog, and stores it later",
        "an edit that does not affect the connection, such as one of the columns or the filter",
    ];
    let mut loses = vec![
        "what the upstream sends only while no node is connected: during a move, a deployment, a restart or a \
         reconnect, and after a node dies",
        "new records while the backlog is full (see --spool-limit); these are counted",
        "what the upstream drops for a slow reader, because a flow with a full backlog and a slow sink pauses",
        "a killed node's records that are only in memory, and its backlog unless it returns with the same spool",
    ];
    match on_lease_loss {
        OnLeaseLoss::RideThrough => survives.push("an outage of the cluster's store, even together with the sink"),
        OnLeaseLoss::Stop => loses.push("what the upstream sends while an outage of the store stops the flow"),
    }
    vec![(SURVIVES, survives.join(";\n")), ("loses", loses.join(";\n"))]
}
