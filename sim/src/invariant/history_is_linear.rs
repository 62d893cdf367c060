//! A flow's batches are numbered without gaps, and no record is stored twice unless a user has moved the flow's
//! position back. Records are stored in order.
//!
//! For a live feed, only the numbers of the batches are checked, because a former holder's records can be stored late.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::id::FlowId;

use super::Invariant;
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct HistoryIsLinear {
    at: BTreeMap<(usize, FlowId), At>,
    /// The flows with live feeds. Their records can be stored late, and are checked by separate invariants.
    live: BTreeSet<FlowId>,
}

impl Invariant for HistoryIsLinear {
    fn rule(&self) -> &'static str {
        "history_is_linear"
    }

    fn sentence(&self) -> &'static str {
        "A flow's batches in a sink are numbered without a gap, and no record comes twice or out of order."
    }

    fn check(&mut self, _: Time, event: &Event) -> Result<(), String> {
        match event {
            Event::LiveFeed(flow) => drop(self.live.insert(flow.clone())),
            Event::Committed { sink, flow, token, seq, records, .. } => {
                let at = self.at.entry((*sink, flow.clone())).or_default();
                if *seq != at.seq + 1 {
                    return Err(format!("{flow} {token} db{sink}: batch {seq} after {}", at.seq));
                }
                let rising = at.last.iter().chain(records).zip(records.iter().skip(usize::from(at.last.is_none())));
                if let Some((last, next)) = rising.into_iter().find(|(last, next)| next <= last)
                    && !self.live.contains(flow)
                {
                    return Err(format!("{flow} {token} db{sink}: record {next} after {last}"));
                }
                (at.seq, at.unconfirmed) = (*seq, records.len());
                at.last = records.last().copied().or(at.last);
                at.records.extend(records);
            }
            Event::Settled { sink, flow, seq, .. } => {
                let at = self.at.get_mut(&(*sink, flow.clone())).filter(|at| at.seq == *seq);
                at.into_iter().for_each(|at| at.unconfirmed = 0);
            }
            // A seek may make the flow store its records again.
            Event::Claimed { sink, flow, origin, .. } => {
                let at = self.at.entry((*sink, flow.clone())).or_default();
                if *origin > at.origin {
                    (at.origin, at.last) = (*origin, None);
                }
            }
            Event::Rewound { sink, flow, row, records } => {
                let at = self.at.entry((*sink, flow.clone())).or_default();
                (at.seq, at.origin) = row.map_or((0, 0), |row| (row.seq, row.origin));
                // Without the fence, nothing shows whether a batch without a confirmation was stored.
                let is_in_doubt = row.is_none() && *records == at.records.len();
                let doubtful = if is_in_doubt { at.unconfirmed } else { 0 };
                at.records.truncate(*records);
                (at.last, at.unconfirmed) = (at.records.iter().rev().nth(doubtful).copied(), 0);
            }
            _ => (),
        }
        Ok(())
    }
}

#[derive(Default)]
struct At {
    seq: u64,
    origin: u64,
    last: Option<u64>,
    records: Vec<u64>,
    /// The number of records in the last batch, until its holder learns that it is stored.
    unconfirmed: usize,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{accuses, acquits, committed, flow, holder, rewound, token};

    #[test]
    fn batches_and_their_records_must_be_committed_in_order() {
        acquits::<HistoryIsLinear>([committed(1, 1, 1, &[1, 2]), committed(2, 2, 2, &[3, 5])]);
        accuses::<HistoryIsLinear>([committed(1, 1, 1, &[1]), committed(1, 1, 3, &[2])]);
        accuses::<HistoryIsLinear>([committed(1, 1, 1, &[1]), committed(1, 1, 1, &[2])]);
        accuses::<HistoryIsLinear>([committed(1, 1, 1, &[1, 2]), committed(1, 1, 2, &[2, 3])]);
        accuses::<HistoryIsLinear>([committed(1, 1, 1, &[2, 1])]);
    }

    #[test]
    fn a_record_may_be_committed_a_second_time_only_after_a_seek() {
        let (token, holder) = (token(1), holder(1));
        let claim = |origin| Event::Claimed { sink: 0, flow: flow(), token, holder, seq: 1, position: None, origin };
        let sought = [committed(1, 1, 1, &[1, 2]), claim(1), committed(1, 1, 2, &[2])];
        acquits::<HistoryIsLinear>(sought.clone());
        accuses::<HistoryIsLinear>(sought.into_iter().chain([claim(1), committed(1, 1, 3, &[2])]));
        accuses::<HistoryIsLinear>([committed(1, 1, 1, &[1, 2]), claim(0), committed(1, 1, 2, &[2])]);
    }

    #[test]
    fn only_records_that_the_sink_lost_may_be_committed_again() {
        let forgotten = [committed(1, 1, 1, &[1]), committed(1, 1, 2, &[2, 3]), rewound(1, 1, 1, 1)];
        acquits::<HistoryIsLinear>(forgotten.clone().into_iter().chain([committed(1, 1, 2, &[2])]));
        accuses::<HistoryIsLinear>(forgotten.into_iter().chain([committed(1, 1, 2, &[1])]));
    }
}
