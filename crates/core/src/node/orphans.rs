//! Polls the fences of orphans, which are flows that keep running while the node's session is unconfirmed.
//!
//! Without polling, a low-traffic feed could keep two readers: a pipeline that has no records never commits, so it
//! would never learn that it has been fenced off.

use std::sync::Arc;

use super::{Effect, FenceLook, LOOK_EVERY, LOOK_PATIENCE, Local, NodeMachine, Stage};
use crate::{
    flow::{Reason, reason::Code, supervisor::taken_over},
    id::FlowId,
    moment::Moment,
    record::InboxOrder,
    session::Standing,
};

impl NodeMachine {
    pub(super) fn begin_doubt(&mut self, now: Moment) {
        self.look_at = now;
        self.flows.values_mut().for_each(|local| local.answered = now);
    }

    pub(super) fn look_at_fences(&mut self, now: Moment) {
        if self.standing != Standing::Doubtful || now < self.look_at {
            return;
        }
        self.look_at = now.after(LOOK_EVERY);
        self.end_the_unanswered(now);
        let orphans: Vec<_> = self.orphans().map(|(flow, order, _)| (flow.clone(), Arc::clone(order))).collect();
        if !orphans.is_empty() {
            self.out.push(Effect::Look(orphans));
        }
    }

    fn orphans(&self) -> impl Iterator<Item = (&FlowId, &Arc<InboxOrder>, &Local)> {
        self.flows.iter().filter_map(|(flow, local)| match &local.stage {
            Stage::Running { order, .. } => Some((flow, order, local)),
            Stage::Idle
            | Stage::Queued
            | Stage::Halting { .. }
            | Stage::Backoff { .. }
            | Stage::Closing { .. }
            | Stage::Committing { .. }
            | Stage::Resting { .. } => None,
        })
    }

    /// Stops the orphans whose sink has not responded to a fence poll within the timeout.
    fn end_the_unanswered(&mut self, now: Moment) {
        let silent = self.orphans().filter(|(_, _, local)| now.since(local.answered) >= LOOK_PATIENCE);
        let silent: Vec<FlowId> = silent.map(|(flow, ..)| flow.clone()).collect();
        let why = "neither the store nor the sink is responding, so this node cannot determine whether another node \
            has taken over the flow";
        for flow in silent {
            self.end_orphan(now, flow, Reason::new(Code::SinkUnreachable, why));
        }
    }

    pub(super) fn looked(&mut self, now: Moment, flow: FlowId, look: FenceLook) {
        let Some(local) = self.flows.get_mut(&flow) else { return };
        let Stage::Running { token, .. } = local.stage else { return };
        match look {
            FenceLook::Fence(Some(stored)) if stored > token => {
                if self.standing == Standing::Doubtful {
                    self.end_orphan(now, flow, taken_over(stored, token));
                }
            }
            FenceLook::Fence(_) => local.answered = now,
            FenceLook::Silence => (),
        }
    }

    fn end_orphan(&mut self, now: Moment, flow: FlowId, reason: Reason) {
        let Some(mut local) = self.flows.remove(&flow) else { return };
        local.reason = Some(reason);
        self.halt(now, &flow, &mut local, false);
        self.flows.insert(flow.clone(), local);
        self.out.push(Effect::Report(flow));
    }
}
