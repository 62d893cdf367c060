//! Limits the rate at which a node starts flows, using a token bucket. Tokens are counted in thousandths, so that
//! rounding does not lower the rate.

use std::collections::{BTreeSet, VecDeque};

use tenure_document::{id::FlowId, moment::Moment};

/// The rate limiter for flow starts, with a FIFO queue of the flows that are waiting to start.
#[derive(Clone, Debug)]
pub struct StartLimit {
    per_second: u32,
    milli_tokens: u64,
    /// A second token bucket, which limits the rate at which pipelines actually start. The first bucket only limits the
    /// rate at which flows leave the queue.
    ///
    /// An updated flow leaves the queue, stops its old pipeline, and then starts a new one. If the sink is slow, many
    /// old pipelines exit together. Without this bucket, their replacements would all start at once.
    milli_starts: u64,
    filled: Moment,
    queue: VecDeque<FlowId>,
    /// The flows in the queue, used to avoid duplicates.
    waiting: BTreeSet<FlowId>,
}

/// The capacity of each token bucket, given as the number of milliseconds needed to fill it.
const BURST_MS: u64 = 100;
/// The cost of starting one flow: one token from the rate limiter's bucket, counted in thousandths.
const START_COST: u64 = 1000;

impl StartLimit {
    /// Creates a limiter that allows `per_second` starts per second (at least one).
    pub fn new(per_second: u32) -> StartLimit {
        let per_second = per_second.max(1);
        let (queue, waiting) = (VecDeque::new(), BTreeSet::new());
        StartLimit { per_second, milli_tokens: u64::MAX, milli_starts: u64::MAX, filled: Moment(0), queue, waiting }
    }

    /// Adds the flow to the queue. A flow that is already queued keeps its place.
    pub fn enqueue(&mut self, flow: FlowId) {
        if self.waiting.insert(flow.clone()) {
            self.queue.push_back(flow);
        }
    }

    /// Dequeues the next flow if the rate limit allows a start now. The flow counts against the limit only when `spend`
    /// is called. A flow that no longer needs to start therefore does not delay the others.
    pub fn take(&mut self, now: Moment) -> Option<FlowId> {
        if !self.allows_start(now) || self.milli_tokens < START_COST {
            return None;
        }
        let flow = self.queue.pop_front()?;
        self.waiting.remove(&flow);
        Some(flow)
    }

    /// Returns true if the rate limit allows an updated flow to start its new pipeline now. Such a flow has already
    /// waited in the start queue, and then waited for its old pipeline to stop.
    pub fn allows_start(&mut self, now: Moment) -> bool {
        self.fill(now);
        self.milli_starts >= START_COST
    }

    /// Records that a flow has started.
    pub fn started(&mut self) {
        self.milli_starts = self.milli_starts.saturating_sub(START_COST);
    }

    /// Takes one token from the rate limiter's bucket, for the flow that `take` last returned.
    pub fn spend(&mut self) {
        self.milli_tokens = self.milli_tokens.saturating_sub(START_COST);
    }

    /// Returns true if any flow is queued.
    pub fn is_waiting(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Empties the queue.
    pub fn clear(&mut self) {
        self.queue.clear();
        self.waiting.clear();
    }

    fn fill(&mut self, now: Moment) {
        let passed = now.since(self.filled).as_millis() as u64;
        self.filled = self.filled.max(now);
        let room = (u64::from(self.per_second) * BURST_MS).max(START_COST);
        for bucket in [&mut self.milli_tokens, &mut self.milli_starts] {
            *bucket = bucket.saturating_add(passed.saturating_mul(u64::from(self.per_second))).min(room);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_queued_flows(per_second: u32, flows: usize) -> StartLimit {
        let mut rate_limit = StartLimit::new(per_second);
        (0..flows).for_each(|n| rate_limit.enqueue(FlowId::new(&format!("f{n}")).unwrap()));
        rate_limit
    }

    #[test]
    fn the_start_rate_stays_near_the_limit_for_any_tick_interval() {
        for tick in [1, 7, 20, 130] {
            let mut rate_limit = with_queued_flows(500, 5000);
            let mut started = 0;
            for now in (0..=1000).step_by(tick) {
                while rate_limit.take(Moment(now)).is_some() {
                    rate_limit.spend();
                    started += 1;
                }
            }
            assert!((380..=560).contains(&started), "tick {tick}: {started}");
        }
    }

    #[test]
    fn a_limit_of_one_per_second_allows_the_next_start_only_after_a_full_second() {
        let mut rate_limit = with_queued_flows(1, 3);
        assert!(rate_limit.take(Moment(0)).is_some());
        rate_limit.spend();
        assert!(rate_limit.take(Moment(999)).is_none());
        assert!(rate_limit.take(Moment(1000)).is_some());
        assert!(rate_limit.is_waiting());
    }

    #[test]
    fn a_flow_that_is_dequeued_but_not_started_does_not_count_towards_the_rate_limit() {
        let mut rate_limit = with_queued_flows(1, 3);
        assert!((0..3).all(|_| rate_limit.take(Moment(0)).is_some()), "none of them was spent");
    }

    #[test]
    fn a_flow_that_is_enqueued_twice_is_queued_only_once() {
        let mut rate_limit = with_queued_flows(500, 1);
        rate_limit.enqueue(FlowId::new("f0").unwrap());
        assert!(rate_limit.take(Moment(0)).is_some());
        assert!(!rate_limit.is_waiting());
    }
}
