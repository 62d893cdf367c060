//! The guarantees that a flow's source and sink provide. The planner, `tenure explain`, the API and the documentation
//! all take them from this module.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::spec::{Codec, Document, PositionStore, Readers, Sink, SourceSettings};

/// The delivery guarantee of a flow across a handover or a crash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Replay {
    /// Exactly once. The sink stores the feed's position together with the data, and the feed resumes from that
    /// position.
    Resumes,
    /// The guarantee depends on the upstream. The feed has positions, but the flow does not send `{position}`, so the
    /// upstream decides where a new connection starts. Records that the upstream skips are lost. Records that it
    /// repeats are stored again, unless the flow has `order: increasing`. With an `ingest` source or a `serve` sink,
    /// the guarantee depends on the sender or the reader instead.
    Depends,
    /// At least once. The position is stored outside the sink and may lag behind the sink's data, so some records may
    /// be sent again when the feed resumes. With the `bytes` codec, the entire body is sent again. An MQTT
    /// broker sends the unacknowledged messages again.
    Repeats,
    /// At most once. Records that the upstream sends while no node is reading are lost. With `continuity`, a node keeps
    /// reading through some events, which `survival` lists.
    FireAndForget,
}

/// The mechanism that prevents a former holder of a flow from writing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Fencing {
    /// The sink checks the fencing token in the same transaction that writes the data.
    Enforced,
    /// Only the lease protects the sink. The holder stops the flow before its session can expire.
    LeaseOnly,
}

/// How a node treats a running flow when it cannot renew its session with the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnLeaseLoss {
    /// Keep the flow running. This is safe because the sink checks the fencing token in each commit. Requires a
    /// database sink.
    RideThrough,
    /// Stop the flow before the node's session could expire, so that two nodes never read the feed at once. This makes
    /// it a strict flow. Failover takes longer.
    Stop,
}

/// The guarantees of one flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct FlowGuarantees {
    /// The delivery guarantee across a handover or a crash.
    pub replay: Replay,
    /// The protection against writes by a former holder.
    pub fencing: Fencing,
    /// True if the upstream allows only one connection.
    pub one_reader: bool,
    /// The default for `supervision.on_lease_loss`.
    pub on_lease_loss: OnLeaseLoss,
}

/// Derives the guarantees of a flow from its document.
pub fn guarantees(document: &Document) -> FlowGuarantees {
    let (source, sink) = (document.source.capabilities(), document.sink.capabilities());
    let replay = if source.is_pushed {
        Replay::Depends
    } else if document.copies_body() {
        // Each attempt to upload a finite body sends it from its first byte.
        if sink.position == PositionStore::Checkpoint && document.source.finite {
            Replay::Repeats
        } else {
            Replay::Depends
        }
    } else {
        let replay = |source| replay_of(source, &document.codec, sends_position(document), sink.position);
        document.source.settings().map_or(Replay::FireAndForget, replay)
    };
    let fencing = if sink.is_fenced() { Fencing::Enforced } else { Fencing::LeaseOnly };
    let one_reader = document.source.readers == Some(Readers::One);
    let on_lease_loss = match (fencing, one_reader) {
        (Fencing::Enforced, false) => OnLeaseLoss::RideThrough,
        (Fencing::Enforced, true) | (Fencing::LeaseOnly, _) => OnLeaseLoss::Stop,
    };
    FlowGuarantees { replay, fencing, one_reader, on_lease_loss }
}

/// Returns the delivery guarantee of a feed of records.
fn replay_of(source: &dyn SourceSettings, codec: &Codec, sends_position: bool, store: PositionStore) -> Replay {
    match store {
        _ if source.capabilities().drops_unread => Replay::FireAndForget,
        _ if source.capabilities().acknowledges => Replay::Repeats,
        _ if !source.capabilities().supplies_position() && codec.position().is_none() => Replay::FireAndForget,
        PositionStore::Nowhere => Replay::FireAndForget,
        // The reader keeps the position, and decides where the feed resumes.
        PositionStore::Reader => Replay::Depends,
        _ if !sends_position => Replay::Depends,
        PositionStore::Checkpoint => Replay::Repeats,
        PositionStore::Fenced => Replay::Resumes,
    }
}

/// True if the flow stops while its node's session is unconfirmed. Uses the document's setting, or else the default for
/// its connectors.
pub fn stops_on_lease_loss(document: &Document) -> bool {
    document.supervision.on_lease_loss.unwrap_or_else(|| guarantees(document).on_lease_loss) == OnLeaseLoss::Stop
}

