//! Finds the effects of an edit that its documents show, without waiting for any record.

use std::collections::BTreeMap;

use tenure_document::flow::{
    Document,
    guarantees::{Replay, guarantees},
};
use tenure_flow_rules::scope::{changes_table, position_hash};

use super::{Harm, HarmedFlows, Survey, baseline::removed_columns, waves::MAX_LISTED_HARMS};
use crate::cluster_state::ClusterState;

impl Survey {
    /// Returns the effects of the pending changes that a user may or may not intend.
    pub fn effects(&self, state: &ClusterState) -> Vec<HarmedFlows> {
        let mut groups = BTreeMap::<Harm, HarmedFlows>::new();
        for (id, _) in self.interruptions() {
            let Some(old) = state.flows.get(id) else { continue };
            for harm in effects(&old.value.document, &self.changed[id], state) {
                groups
                    .entry(harm.clone())
                    .or_insert_with(|| HarmedFlows { harm, count: 0, example: id.clone() })
                    .count += 1;
            }
        }
        groups.into_values().take(MAX_LISTED_HARMS).collect()
    }
}

fn effects(old: &Document, new: &Document, state: &ClusterState) -> impl Iterator<Item = Harm> {
    let effects = [
        (Harm::OtherTable, changes_table(old, new)),
        (Harm::OtherPosition, position_hash(old).is_some_and(|old| position_hash(new) != Some(old))),
        (Harm::WeakerGuarantee, is_weaker(new, guarantees(old).replay)),
        (Harm::NoEligibleNode, loses_nodes(old, new, state)),
        (Harm::Filtered, changes_filter(old, new)),
    ];
    let effects = effects.into_iter().filter_map(|(harm, applies)| applies.then_some(harm));
    effects.chain(removed_columns(old, new).into_iter().map(Harm::EmptyColumn))
}

/// True if the document gives a weaker guarantee than `earlier`.
pub(super) fn is_weaker(document: &Document, earlier: Replay) -> bool {
    let strength = |replay| match replay {
        Replay::Resumes => 3,
        Replay::Repeats => 2,
        Replay::Depends => 1,
        Replay::FireAndForget => 0,
    };
    strength(guarantees(document).replay) < strength(earlier)
}

/// True if a live node has the labels that the flow requires.
pub(super) fn has_node(document: &Document, state: &ClusterState) -> bool {
    state.nodes.values().any(|node| node.value.runs_flows && node.value.has_labels(&document.placement.require))
}

/// True if a node may run the flow before the change, but none afterwards.
pub(super) fn loses_nodes(old: &Document, new: &Document, state: &ClusterState) -> bool {
    old.placement.require != new.placement.require && has_node(old, state) && !has_node(new, state)
}

/// True if `new` filters records, and may select other ones than `old`.
pub(super) fn changes_filter(old: &Document, new: &Document) -> bool {
    let has_same_conditions = old.codec.conditions().eq(new.codec.conditions())
        && old.sink.routes().map(|it| it.conditions).eq(new.sink.routes().map(|it| it.conditions));
    let has_other_filter = new.codec.settings().other_filter().is_some() && old.codec != new.codec;
    new.filters_records() && (!has_same_conditions || has_other_filter)
}
