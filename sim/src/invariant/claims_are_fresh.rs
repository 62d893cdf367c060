//! Each time a process starts a flow, it uses a higher fencing token than for all of its earlier starts of that flow.

use std::collections::BTreeMap;

use tenure_document::{id::FlowId, token::Token};

use crate::executor::Pid;

use super::Invariant;
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct ClaimsAreFresh {
    claimed: BTreeMap<(Pid, FlowId), Token>,
}

impl Invariant for ClaimsAreFresh {
    fn rule(&self) -> &'static str {
        "claims_are_fresh"
    }

    fn sentence(&self) -> &'static str {
        "Each start of a flow in one process has a token of its own, above those before."
    }

    fn check(&mut self, _: Time, event: &Event) -> Result<(), String> {
        let Event::ClaimSent { pid, flow, token, runs: true } = event else { return Ok(()) };
        match self.claimed.insert((*pid, flow.clone()), *token) {
            Some(before) if *token <= before => Err(format!("{flow} {token}: {pid} starts it after {before}")),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{accuses, acquits, claim_sent, token};

    #[test]
    fn a_process_must_use_a_higher_token_each_time_it_starts_a_flow() {
        let first = token(1);
        acquits::<ClaimsAreFresh>([claim_sent(1, first), claim_sent(1, first.next_attempt()), claim_sent(2, first)]);
        accuses::<ClaimsAreFresh>([claim_sent(1, first), claim_sent(1, first)]);
        accuses::<ClaimsAreFresh>([claim_sent(1, token(2)), claim_sent(1, first.next_attempt())]);
    }
}
