//! Passes the knowledge of a flow's last commit from one holder to the next.

use tenure_document::token::Token;
use tenure_flow_rules::last_commit::{LastCommit, place_of};

use super::{InboxOrder, Purpose, Why};

impl InboxOrder {
    /// Returns what a run under `token` knows about the commits of earlier holders. An earlier run of this holder may have
    /// made further commits.
    pub fn last_commit(&self, token: Token) -> Option<LastCommit> {
        let (assignment, flow) = (&self.assignment, &self.flow);
        match assignment.last_commit.as_deref().filter(|last| last.place == place_of(&flow.document, flow.origin)) {
            Some(last) if token == assignment.token => Some(last.clone()),
            Some(last) => Some(last.outdated()),
            None if matches!(assignment.why, Why::HolderGone { .. }) && flow.seek.is_none() => {
                LastCommit::unknown(&flow.document, flow.origin, assignment.token)
            }
            None => None,
        }
    }

    /// Returns a copy of the order for a holder that gives the flow up. `known` is what the holder knows about its own runs.
    #[must_use]
    pub fn with_last_commit(&self, known: Option<LastCommit>) -> InboxOrder {
        let mut order = self.clone();
        if order.assignment.purpose == Purpose::Run {
            let earlier = || self.assignment.last_commit.as_ref().map(|last| last.outdated());
            order.assignment.last_commit = known.or_else(earlier).map(Box::new);
        }
        order
    }
}
