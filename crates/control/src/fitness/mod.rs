//! Decides whether flows fail because of their node, or for a reason that affects all nodes.
//!
//! There are two kinds of *check*. One reads a flow's secrets and queries its sink. It writes nothing, and always makes
//! a new login, because a sink that rejects all new logins is not the fault of a new node. The other probes the route to
//! a flow's upstream, without opening a connection. A node checks a sample of the cluster's flows before it opens its
//! first session. After that, it checks its own flows if they fail, wait for their sink or receive nothing. A *witness*
//! is another node that repeats a failed check for comparison.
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
//! An upstream can also be reachable but refuse a node, for example because of its IP address. The check then fails if
//! all of that upstream's flows fail on the node, and the witnesses' evidence is that their own flows are connected.
//!
//! Failures that together affect at most a quarter of the flows are *minor*. The node then stays fit and ready, and
//! only the affected flows are placed elsewhere. One customer's secret or database therefore cannot stop a deployment.

mod case;
mod failing;
mod inspector;
mod share;
#[cfg(test)]
mod tests;
mod track_record;
mod upstreams;

use std::collections::BTreeMap;

use tenure_document::flow::{Document, reason::Code};

pub use self::{
    failing::FailingFlows,
    inspector::{CheckResult, Checked, Inspector, Subject, no_response},
    track_record::TrackRecord,
    upstreams::FeedState,
};
pub use crate::store_entry::self_check::{CheckKind, CheckStage, Failure, MAX_FAILURES, Needs, SelfCheck, Testimony};

/// Returns true if an error with this code is worth a check of the flow's [resources](CheckKind::Resources).
pub fn may_be_local(code: Code) -> bool {
    matches!(code, Code::SecretMissing | Code::ExecNotListed | Code::SinkUnreachable | Code::SinkRefuses)
}

/// Groups the flows by their [`Needs`] and returns one flow per group, largest group first.
pub fn representatives<'d>(
    kind: CheckKind,
    documents: impl Iterator<Item = &'d Document>,
) -> Vec<(Needs, &'d Document)> {
    largest_groups_first(documents.filter_map(|document| Some((kind.needs(document)?, document))))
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
