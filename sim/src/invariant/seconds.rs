//! Tracks which processes have been a flow's second node, which reads the feed without holding the flow.

use std::collections::BTreeMap;

use tenure_document::{
    id::{FlowId, SessionId},
    token::{Holder, Token},
};

use crate::{event::Event, executor::Pid};

/// The latest assignment in which each process was each flow's second node.
#[derive(Default)]
pub(super) struct Seconds {
    processes: BTreeMap<Holder, Pid>,
    sessions: BTreeMap<SessionId, Pid>,
    latest: BTreeMap<(FlowId, Pid), (Token, SessionId)>,
}

impl Seconds {
    pub(super) fn see(&mut self, event: &Event) {
        match event {
            Event::Up { pid, holder, .. } => drop(self.processes.insert(*holder, *pid)),
            Event::SessionOpened { session, holder, .. } => {
                self.sessions.extend(self.processes.get(holder).map(|pid| (*session, *pid)));
            }
            Event::Assigned { flow, assignment, .. } => {
                if let Some(second) = assignment.second()
                    && let Some(pid) = self.process(second.session)
                {
                    self.latest.insert((flow.clone(), pid), (assignment.token, second.session));
                }
            }
            _ => (),
        }
    }

    /// Returns the process that has opened a session.
    pub(super) fn process(&self, session: SessionId) -> Option<Pid> {
        self.sessions.get(&session).copied()
    }

    /// Returns the token of the latest assignment in which the process was the second, and the process's session.
    pub(super) fn latest(&self, flow: &FlowId, pid: Pid) -> Option<(Token, SessionId)> {
        self.latest.get(&(flow.clone(), pid)).copied()
    }
}
