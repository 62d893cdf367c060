//! Decides which feeds may be read a little later, together with other feeds.

use std::time::Duration;

use tenure_document::{
    flow::{
        Document,
        spec::{Column, SourceKind},
    },
    moment::Moment,
};

/// The time between the starts of two rounds, in which the shard reads its feeds and submits their rows. Each round costs
/// the database a transaction, and a row waits for at most one round.
pub const ROUND_INTERVAL: Duration = Duration::from_millis(150);
/// The longest time for which the shard works in one round. The flows that it has not reached by then leave it.
pub const MAX_ROUND_DURATION: Duration = Duration::from_millis(75);
/// How long a flow in the shard may remain unaware that its batch is committed. A slow feed's next record usually
/// arrives by then, so that its state is loaded into the processor's caches once for each record instead of twice.
pub const MAX_RESULT_DELAY: Duration = Duration::from_secs(2);
/// The number of steps that a flow may take in one round. A flow that still has work then leaves, because it would
/// otherwise fall behind a feed of many small messages.
pub const MAX_STEPS_PER_ROUND: usize = 256;
/// The number of flows that a node reads without a delay, because so few wake-ups cost little.
pub const MAX_PROMPT_FLOWS: usize = 16;
/// A feed is slow if it sends at most this much in each [`RATE_PERIOD`]. One round's data then fits into its socket.
const MAX_SLOW_BYTES: u64 = 256 * 1024;
const RATE_PERIOD: Duration = Duration::from_secs(1);
/// How long a flow stays away from the shard after it has had to leave.
const REJOIN_DELAY: Duration = Duration::from_secs(3);

/// Decides whether a flow runs in the shard of slow feeds, or in a task of its own.
#[derive(Debug, Default)]
pub struct ThreadChoice {
    period_end: Moment,
    /// The number of bytes that the flow had read when the period began.
    bytes_before: u64,
    not_before: Moment,
}

impl ThreadChoice {
    /// Notes the number of bytes that the flow has read so far. Returns true if the flow may be in the shard.
    pub fn may_share(&mut self, now: Moment, bytes: u64) -> bool {
        let is_fast = bytes - self.bytes_before > MAX_SLOW_BYTES;
        if is_fast {
            self.leave(now);
        }
        if is_fast || now >= self.period_end {
            (self.period_end, self.bytes_before) = (now.after(RATE_PERIOD), bytes);
        }
        now >= self.not_before
    }

    /// Keeps the flow away from the shard for a while.
    pub fn leave(&mut self, now: Moment) {
        self.not_before = now.after(REJOIN_DELAY);
    }
}

/// Returns whether the flow's data may wait in its socket.
///
/// A column with the time of arrival would be wrong, and two connections are compared by those times. An upstream may
/// wait for a reply before it sends more. The rows for any other sink than a database, or for a sink with `linger: 0s`,
/// are expected at once.
pub fn may_delay_reads(flow: &Document) -> bool {
    let is_arrival = |column: &Column| matches!(column, Column::Meta(_));
    matches!(flow.source.given().next(), Some(SourceKind::Tcp(_) | SourceKind::WebSocket(_)))
        && flow.continuity.is_none()
        && flow.source.control_messages().answers.iter().all(|rule| rule.send.is_none())
        && flow.sink.database().is_some()
        && flow.sink.linger() != Some(Duration::ZERO)
        && !flow.sink.columns().any(|it| is_arrival(it.column))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn may_delay(hello: &str, sink: Value) -> bool {
        may_delay_source(json!({"tcp": {"address": "feed:1", "hello": hello}}), sink)
    }

    fn may_delay_source(source: Value, sink: Value) -> bool {
        let flow = json!({"id": "f", "source": source, "codec": {"ndjson": {"position": "/n"}}, "sink": sink});
        may_delay_reads(&serde_json::from_str(&flow.to_string()).unwrap())
    }

    #[test]
    fn only_a_feed_into_a_database_without_needing_exact_times_is_read_later() {
        let sqlite = |field: &str, value: Value| json!({"sqlite": {"path": "x", "table": "t", field: value}});
        assert!(may_delay("FROM {position}", sqlite("linger", json!("1s"))));
        assert!(may_delay("SUBSCRIBE", sqlite("linger", json!("1s"))));
        assert!(!may_delay("FROM {position}", sqlite("linger", json!("0s"))));
        assert!(!may_delay("FROM {position}", sqlite("columns", json!({"at": {"meta": "received_at"}}))));
        assert!(!may_delay("FROM {position}", json!({"stdout": {}})));
    }

    #[test]
    fn a_flow_shares_the_thread_only_while_its_feed_is_slow() {
        let (mut choice, mut total) = (ThreadChoice::default(), 0);
        let mut read = |millis, bytes| {
            total += bytes;
            choice.may_share(Moment(millis), total)
        };
        assert!((0..100).all(|tenth| read(tenth * 100, MAX_SLOW_BYTES / 10)));
        assert!(!read(10_000, MAX_SLOW_BYTES + 1));
        assert!((101..200).all(|tenth| !read(tenth * 100, MAX_SLOW_BYTES / 9)));
        assert!(read(23_000, 1));
    }

    #[test]
    fn a_feed_with_a_keepalive_timeout_is_read_with_the_others() {
        let source = json!({"websocket": {"url": "wss://feed", "keepalive": {"every": "5s", "timeout": "1s"}}});
        assert!(may_delay_source(source, json!({"sqlite": {"path": "x", "table": "t"}})));
    }

    #[test]
    fn a_feed_whose_upstream_may_wait_for_replies_is_read_at_once() {
        for (send, expected) in [(json!("ACK"), false), (Value::Null, true)] {
            let answers = json!([{"to": {"at": "/ack"}, "send": send}]);
            let source = json!({"tcp": {"address": "feed:1", "hello": "FROM {position}", "answers": answers}});
            assert_eq!(may_delay_source(source, json!({"sqlite": {"path": "x", "table": "t"}})), expected);
        }
    }
}
