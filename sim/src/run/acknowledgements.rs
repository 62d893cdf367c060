//! Runs in which the upstream behaves like a message broker. It delivers messages, and sends them again after a
//! reconnect unless they were acknowledged.
//!
//! A run has three servers, two workers and 16 flows. The simulator injects the standard faults for 100 simulated
//! seconds.
//!
//! - Every feed that can be read again consists of messages. A message has up to 64 records, so it can be wider than
//!   the smallest batch.
//! - Some sources keep their own position. The others rely on the codec's position, and their messages can be split
//!   between batches.
//! - One in four of these feeds is fast enough for messages to arrive while a batch is being written.
//! - An acknowledgement reaches the upstream only when the pipeline next polls or closes the source. It is lost if the
//!   connection ends first.
//!
//! # Invariants
//!
//! All invariants of the standard runs apply, as well as these:
//!
//! - `only_commits_are_acknowledged`: A message is acknowledged only after all of its records were committed.
//! - `everything_is_acknowledged`: Once the faults and the feeds have ended, the upstream has received an
//!   acknowledgement for every message.
//!
//! # What is not simulated
//!
//! - The flows' documents have a `tcp` source, so the pipeline does not shorten its delays as it does for a source that
//!   declares acknowledgements.
//! - The broker never loses a message. A property test in `crates/sources/src/broker_rules/tests.rs` combines retention
//!   with crashes.
//! - No sink discards queued records when its flow stops. The tests in
//!   `testing/connector-tests/tests/quick/flows/acks.rs` cover that case, and the `ingest` source.

use std::{ops::Range, time::Duration};

use tenure_document::{flow::Spec, id::FlowId, moment::Rng};

use super::stage::Stage;
use crate::upstream::{Class, Feed};

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 5_000_000..6_000_000;

/// Turns every feed that can be read again into a feed of messages. One in four of these feeds is made fast enough for
/// messages to arrive while a batch is being written.
pub(super) fn prepare_feeds(flows: &mut [(Spec, Feed)], mut dice: Rng) {
    for (n, (_, feed)) in flows.iter_mut().filter(|(_, feed)| feed.class != Class::Forgets).enumerate() {
        feed.is_acknowledged = true;
        if n % 4 == 0 {
            feed.every = Duration::from_millis(30 + dice.below(70));
        }
    }
}

impl Stage {
    /// Checks that the upstream has received every acknowledgement. Call this after the feeds have ended.
    pub(super) fn judge_acknowledgements(&self, id: &FlowId) {
        let upstream = &self.around.upstream;
        let (acknowledged, newest) = (upstream.acknowledged(id), upstream.newest(id));
        if upstream.feed(id).is_some_and(|feed| feed.is_acknowledged) && acknowledged != newest {
            self.fail(
                "everything_is_acknowledged",
                format!("{id}: {acknowledged} of {newest} records are acknowledged"),
            );
        }
    }
}
