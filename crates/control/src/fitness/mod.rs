//! Decides whether flows fail because of their node, or for a reason that affects all nodes.
//!
//! A *check* of a flow reads its secrets and queries its sink. It writes nothing and does not connect to the upstream.
//! It always makes a new login, because a sink that rejects all new logins is not the fault of a new node.
//! A node checks a sample of the cluster's flows before it opens its first session. After that, it checks any of its
//! own flows that fail. A *witness* is another node that repeats a failed check for comparison.
//!
//! ```text
//!   a check fails here --> published in the node's record, naming up to three witnesses
//!                            |  the witnesses repeat the check, and publish their results
//!                            |-- one reaches a later stage, and the check keeps failing here --> the node is unfit
//!                            '-- none reaches a later stage --> a shared failure: no flows move
//! ```
//!
//! Until the check passes, an unfit node reports that it is not ready, accepts no new flows, and gives up its failing
//! flows so that they can run elsewhere.
//!
//! Failures that together affect at most a quarter of the flows are *minor*. The node then stays fit and ready, and
//! only the affected flows are placed elsewhere. One customer's secret or database therefore cannot stop a deployment.
//!
//! Nodes notice the start and the end of an outage at different times. A node that holds live feeds therefore becomes
//! unfit because of a sink only after a grace period. Its backlogs keep the records meanwhile, whereas a move would
//! close the feeds' connections.

mod failing;
mod inspector;
mod share;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use tenure_document::flow::{Document, reason::Code};

pub use self::{
    failing::FailingFlows,
    inspector::{CheckResult, InspectedNode, Inspector, Subject},
};
pub use crate::store_entry::self_check::{CheckStage, Failure, MAX_FAILURES, Needs, SelfCheck, Testimony};

/// Returns true if an error with this code might be specific to one node. Such an error is worth a health check of the
/// node.
pub fn may_be_local(code: Code) -> bool {
    matches!(code, Code::SecretMissing | Code::ExecNotListed | Code::SinkUnreachable | Code::SinkRefuses)
}

/// Groups the flows by their [`Needs`] and returns one flow per group, largest group first.
pub fn representatives<'d>(documents: impl Iterator<Item = &'d Document>) -> Vec<(Needs, &'d Document)> {
    largest_groups_first(documents.map(|document| (Needs::of(document), document)))
}

fn largest_groups_first<'d>(flows: impl Iterator<Item = (Needs, &'d Document)>) -> Vec<(Needs, &'d Document)> {
    let mut groups: BTreeMap<Needs, (usize, &Document)> = BTreeMap::new();
    for (needs, document) in flows {
        let (count, chosen) = groups.entry(needs).or_insert((0, document));
        *count += 1;
        // Prefer a flow with a long ID. The flow's document is later fetched by a prefix query on that ID, and a longer
        // prefix matches fewer unrelated keys.
        if document.id.as_str().len() > chosen.id.as_str().len() {
            *chosen = document;
        }
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, (count, _))| std::cmp::Reverse(*count));
    groups.into_iter().map(|(needs, (_, document))| (needs, document)).collect()
}
