//! Every batch that was reported to a pipeline as durable has been committed in the sink.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{id::FlowId, token::Token};

use super::Invariant;
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct SettledIsKept {
    durable: BTreeMap<(usize, FlowId), BTreeSet<(Token, u64)>>,
}

impl Invariant for SettledIsKept {
    fn rule(&self) -> &'static str {
        "settled_is_kept"
    }

    fn sentence(&self) -> &'static str {
        "What a pipeline was told is durable is in the sink."
    }

    fn check(&mut self, _: Time, event: &Event) -> Result<(), String> {
        match event {
            Event::Committed { sink, flow, token, seq, .. } => {
                self.durable.entry((*sink, flow.clone())).or_default().insert((*token, *seq));
            }
            // The sink may lose a commit while its confirmation is in transit. That is not a violation, because the
            // batch was durable when the confirmation was sent.
            Event::Settled { sink, flow, token, seq, .. } => {
                let durable = self.durable.get(&(*sink, flow.clone()));
                if !durable.is_some_and(|durable| durable.contains(&(*token, *seq))) {
                    return Err(format!("{flow} {token} db{sink}: batch {seq} was called durable and is not"));
                }
            }
            _ => (),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{accuses, acquits, committed, flow, pid, token};

    fn settled(epoch: u64, seq: u64) -> Event {
        Event::Settled { pid: pid(1), sink: 0, flow: flow(), token: token(epoch), seq }
    }

    #[test]
    fn a_batch_may_be_reported_as_durable_only_after_it_is_committed() {
        acquits::<SettledIsKept>([committed(1, 1, 1, &[1]), committed(1, 1, 2, &[2]), settled(1, 1), settled(1, 2)]);
        accuses::<SettledIsKept>([settled(1, 1)]);
        accuses::<SettledIsKept>([committed(1, 1, 1, &[1]), settled(1, 2)]);
        // A batch with the same number but a different token does not count.
        accuses::<SettledIsKept>([committed(2, 2, 1, &[1]), settled(1, 1)]);
    }
}
