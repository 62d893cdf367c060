//! Remembers the harm that a wave has tolerated. A few harmed flows in each wave may be all the flows of one customer.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{flow::Document, id::FlowId};
use tenure_flow_rules::vitals::ColumnSet;

use super::{Baseline, Wave, baseline::MAX_WAVE_COLUMNS};

/// Maximum number of flows that a wave takes over from the previous one.
const MAX_CARRIED_FLOWS: usize = 128;

impl Wave {
    /// Returns the number of flows that this wave changes.
    pub(super) fn size(&self) -> usize {
        self.flows.len() - self.carried.len()
    }

    /// Returns a wave that changes nothing, and has only the flows with these indexes.
    pub(super) fn rest(&self, harmed: &BTreeSet<usize>) -> Option<Box<Wave>> {
        let (flows, baselines, columns, weakened, unplaceable, carried, harmed_by_change) = Default::default();
        let mut rest =
            Wave { flows, baselines, columns, weakened, unplaceable, carried, harmed_by_change, ..self.clone() };
        rest.carry(self, harmed);
        (!harmed.is_empty()).then(|| Box::new(rest))
    }

    /// Adds the flows of `last` that have these indexes.
    pub(super) fn carry(&mut self, last: &Wave, harmed: &BTreeSet<usize>) {
        for index in harmed.iter().copied().take(MAX_CARRIED_FLOWS) {
            let Err(at) = self.flows.binary_search(&last.flows[index]) else { continue };
            let baseline = last.baselines.get(index).cloned().flatten();
            let baseline = baseline.map(|it| {
                let [filled, distant] = [it.filled, it.distant].map(|columns| self.with_columns(last, columns));
                Baseline { filled, distant, ..it }
            });
            self.flows.insert(at, last.flows[index].clone());
            self.baselines.insert(at, baseline);
            let shifted = |index: usize| index + usize::from(index >= at);
            self.weakened = self.weakened.iter().map(|(index, replay)| (shifted(*index), *replay)).collect();
            self.unplaceable = self.unplaceable.iter().copied().map(shifted).collect();
            self.harmed_by_change = self.harmed_by_change.iter().copied().map(shifted).collect();
            self.carried = self.carried.iter().copied().map(shifted).chain([at]).collect();
        }
    }

    /// Translates a set of the columns of `last` into one of this wave's columns.
    fn with_columns(&mut self, last: &Wave, columns: ColumnSet) -> ColumnSet {
        let names = last.columns.iter().enumerate().filter(|(index, _)| columns.contains(*index));
        ColumnSet::of(names.filter_map(|(_, name)| {
            if !self.columns.contains(name) && self.columns.len() < MAX_WAVE_COLUMNS {
                self.columns.push(name.clone());
            }
            self.columns.iter().position(|it| it == name)
        }))
    }
}

/// True if at least two of the `harmed` flows share a label, and outnumber the other flows with that label. `unharmed`
/// lists the running flows that the version has changed.
pub(super) fn harms_a_label<'d, I: Iterator<Item = &'d Document>>(
    harmed: &BTreeMap<&FlowId, &Document>,
    unharmed: impl Fn() -> I,
) -> bool {
    let mut counts = BTreeMap::new();
    for label in harmed.values().flat_map(|document| &document.labels) {
        *counts.entry(label).or_insert(0_usize) += 1;
    }
    counts.into_iter().filter(|(_, count)| *count > 1).any(|((key, value), count)| {
        let mut others = unharmed().filter(|it| it.labels.get(key) == Some(value) && !harmed.contains_key(&it.id));
        others.nth(count - 1).is_none()
    })
}
