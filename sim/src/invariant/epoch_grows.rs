//! A flow's fencing tokens in the store never decrease, and no token is ever assigned to two sessions.

use std::collections::BTreeMap;

use tenure_document::{
    id::{FlowId, NodeName, SessionId},
    token::Token,
};

use super::Invariant;
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct EpochGrows {
    latest: BTreeMap<FlowId, (Token, (NodeName, SessionId))>,
}

impl Invariant for EpochGrows {
    fn rule(&self) -> &'static str {
        "epoch_grows"
    }

    fn sentence(&self) -> &'static str {
        "A flow's tokens in the store only grow, and none is ever given to two sessions."
    }

    fn check(&mut self, _: Time, event: &Event) -> Result<(), String> {
        let Event::Assigned { flow, assignment, .. } = event else { return Ok(()) };
        // A released assignment grants no token. A restored store may contain such an assignment with an old token.
        if !assignment.is_active() {
            return Ok(());
        }
        let (token, owner) = (assignment.token, (assignment.node.clone(), assignment.session));
        // `latest` keeps the tokens that a restore has removed from the store, because new tokens must exceed those
        // too.
        match self.latest.get(flow) {
            Some((before, had)) if token.same_owner(*before) && owner != *had => {
                Err(format!("{flow} {token} was {}/{}'s and is {}/{}'s", had.0, had.1, owner.0, owner.1))
            }
            Some((before, _)) if token < *before => Err(format!("{flow} went from {before} to {token}")),
            _ => {
                self.latest.insert(flow.clone(), (token, owner));
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{accuses, acquits, assigned, assignment, given};

    #[test]
    fn each_new_assignment_of_a_flow_must_have_a_higher_token() {
        acquits::<EpochGrows>([given(1, 1, 7), given(1, 1, 7), given(2, 2, 8)]);
        accuses::<EpochGrows>([given(2, 1, 7), given(1, 1, 7)]);
        accuses::<EpochGrows>([given(1, 1, 7), given(1, 2, 8)]);
        accuses::<EpochGrows>([given(1, 1, 7), given(1, 1, 8)]);
    }

    #[test]
    fn the_rule_that_tokens_must_increase_does_not_apply_to_releasing_a_flow() {
        let released = assigned(assignment(1, 1, 7).lost());
        acquits::<EpochGrows>([given(2, 1, 7), released]);
    }
}
