//! Runs in which the upstream delivers messages, and waits for them to be acknowledged.

use std::{ops::Range, time::Duration};

use tenure_core::{flow::Spec, id::FlowId, moment::Rng};

use super::stage::Stage;
use crate::upstream::{Class, Feed};

/// The seeds of these runs.
pub const SEEDS: Range<u64> = 5_000_000..6_000_000;

/// Turns every feed that can be read again into a feed of messages. One in four of them gets fast enough for messages
/// to arrive while a batch is being written.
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
