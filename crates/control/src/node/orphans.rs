//! Polls the fences of orphans. An orphan is a flow that keeps running while the node's session is unconfirmed.
//!
//! Without polling, two nodes could keep reading the same low-traffic feed. A pipeline that receives no records never
//! commits, so it would never find out that it has been fenced off.

use std::sync::Arc;

use tenure_document::{
    flow::{Reason, reason::Code},
    id::FlowId,
    moment::Moment,
};
use tenure_flow_rules::supervisor::taken_over;

use super::{Effect, FENCE_POLL_INTERVAL, FENCE_POLL_TIMEOUT, FenceReading, Local, NodeMachine, Stage};
use crate::{session::Standing, store_entry::InboxOrder};

impl NodeMachine {
    pub(super) fn start_fence_polling(&mut self, now: Moment) {
        self.next_fence_poll = now;
        self.flows.values_mut().for_each(|local| local.last_fence_response = now);
    }

    pub(super) fn poll_fences(&mut self, now: Moment) {
        if self.standing != Standing::Unconfirmed || now < self.next_fence_poll {
            return;
        }
        self.next_fence_poll = now.after(FENCE_POLL_INTERVAL);
        self.stop_timed_out_orphans(now);
        let orphans: Vec<_> = self.orphans().map(|(flow, order, _)| (flow.clone(), Arc::clone(order))).collect();
        if !orphans.is_empty() {
            self.out.push(Effect::ReadFences(orphans));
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
            | Stage::Resting { .. } => local.reader.as_ref().map(|order| (flow, order, local)),
        })
    }

    /// Stops each pipeline whose sink has not responded to a fence poll in time. This applies only to flows that keep
    /// running while the node's session is unconfirmed.
    fn stop_timed_out_orphans(&mut self, now: Moment) {
        let silent = self.orphans().filter(|(_, _, local)| now.since(local.last_fence_response) >= FENCE_POLL_TIMEOUT);
        let silent = silent.filter(|(_, _, local)| matches!(local.stage, Stage::Running { .. }));
        let silent: Vec<FlowId> = silent.map(|(flow, ..)| flow.clone()).collect();
        let why = "neither the store nor the sink is responding, so this node cannot determine whether another node \
            has taken over the flow";
        for flow in silent {
            self.end_orphan(now, flow, Reason::new(Code::SinkUnreachable, why));
        }
    }

    pub(super) fn on_fence_read(&mut self, now: Moment, flow: FlowId, reading: FenceReading) {
        let Some(local) = self.flows.get_mut(&flow) else { return };
        let is_reading = matches!(local.stage, Stage::Running { .. }) || local.reader.is_some();
        let Some(token) = local.token().filter(|_| is_reading) else { return };
        match reading {
            FenceReading::Fence(Some(stored)) if stored > token => {
                if self.standing == Standing::Unconfirmed {
                    self.end_orphan(now, flow, taken_over(stored, token));
                }
            }
            FenceReading::Fence(_) => local.last_fence_response = now,
            FenceReading::NoResponse => (),
        }
    }

    fn end_orphan(&mut self, now: Moment, flow: FlowId, reason: Reason) {
        let Some(mut local) = self.flows.remove(&flow) else { return };
        if reason.code == Code::Fenced {
            self.close_reader(&flow, &mut local, false);
        }
        local.reason = Some(reason);
        self.halt(now, &flow, &mut local, false);
        self.flows.insert(flow.clone(), local);
        self.out.push(Effect::Report(flow));
    }
}
