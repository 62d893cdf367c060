//! Measures the CPU load of each node and the traffic of each flow. Nodes report cumulative counters, so a lost report
//! does no harm.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tenure_document::{
    id::{FlowId, NodeName, SessionId},
    token::Token,
};

/// The cost of processing one record, expressed as an equivalent number of bytes. It is used to choose flows to swap
/// between nodes. A rough estimate is enough, because the real load is measured again after each swap.
const RECORD_COST_BYTES: u64 = 100;
/// Minimum time between two samples for a meaningful measurement, in milliseconds.
const MIN_SAMPLE_SPAN_MS: u64 = 500;

/// The CPU counters that a process reports about itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProcessorTime {
    /// The time of the sample on the process's own clock, in milliseconds.
    pub at_ms: u64,
    /// The total time for which the process's threads have run on a processor or waited for one, in milliseconds.
    pub wanted_ms: u64,
    /// The number of processors that the process may use, in thousandths.
    pub allowed: u64,
}

impl ProcessorTime {
    /// Returns the average CPU demand since the `earlier` sample, or `None` if the two are too close together or out of
    /// order.
    pub fn since(self, earlier: ProcessorTime) -> Option<Processors> {
        let span = self.at_ms.checked_sub(earlier.at_ms).filter(|span| *span >= MIN_SAMPLE_SPAN_MS)?;
        let wanted = self.wanted_ms.checked_sub(earlier.wanted_ms)?.checked_mul(1000)? / span;
        Some(Processors { allowed: self.allowed, wanted })
    }
}

/// A node's CPU limit and demand, in thousandths of a processor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Processors {
    /// The CPU that the node may use.
    pub allowed: u64,
    /// The CPU demand: the time that the node's threads spent running or waiting for a processor.
    pub wanted: u64,
}

impl Processors {
    /// Returns the node's CPU demand in thousandths of its CPU limit. A value above 1000 means that threads are waiting
    /// for a processor.
    pub fn busy(self) -> u64 {
        self.wanted.saturating_mul(1000) / self.allowed.max(1)
    }
}

/// A sample of the counters of all nodes and flows.
#[derive(Clone, Debug, Default)]
pub struct CounterSample {
    /// The session and CPU counters of each node that reports them.
    pub nodes: BTreeMap<NodeName, (SessionId, ProcessorTime)>,
    /// For each flow, its fencing token and the bytes and records counted under that token.
    pub flows: BTreeMap<FlowId, (Token, u64, u64)>,
}

/// The load measured between two consecutive samples. It is never stored.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Measured {
    /// The CPU load of each node that was present for the whole measurement period, including nodes that run no flows.
    pub nodes: BTreeMap<NodeName, Processors>,
    /// The work done by each flow: its bytes, plus a fixed cost per record.
    pub flows: BTreeMap<FlowId, u64>,
    /// The flows that started during the measurement period. Load balancing does not swap these flows between nodes.
    pub started: BTreeSet<FlowId>,
}

impl CounterSample {
    /// Returns the load between the `earlier` sample and this one.
    pub fn since(&self, earlier: &CounterSample) -> Measured {
        let nodes = self.nodes.iter().filter_map(|(name, (session, time))| {
            let (_, then) = earlier.nodes.get(name).filter(|then| then.0 == *session)?;
            Some((name.clone(), time.since(*then)?))
        });
        let mut measured = Measured { nodes: nodes.collect(), ..Measured::default() };
        let work = |(_, bytes, records): &(Token, u64, u64)| bytes + records * RECORD_COST_BYTES;
        for (id, now) in &self.flows {
            let then = earlier.flows.get(id).filter(|then| then.0 == now.0);
            measured.flows.insert(id.clone(), work(now).saturating_sub(then.map_or(0, work)));
            measured.started.extend(then.is_none().then(|| id.clone()));
        }
        measured
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_not_calculated_from_counters_that_span_a_restart() {
        let sample = |life, second: u64| {
            let time = ProcessorTime { at_ms: second * 1000, wanted_ms: second * 600, allowed: 2000 };
            CounterSample {
                nodes: [("n".parse().unwrap(), (SessionId(life), time))].into(),
                flows: [("f".parse().unwrap(), (Token::first(1, life), second * 7, second))].into(),
            }
        };
        let Measured { nodes, flows, started } = sample(1, 15).since(&sample(1, 5));
        assert_eq!(Vec::from_iter(nodes.into_values().map(Processors::busy).chain(flows.into_values())), [300, 1070]);
        let restarted = sample(2, 15).since(&sample(1, 5));
        assert_eq!((started.len(), restarted.started.len(), restarted.nodes.len()), (0, 1, 0));
        assert!(sample(1, 5).since(&sample(1, 5)).nodes.is_empty(), "there is no newer sample");
    }
}
