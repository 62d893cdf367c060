//! Derives which events a flow survives without losing records, and which setting would cover the others.

use serde::Serialize;
use tenure_document::flow::{
    Document, Replay,
    guarantees::{guarantees, stops_on_lease_loss},
};

use crate::backlog::is_live;

/// An event that can make a flow lose records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Disruption {
    /// The sink is down, locked or slow.
    SinkOutage,
    /// The cluster's store is unavailable.
    StoreOutage,
    /// The document changes in a way that does not affect the connection.
    Edit,
    /// The flow is restarted, or an edit needs a new connection.
    Restart,
    /// The flow moves in a deployment, a drain or a rebalance.
    Move,
    /// The upstream ends every connection at a fixed age, or after announcing it.
    Renewal,
    /// The holder is killed or freezes.
    NodeFailure,
    /// The upstream closes one connection without notice.
    Disconnect,
    /// The upstream closes all connections at once, or is down.
    UpstreamOutage,
    /// The holder and the standby are lost together. This applies only to a flow with a standby.
    DoubleFailure,
    /// The sink fails over to a replica that lags by less than 30 seconds. This applies only to a database sink, and
    /// not to a finite feed, whose flow may have completed by then.
    SinkFailover,
}

/// Whether a flow loses records in one kind of event.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Survival {
    /// The event.
    pub event: Disruption,
    /// True if the flow loses no records.
    pub survives: bool,
    /// The setting with which the flow would survive the event, if it does not yet and may have that setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub covered_by: Option<&'static str>,
}

/// Returns the outcome of each event. The list is empty for a flow that neither resumes nor has a backlog.
pub fn survival(document: &Document) -> Vec<Survival> {
    let resumes = !is_live(document) || document.source.control_messages().acknowledges();
    if resumes && !matches!(guarantees(document).replay, Replay::Resumes | Replay::Repeats) {
        return Vec::new();
    }
    let continuity = document.continuity.as_deref();
    let has_standby = document.is_standby_mode();
    // A standby is not enough, because the upstream may end both connections at about the same time.
    let renews = continuity.is_some_and(|settings| settings.renew_every.is_some() || settings.renew_on.is_some());
    let (overlap, standby) = (Some("continuity.mode: overlap"), Some("continuity.mode: standby"));
    let events = [
        (Disruption::SinkOutage, true, None),
        (Disruption::StoreOutage, !stops_on_lease_loss(document), None),
        (Disruption::Edit, true, None),
        (Disruption::Restart, continuity.is_some(), overlap),
        (Disruption::Move, continuity.is_some(), overlap),
        (Disruption::Renewal, renews, Some("continuity.renew_every or continuity.renew_on")),
        (Disruption::NodeFailure, has_standby, standby),
        (Disruption::Disconnect, has_standby, standby),
        (Disruption::UpstreamOutage, false, None),
    ];
    let may_have_continuity = document.continuity_obstacles().is_empty();
    let outcome = |(event, is_covered, setting): (Disruption, bool, Option<&'static str>)| {
        let survives = resumes || is_covered || document.backfill.is_some();
        let setting = match event {
            Disruption::UpstreamOutage => document.backfill_obstacle().is_none().then_some("backfill"),
            _ => setting.filter(|_| may_have_continuity),
        };
        Survival { event, survives, covered_by: setting.filter(|_| !survives) }
    };
    let double_failure = has_standby.then_some((Disruption::DoubleFailure, false, None));
    let is_repaired = document.sink.capabilities().is_fenced() && !document.source.finite;
    let sink_failover = is_repaired.then_some((Disruption::SinkFailover, true, None));
    events.into_iter().chain(double_failure).chain(sink_failover).map(outcome).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn outcomes(source: &Value, continuity: &Value) -> Vec<Survival> {
        let flow = json!({
            "id": "a", "source": source, "continuity": continuity,
            "codec": { "ndjson": { "position": { "at": "/seq", "order": "increasing" } } },
            "sink": { "sqlite": { "path": "f", "table": "t" } },
        });
        survival(&serde_json::from_value(flow).unwrap())
    }

    #[test]
    fn the_disruptions_that_lose_records_depend_on_the_source_and_the_continuity_mode() {
        use Disruption::{Disconnect, DoubleFailure, Move, NodeFailure, Renewal, Restart, StoreOutage, UpstreamOutage};
        let live = json!({ "tcp": { "address": "h:1" } });
        let resuming = json!({ "tcp": { "address": "h:1", "hello": "{position}" } });
        let strict = json!({ "tcp": { "address": "h:1" }, "readers": "one" });
        for (source, continuity, expected) in [
            (&resuming, Value::Null, vec![]),
            (&strict, Value::Null, vec![StoreOutage, Restart, Move, Renewal, NodeFailure, Disconnect, UpstreamOutage]),
            (&live, Value::Null, vec![Restart, Move, Renewal, NodeFailure, Disconnect, UpstreamOutage]),
            (&live, json!({ "mode": "overlap" }), vec![Renewal, NodeFailure, Disconnect, UpstreamOutage]),
            (
                &live,
                json!({ "mode": "overlap", "renew_on": { "at": "/bye" } }),
                vec![NodeFailure, Disconnect, UpstreamOutage],
            ),
            (&live, json!({ "mode": "standby" }), vec![Renewal, UpstreamOutage, DoubleFailure]),
            (&live, json!({ "mode": "standby", "renew_every": "23h" }), vec![UpstreamOutage, DoubleFailure]),
        ] {
            let all = outcomes(source, &continuity);
            let losing: Vec<Disruption> = all.iter().filter(|it| !it.survives).map(|it| it.event).collect();
            assert!(!all.is_empty());
            assert_eq!(losing, expected, "{source} {continuity}");
        }
    }

    #[test]
    fn a_continuity_setting_is_suggested_only_if_it_is_valid_for_the_flow() {
        let suggested = |source: Value| -> Vec<&'static str> {
            outcomes(&source, &Value::Null).iter().filter_map(|outcome| outcome.covered_by).collect()
        };
        let (overlap, standby) = ("continuity.mode: overlap", "continuity.mode: standby");
        assert_eq!(
            suggested(json!({ "tcp": { "address": "h:1" } })),
            [overlap, overlap, "continuity.renew_every or continuity.renew_on", standby, standby, "backfill"]
        );
        assert_eq!(suggested(json!({ "tcp": { "address": "h:1" }, "readers": "one" })), ["backfill"]);
        assert_eq!(suggested(json!({ "http": { "url": "http://h/", "every": "5s" } })), ["backfill"]);
    }
}
