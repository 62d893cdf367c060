//! Keeps the facts about each flow that outlive the status reports of its holders.

use std::{collections::HashMap, time::Duration};

use tenure_control::flow_status::{
    memory::{FlowMemory, HolderFacts},
    past_moment::PastMoment,
};
use tenure_document::{id::FlowId, moment::Moment};

use crate::status::{FlowReport, FlowStatus};

/// The memory of every flow that has a record or a status.
#[derive(Debug, Default)]
pub(super) struct Memories(HashMap<FlowId, FlowMemory>);

impl Memories {
    pub(super) fn get(&self, id: &FlowId) -> Option<&FlowMemory> {
        self.0.get(id)
    }

    pub(super) fn entry(&mut self, id: &FlowId) -> &mut FlowMemory {
        self.0.entry(id.clone()).or_default()
    }

    pub(super) fn forget(&mut self, id: &FlowId) {
        self.0.remove(id);
    }

    /// Keeps the last record and the position of a status.
    pub(super) fn note(&mut self, status: &FlowStatus) {
        let FlowReport { flow, token, stage, last_record_age_ms, position, .. } = &status.report;
        let last_record =
            last_record_age_ms.map(|age| PastMoment::before(status.counted_at, Duration::from_millis(age)));
        self.entry(flow).note_status(*token, *stage, last_record, position.as_deref());
    }

    /// Keeps a holder's facts about a known flow, whose latest status is `status`.
    pub(super) fn note_facts(&mut self, now: Moment, facts: &HolderFacts, status: Option<&FlowStatus>) {
        if let Some(memory) = self.0.get_mut(&facts.flow) {
            memory.note_facts(now, facts, status.is_none_or(|status| status.report.token <= facts.token));
        }
    }
}
