//! Once a node knows that its session has ended, it no longer uses that session to claim a fence, open a connection or
//! start a batch.
//!
//! The second node of a flow with `continuity` also opens no connection under a session that it knows has ended.

use std::{collections::BTreeMap, fmt};

use tenure_document::{
    id::{FlowId, SessionId},
    token::Token,
};

use crate::executor::Pid;

use super::{Invariant, seconds::Seconds};
use crate::{event::Event, time::Time};

/// See the module's documentation.
#[derive(Default)]
pub(super) struct LostIsFinal {
    leases: BTreeMap<SessionId, u64>,
    sessions: BTreeMap<(FlowId, Token), SessionId>,
    /// The token of each process's latest claim of each flow. The process's connections belong to that token.
    claims: BTreeMap<(Pid, FlowId), Token>,
    lost: BTreeMap<(Pid, u64), Time>,
    seconds: Seconds,
}

impl Invariant for LostIsFinal {
    fn rule(&self) -> &'static str {
        "lost_is_final"
    }

    fn sentence(&self) -> &'static str {
        "A process that was told that its session is gone begins nothing under it: no claim, no connection to a feed, \
         no batch."
    }

    fn check(&mut self, now: Time, event: &Event) -> Result<(), String> {
        self.seconds.see(event);
        match event {
            Event::SessionOpened { session, lease, .. } => drop(self.leases.insert(*session, *lease)),
            Event::Assigned { flow, assignment, .. } => {
                self.sessions.insert((flow.clone(), owner(assignment.token)), assignment.session);
            }
            Event::ToldGone { pid, lease } => drop(self.lost.entry((*pid, *lease)).or_insert(now)),
            Event::ClaimSent { pid, flow, token, .. } => {
                self.claims.insert((*pid, flow.clone()), *token);
                self.judge(now, *pid, flow, *token, "claims")?;
            }
            Event::ReadOn { pid, flow, .. } => {
                let claimed = self.claims.get(&(*pid, flow.clone())).copied();
                match (self.seconds.latest(flow, *pid), claimed) {
                    (Some((token, session)), _) if Some(token) > claimed => {
                        self.judge_session(now, *pid, session, format_args!("{flow}: {pid} reads as the second"))?;
                    }
                    (_, Some(token)) => self.judge(now, *pid, flow, token, "reads")?,
                    (_, None) => (),
                }
            }
            Event::Sent { pid, flow, token, .. } => {
                // A batch that was submitted earlier may still be sent. The fence decides whether it is stored.
                self.judge(now, *pid, flow, *token, "begins a batch")?;
            }
            _ => (),
        }
        Ok(())
    }
}

impl LostIsFinal {
    fn judge(&self, now: Time, pid: Pid, flow: &FlowId, token: Token, does: &str) -> Result<(), String> {
        let Some(session) = self.sessions.get(&(flow.clone(), owner(token))) else { return Ok(()) };
        self.judge_session(now, pid, *session, format_args!("{flow} {token}: {pid} {does}"))
    }

    fn judge_session(&self, now: Time, pid: Pid, session: SessionId, action: fmt::Arguments<'_>) -> Result<(), String> {
        let lost = self.leases.get(&session).and_then(|lease| self.lost.get(&(pid, *lease)));
        // An action at the same instant is allowed, because the response is still propagating through the process.
        match lost.filter(|lost| now > **lost) {
            Some(lost) => Err(format!("{action} under a session that it knows is gone since {lost}")),
            None => Ok(()),
        }
    }
}

fn owner(token: Token) -> Token {
    Token::first(token.lineage, token.epoch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariant::test_events::{
        accuses_at, acquits_at, claim_sent, flow, given, opened, pid, reads, token, up,
    };

    const LATE: u64 = 11;

    /// Returns a history in which a process holds a flow and learns that its session has ended. `does` follows at `ms`.
    fn then(ms: u64, does: Event) -> Vec<(u64, Event)> {
        let gone = Event::ToldGone { pid: pid(1), lease: 7 };
        let begun = [up(1), opened(1, 7), given(1, 1, 7), claim_sent(1, token(1)), reads(1, 1)];
        begun.into_iter().map(|event| (0, event)).chain([(10, gone), (ms, does)]).collect()
    }

    fn sends(p: u64, epoch: u64) -> Event {
        Event::Sent { pid: pid(p), sink: 0, flow: flow(), token: token(epoch), seq: 1 }
    }

    #[test]
    fn a_process_must_stop_working_on_its_flows_after_it_loses_its_session() {
        for does in [claim_sent(1, token(1).next_attempt()), reads(2, 1), sends(1, 1)] {
            acquits_at::<LostIsFinal>(then(LATE - 1, does.clone()));
            accuses_at::<LostIsFinal>(then(LATE, does));
        }
    }

    #[test]
    fn a_process_that_lost_its_session_may_run_flows_again_in_a_new_session() {
        let next = [opened(1, 9), given(2, 1, 9), claim_sent(1, token(2)), reads(2, 1), sends(1, 2)];
        let events: Vec<_> =
            then(LATE - 1, sends(1, 1)).into_iter().chain(next.map(|event| (LATE + 1, event))).collect();
        acquits_at::<LostIsFinal>(events.clone());
        accuses_at::<LostIsFinal>(events.into_iter().chain([(LATE + 2, sends(1, 1))]));
    }

    #[test]
    fn a_lost_session_does_not_restrict_other_processes() {
        acquits_at::<LostIsFinal>(then(LATE, sends(2, 1)));
    }
}
