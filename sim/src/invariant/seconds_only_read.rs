//! A flow's second node claims no fence and sends no batch, except under an assignment that made it the holder.

use std::collections::BTreeMap;

use tenure_document::{
    id::{FlowId, SessionId},
    token::Token,
};

use super::{Invariant, seconds::Seconds};
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct SecondsOnlyRead {
    seconds: Seconds,
    /// The holder's session in each epoch of a flow with `continuity`.
    holders: BTreeMap<(FlowId, Token), SessionId>,
}

impl Invariant for SecondsOnlyRead {
    fn rule(&self) -> &'static str {
        "seconds_only_read"
    }

    fn sentence(&self) -> &'static str {
        "A flow's second node is not its holder, claims no fence and sends no batch."
    }

    fn check(&mut self, _: Time, event: &Event) -> Result<(), String> {
        self.seconds.see(event);
        let epoch = |flow: &FlowId, token: &Token| (flow.clone(), Token::first(token.lineage, token.epoch));
        match event {
            Event::Assigned { flow, assignment, .. } if assignment.connections.is_some() => {
                self.holders.insert(epoch(flow, &assignment.token), assignment.session);
                if assignment.is_active() && assignment.second().is_some_and(|it| it.node == assignment.node) {
                    return Err(format!("{flow}: {} is both the holder and the second", assignment.node));
                }
            }
            Event::ClaimSent { pid, flow, token, .. } | Event::Sent { pid, flow, token, .. }
                if self.seconds.latest(flow, *pid).is_some() =>
            {
                let holder = self.holders.get(&epoch(flow, token)).and_then(|session| self.seconds.process(*session));
                if holder != Some(*pid) {
                    return Err(format!("{flow} {token}: {pid} uses the sink, although it is only the second"));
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
    use crate::invariant::test_events::{accuses, acquits, assigned, claim_sent, standby_history, token, with_second};

    #[test]
    fn a_standby_may_claim_the_fence_only_after_it_becomes_the_holder() {
        accuses::<SecondsOnlyRead>(standby_history([claim_sent(1, token(1)), claim_sent(2, token(1))]));
        acquits::<SecondsOnlyRead>(standby_history([assigned(with_second(2, 2, 1)), claim_sent(2, token(2))]));
    }

    #[test]
    fn a_holder_may_not_be_the_standby_of_its_own_flow() {
        accuses::<SecondsOnlyRead>(standby_history([assigned(with_second(1, 1, 1))]));
    }
}
