//! How busy nodes are, and with which flows. Nodes tell counters, so a report that is lost costs nothing.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    id::{FlowId, NodeName, SessionId},
    token::Token,
};

/// A record costs about as much as so many bytes. A rough figure will do: the next round says what came of it.
const RECORD_BYTES: u64 = 100;
/// A shorter time says little.
const SPAN_MIN_MS: u64 = 500;

/// What a process says of itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProcessorTime {
    /// When, by its own clock.
    pub at_ms: u64,
    /// For how long its threads have used a processor, or waited for one.
    pub wanted_ms: u64,
    /// How many it may use, in thousandths.
    pub allowed: u64,
}

impl ProcessorTime {
    /// What it wanted between the two.
    pub fn since(self, earlier: ProcessorTime) -> Option<Processors> {
        let span = self.at_ms.checked_sub(earlier.at_ms).filter(|span| *span >= SPAN_MIN_MS)?;
        let wanted = self.wanted_ms.checked_sub(earlier.wanted_ms)?.checked_mul(1000)? / span;
        Some(Processors { allowed: self.allowed, wanted })
    }
}

/// A node's processors, in thousandths of one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Processors {
    /// How many it may use.
    pub allowed: u64,
    /// How many it used, or waited for.
    pub wanted: u64,
}

impl Processors {
    /// How busy it is, in thousandths. Above 1000 its threads queue.
    pub fn busy(self) -> u64 {
        self.wanted.saturating_mul(1000) / self.allowed.max(1)
    }
}

/// All counters at one time.
#[derive(Clone, Debug, Default)]
pub struct CounterSample {
    /// Of the nodes that tell theirs.
    pub nodes: BTreeMap<NodeName, (SessionId, ProcessorTime)>,
    /// Bytes and records, under that token.
    pub flows: BTreeMap<FlowId, (Token, u64, u64)>,
}

/// What was measured over one round. It is never stored.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Measured {
    /// The nodes that were there all the time, those that run no flows, too.
    pub nodes: BTreeMap<NodeName, Processors>,
    /// The work of each flow.
    pub flows: BTreeMap<FlowId, u64>,
    /// Those that were started meanwhile. They stay where they are.
    pub started: BTreeSet<FlowId>,
}

impl CounterSample {
    /// What happened between the two.
    pub fn since(&self, earlier: &CounterSample) -> Measured {
        let nodes = self.nodes.iter().filter_map(|(name, (session, time))| {
            let (_, then) = earlier.nodes.get(name).filter(|then| then.0 == *session)?;
            Some((name.clone(), time.since(*then)?))
        });
        let mut measured = Measured { nodes: nodes.collect(), ..Measured::default() };
        let work = |(_, bytes, records): &(Token, u64, u64)| bytes + records * RECORD_BYTES;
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
    fn counters_are_compared_within_one_life_only() {
        let sample = |life, second: u64| {
            let time = ProcessorTime { at_ms: second * 1000, wanted_ms: second * 600, allowed: 2000 };
            CounterSample {
                nodes: [("n".parse().unwrap(), (SessionId(life), time))].into(),
                flows: [("f".parse().unwrap(), (Token::first(1, life), second * 7, second))].into(),
            }
        };
        let Measured { nodes, flows, started } = sample(1, 15).since(&sample(1, 5));
        assert_eq!(Vec::from_iter(nodes.into_values().map(Processors::busy).chain(flows.into_values())), [300, 1070]);
        let anew = sample(2, 15).since(&sample(1, 5));
        assert_eq!((started.len(), anew.started.len(), anew.nodes.len()), (0, 1, 0));
        assert!(sample(1, 5).since(&sample(1, 5)).nodes.is_empty(), "it has said nothing since");
    }
}
