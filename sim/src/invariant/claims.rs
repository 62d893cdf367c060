//! Tracks the token with which each process last claimed each flow. If two processes read the same feed, the process
//! with the higher token is the rightful reader.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{
    id::FlowId,
    token::{Holder, Token},
};

use crate::{event::Event, executor::Pid};

/// The latest claim of each process for each flow.
#[derive(Default)]
pub(super) struct Claims {
    processes: BTreeMap<Pid, Holder>,
    tokens: BTreeMap<(FlowId, Holder), Token>,
    live: BTreeSet<FlowId>,
}

impl Claims {
    pub(super) fn see(&mut self, event: &Event) {
        match event {
            Event::Up { pid, holder, .. } => drop(self.processes.insert(*pid, *holder)),
            Event::LiveFeed(flow) => drop(self.live.insert(flow.clone())),
            // A live feed's reader does not wait for the claim, and stays connected through all attempts of its holder.
            Event::ClaimSent { pid, flow, token, runs: true } if self.is_live(flow) => {
                let (holder, token) = (self.processes.get(pid), Token { attempt: u32::MAX, ..*token });
                self.tokens.extend(holder.map(|holder| ((flow.clone(), *holder), token)));
            }
            Event::Claimed { flow, .. } if self.is_live(flow) => (),
            Event::Claimed { flow, token, holder, .. } => drop(self.tokens.insert((flow.clone(), *holder), *token)),
            Event::Unfenced { pid, flow, token } => {
                let holder = self.processes.get(pid);
                self.tokens.extend(holder.map(|holder| ((flow.clone(), *holder), *token)));
            }
            _ => (),
        }
    }

    pub(super) fn is_live(&self, flow: &FlowId) -> bool {
        self.live.contains(flow)
    }

    /// Returns the token of the process's latest claim, or `None` if the process has never claimed the flow.
    pub(super) fn token(&self, flow: &FlowId, pid: Pid) -> Option<Token> {
        self.tokens.get(&(flow.clone(), *self.processes.get(&pid)?)).copied()
    }
}