/// True if the flow sends its resume position to the upstream.
pub fn sends_position(document: &Document) -> bool {
    document.source.settings().is_some_and(|source| source.sends_position(&document.codec))
        || document.sends_position_as_time()
}

/// True if the sink delivers a batch record by record, but the flow's broker gets acknowledgements only for complete
/// batches. A flow that is interrupted within a batch then sends all of it again.
pub fn repeats_interrupted_batches(document: &Document) -> bool {
    let source = document.source.capabilities();
    source.acknowledges
        && !source.is_pushed
        && matches!(&document.sink, Sink::Http(sink) if sink.sends_single_records())
}

impl fmt::Display for Replay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Replay::Resumes => "exactly once: the feed resumes from the position stored with the data",
            Replay::Repeats => {
                "at least once: roughly the last second of records is repeated when a node is lost, and none \
                 in a planned move"
            }
            Replay::Depends => {
                "depends on the feed: the flow does not send its position, so records that the upstream \
                 skips are lost"
            }
            Replay::FireAndForget => "at most once across a handover: records sent while no node is reading are lost",
        })
    }
}

impl fmt::Display for Fencing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fencing::Enforced => {
                "enforced by the sink: a former holder's rows are refused in the commit that would write them"
            }
            Fencing::LeaseOnly => "by the lease only: a request that is already in flight may still arrive late",
        })
    }
}

impl fmt::Display for OnLeaseLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OnLeaseLoss::RideThrough => "ride_through",
            OnLeaseLoss::Stop => "stop",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::spec::{ProblemList, Secret, SourceCapabilities};

    /// A source that keeps its own position.
    struct Log;

    impl SourceSettings for Log {
        fn capabilities(&self) -> SourceCapabilities {
            SourceCapabilities { keeps_position: true, ..SourceCapabilities::STREAM }
        }

        fn check(&self, _: &Document, _: &mut ProblemList) {}

        fn visit_secrets(&mut self, _: &mut dyn FnMut(&str, &mut Secret)) {}

        fn files(&self) -> Vec<&str> {
            Vec::new()
        }
    }

    #[test]
    fn a_source_that_tracks_its_own_position_resumes_without_a_position_in_the_codec() {
        let codec = serde_json::from_str(r#"{"ndjson":{}}"#).unwrap();
        assert_eq!(replay_of(&Log, &codec, Log.sends_position(&codec), PositionStore::Fenced), Replay::Resumes);
        assert_eq!(replay_of(&Log, &codec, Log.sends_position(&codec), PositionStore::Checkpoint), Replay::Repeats);
        assert_eq!(replay_of(&Log, &codec, Log.sends_position(&codec), PositionStore::Nowhere), Replay::FireAndForget);
    }

    fn replay(source: &str) -> Replay {
        let text = format!(
            r#"{{"id":"a","source":{source},"codec":{{"ndjson":{{"position":"/seq"}}}},"sink":{{"sqlite":{{"path":"f","table":"t"}}}}}}"#
        );
        guarantees(&serde_json::from_str(&text).unwrap()).replay
    }

    #[test]
    fn a_source_resumes_only_if_it_sends_the_position_to_the_upstream() {
        for source in [
            r#"{"tcp":{"address":"h:1","hello":"FROM {position}"}}"#,
            r#"{"websocket":{"url":"ws://h/?from={position}"}}"#,
            r#"{"websocket":{"url":"ws://h","hello":"{position}"}}"#,
            r#"{"http":{"url":"http://h/?after={position}"}}"#,
            r#"{"http":{"url":"http://h/","headers":{"x-after":"{position}"}}}"#,
            r#"{"exec":{"name":"x","hello":"{position}"}}"#,
        ] {
            assert_eq!(replay(source), Replay::Resumes, "{source}");
        }
        for source in [
            r#"{"tcp":{"address":"h:1"}}"#,
            r#"{"tcp":{"address":"h:1","hello":"GO {channel}"}}"#,
            r#"{"websocket":{"url":"ws://h"}}"#,
            r#"{"http":{"url":"http://h/","events":true}}"#,
            r#"{"exec":{"name":"x"}}"#,
        ] {
            assert_eq!(replay(source), Replay::Depends, "{source}");
        }
    }
}
