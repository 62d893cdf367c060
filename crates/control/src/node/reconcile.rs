//! Moves each flow one step at a time towards its desired stage.

use std::{mem::discriminant, sync::Arc, time::Duration};

use tenure_document::{
    flow::{Reason, reason::Code},
    id::{FlowId, Revision},
    moment::Moment,
};
use tenure_flow_rules::{
    backlog::has_backlog,
    supervisor::{FLUSH_TIMEOUT, HEALTHY_THRESHOLD},
};

use super::{
    Effect, Local, NodeMachine, RESPONSE_TIMEOUT, STRICT_STUCK_TIMEOUT, STUCK_CHECK_DELAY, STUCK_TIMEOUT, Stage,
    desired::{DesiredStage, allows_retry, has_new_token, is_strict, same_content},
    stage::Fenced,
};
use crate::{
    session::{ABORT_TIMEOUT, Standing},
    store_entry::InboxOrder,
};

impl NodeMachine {
    /// Moves one flow a step towards its desired stage. Calling this again without a new event has no effect.
    pub(super) fn reconcile(&mut self, now: Moment, flow: &FlowId) {
        self.review_connections(now, flow);
        let want = self.desired_stage(flow);
        let (mut local, is_new) = match (self.flows.remove(flow), &want) {
            (Some(local), _) => (local, false),
            (None, DesiredStage::Nothing { .. }) => return,
            (None, _) => (Local::arrived(now), true),
        };
        let was = discriminant(&local.stage);
        let keep = self.steer(now, flow, &mut local, want);
        if is_new || !keep || discriminant(&local.stage) != was {
            self.out.push(Effect::Report(flow.clone()));
        }
        if keep {
            self.flows.insert(flow.clone(), local);
        }
    }

    /// Takes the next step towards the stage `want`. Returns false if the flow no longer belongs on this node and has
    /// no pipeline left, so that its local state can be removed.
    fn steer(&mut self, now: Moment, flow: &FlowId, local: &mut Local, want: DesiredStage) -> bool {
        self.review_reader(flow, local, &want);
        self.expedite_stop(now, flow, local);
        match want {
            DesiredStage::Nothing { flush } => return self.wind_down(now, flow, local, flush),
            DesiredStage::Run(order, at) => self.ensure_running(now, flow, local, order, at),
            DesiredStage::HandOver(order, at) => {
                if !self.defers_handover(local, &order) && self.ensure_idle(now, flow, local, at) {
                    self.begin_commit(now, flow, local, at);
                    let fenced_before = local.fenced_at_end(&order);
                    self.out.push(Effect::HandOver(flow.clone(), order, at, fenced_before));
                }
            }
            DesiredStage::Release(order, at) => {
                if self.ensure_idle(now, flow, local, at) {
                    self.begin_commit(now, flow, local, at);
                    let fenced_before = local.fenced_at_end(&order);
                    self.out.push(Effect::Release(flow.clone(), order, at, fenced_before));
                }
            }
            DesiredStage::Conclude(order, revision, outcome) => {
                // If an operator has forced the stop while the fence was being raised, do not keep waiting for the sink
                // to respond.
                let hurried = matches!(local.stage, Stage::Closing { at, .. } if at != revision && order.flow.force);
                if hurried || self.ensure_idle(now, flow, local, revision) && !self.connections.delays_stop(flow) {
                    match local.closed.filter(|closed| closed.at == revision) {
                        None => self.close_fence(now, flow, local, order, revision),
                        Some(Fenced { token, forced, .. }) => {
                            self.begin_commit(now, flow, local, revision);
                            let flow = flow.clone();
                            self.out.push(Effect::Conclude { flow, outcome, token, forced, order, revision });
                        }
                    }
                }
            }
        }
        true
    }

    /// Stops the flow's pipeline, first committing the records that it has read if `flush` is set. Returns false once
    /// no pipeline is left.
    fn wind_down(&mut self, now: Moment, flow: &FlowId, local: &mut Local, flush: bool) -> bool {
        match &local.stage {
            Stage::Running { .. } => self.halt(now, flow, local, flush),
            Stage::Halting { flush: true, .. } if !flush => self.halt(now, flow, local, false),
            Stage::Halting { .. } => (),
            // There is no pipeline to stop. A fence update or a store commit may still be in flight, but there is no
            // need to wait for it: either one takes effect only if its preconditions still hold.
            Stage::Idle
            | Stage::Queued
            | Stage::Backoff { .. }
            | Stage::Closing { .. }
            | Stage::Committing { .. }
            | Stage::Resting { .. } => return false,
        }
        true
    }

    /// Handles a flow that should run: starts it, leaves it running, or restarts it with its new configuration.
    fn ensure_running(&mut self, now: Moment, flow: &FlowId, local: &mut Local, order: Arc<InboxOrder>, at: Revision) {
        local.adopt(&order.assignment);
        if local.acknowledged.as_deref().copied() != order.flow.acknowledged_loss() {
            local.acknowledged = order.flow.acknowledged_loss().map(Arc::new);
            self.out.push(Effect::Report(flow.clone()));
        }
        if let Some(stored) = local.token_to_exceed(&order) {
            // The sink's fencing token is higher than any token that this node can use under its current assignment.
            // Release the flow, so that it gets a new assignment with a higher token.
            if self.ensure_idle(now, flow, local, at) {
                self.begin_commit(now, flow, local, at);
                let fenced_before = local.fenced_at_end(&order);
                self.out.push(Effect::ReleaseAbove(flow.clone(), order, at, fenced_before, stored));
            }
            return;
        }
        if local.finished.as_ref().is_some_and(|then| !allows_retry(then, &order)) {
            if self.ensure_idle(now, flow, local, at) {
                self.begin_commit(now, flow, local, at);
                self.out.push(Effect::Complete(flow.clone(), order, at));
            }
            return;
        }
        match &local.stage {
            // The flow is reconciled again when the second connection is established or has failed.
            _ if self.connections.delays_restart(flow) => (),
            Stage::Idle if local.has_turn && self.may_start() && self.rate_limit.allows_start(now) => {
                self.start(now, flow, local, order)
            }
            // The flow's place in the queue may have gone to a warm reader.
            Stage::Idle | Stage::Queued => self.enqueue(flow, local),
            Stage::Resting { parked: None, at: rested } if *rested != at => self.enqueue(flow, local),
            Stage::Resting { parked: Some(then), .. } | Stage::Backoff { order: then, .. }
                if allows_retry(then, &order) =>
            {
                local.failures = 0;
                self.enqueue(flow, local);
            }
            Stage::Backoff { order: then, .. } if has_new_token(then, &order) => self.enqueue(flow, local),
            Stage::Running { .. } => self.ensure_up_to_date(now, flow, local, order),
            // Nothing to do yet. Each of these stages ends when a result arrives or a timer fires, and the flow is then
            // reconciled again.
            Stage::Resting { .. }
            | Stage::Backoff { .. }
            | Stage::Halting { .. }
            | Stage::Closing { .. }
            | Stage::Committing { .. } => (),
        }
    }

    fn ensure_up_to_date(&mut self, now: Moment, flow: &FlowId, local: &mut Local, order: Arc<InboxOrder>) {
        let Stage::Running { token, order: runs, .. } = &mut local.stage else { return };
        if !token.same_owner(order.assignment.token) {
            self.halt(now, flow, local, true);
        } else if is_strict(runs) && self.standing != Standing::Live {
            local.reason = Some(Reason::new(
                Code::LeaseDoubtful,
                "the store has not confirmed this node's session recently, so the session may have expired; \
                 the flow is strict, and is stopped until the session is confirmed",
            ));
            self.halt(now, flow, local, true);
        } else if same_content(runs, &order) {
            if has_new_token(runs, &order) {
                self.out.push(Effect::ReplaceDocument(flow.clone(), Arc::clone(&order)));
            }
            *runs = order;
        } else {
            // Keep the old pipeline running until the start rate limit allows the new one to start. Otherwise, updating
            // ten thousand flows would leave them all stopped while they wait to restart. Waiting also avoids stopping
            // a flow at a time when the node cannot start any flows.
            self.rate_limit.enqueue(flow.clone());
        }
    }

    /// Returns true if a handover should be postponed until the store responds again. The handover cannot be committed
    /// now, so stopping the flow would leave the feed without a reader.
    pub(super) fn defers_handover(&self, local: &Local, order: &InboxOrder) -> bool {
        let (token, runs) = match (&local.stage, &local.reader) {
            (Stage::Running { token, order, .. }, _) => (*token, order),
            (_, Some(reader)) => (reader.assignment.token, reader),
            (_, None) => return false,
        };
        self.standing == Standing::Unconfirmed && !is_strict(runs) && token.same_owner(order.assignment.token)
    }

    /// Returns true if the flow is idle, so that the node can act on the coordinator's instruction at revision `at`. If
    /// the flow's pipeline is running, tells the pipeline to stop and returns false.
    fn ensure_idle(&mut self, now: Moment, flow: &FlowId, local: &mut Local, at: Revision) -> bool {
        local.has_turn = false;
        match &local.stage {
            Stage::Running { .. } => {
                self.halt(now, flow, local, true);
                false
            }
            Stage::Halting { .. } | Stage::Closing { .. } => false,
            Stage::Committing { at: under_way } => *under_way != at,
            Stage::Resting { at: rested, parked } => *rested != at || parked.is_some(),
            Stage::Backoff { until, retry_of, .. } => *retry_of != Some(at) || *until <= now,
            Stage::Idle | Stage::Queued => true,
        }
    }

    fn begin_commit(&mut self, now: Moment, flow: &FlowId, local: &mut Local, at: Revision) {
        local.stage = Stage::Committing { at };
        self.start_response_timer(now, flow, local);
    }

    fn start_response_timer(&mut self, now: Moment, flow: &FlowId, local: &mut Local) {
        local.requested_at = now;
        self.timers.insert((now.after(RESPONSE_TIMEOUT), flow.clone()));
    }

    fn close_fence(&mut self, now: Moment, flow: &FlowId, local: &mut Local, order: Arc<InboxOrder>, at: Revision) {
        let token = local.claim(&order);
        let fenced_before = local.in_flight.before(&order);
        local.stage = Stage::Closing { token, order: Arc::clone(&order), at };
        self.start_response_timer(now, flow, local);
        self.out.push(Effect::CloseFence(flow.clone(), token, order, fenced_before));
    }

    /// Tells the flow's pipeline to stop. If the pipeline is already stopping, this may move its deadline earlier.
    pub(super) fn halt(&mut self, now: Moment, flow: &FlowId, local: &mut Local, flush: bool) {
        let (token, order, since, latest) = match &local.stage {
            Stage::Running { token, order, open_since } => {
                if open_since.is_some_and(|since| now.since(since) >= HEALTHY_THRESHOLD) {
                    local.failures = 0;
                }
                (*token, Arc::clone(order), now, Moment(u64::MAX))
            }
            Stage::Halting { token, order, since, by, .. } => (*token, Arc::clone(order), *since, *by),
            Stage::Idle
            | Stage::Queued
            | Stage::Backoff { .. }
            | Stage::Closing { .. }
            | Stage::Committing { .. }
            | Stage::Resting { .. } => return,
        };
        let is_urgent = self.is_urgent(&order);
        let span = match (is_urgent, flush) {
            (true, _) => self.urgent_span(),
            (false, false) => self.setup.timing.stop_budget,
            (false, true) => FLUSH_TIMEOUT + order.flow.document.sink.extra_flush_time(),
        };
        let by = now.after(span).min(latest);
        self.timers.insert((by.after(STUCK_CHECK_DELAY), flow.clone()));
        local.stage = Stage::Halting { token, flush, since, by, order };
        self.out.push(Effect::Halt { flow: flow.clone(), token, flush, by });
    }

    /// Returns the time allowed for a pipeline to stop when the stop is urgent. This is `stop_budget` minus the time
    /// reserved for aborting the pipeline.
    fn urgent_span(&self) -> Duration {
        self.setup.timing.stop_budget.saturating_sub(ABORT_TIMEOUT)
    }

    /// Returns true if the flow must stop quickly, because it is strict and another node may soon start reading its
    /// feed.
    fn is_urgent(&self, order: &InboxOrder) -> bool {
        self.standing != Standing::Live && is_strict(order)
    }

    /// Handles a pipeline that was aborted but has not exited. For a fenced flow, the pipeline is abandoned, because
    /// the sink rejects anything that it still writes. For a strict flow, the only way to stop the pipeline from
    /// reading the feed is to exit the process.
    pub(super) fn check_stuck(&mut self, now: Moment, flow: &FlowId) {
        let Some(local) = self.flows.get_mut(flow) else { return };
        let Stage::Halting { token, order, by, .. } = &local.stage else { return };
        let (token, order, by) = (*token, Arc::clone(order), *by);
        // The runtime's timers stand still while the machine is suspended, so the pipeline may not be aborted yet.
        if local.suspected.is_none() {
            self.out.push(Effect::Halt { flow: flow.clone(), token, flush: false, by });
        }
        // If the process was frozen, the deadline may have passed without the pipeline getting a chance to run. Allow a
        // grace period so that a healthy pipeline can report its exit.
        let suspected = *local.suspected.get_or_insert(now);
        let grace = STRICT_STUCK_TIMEOUT - STUCK_CHECK_DELAY;
        let given_up = by.after(STUCK_TIMEOUT).max(suspected.after(grace));
        if now < suspected.after(grace) {
            self.timers.insert((suspected.after(grace), flow.clone()));
        } else if self.is_urgent(&order) {
            self.out.push(Effect::Abort(flow.clone()));
        } else if now < given_up {
            self.timers.insert((given_up, flow.clone()));
        } else if is_strict(&order) {
            self.timers.insert((now.after(STUCK_TIMEOUT), flow.clone()));
        } else if let Some(local) = self.flows.get_mut(flow)
            && local.end(token).is_some()
        {
            local.in_flight.ended(token, false);
            local.last_error = Some(Reason::new(
                Code::Stuck,
                "the pipeline is blocking its thread and did not exit; it was abandoned, and the sink will \
                 reject its writes",
            ));
            self.out.push(Effect::Report(flow.clone()));
            self.reconcile(now, flow);
        }
    }

    /// Moves a strict flow's stop deadline earlier if the node's session is no longer live. A flow that is still
    /// flushing its records must then stop within `stop_budget`.
    fn expedite_stop(&mut self, now: Moment, flow: &FlowId, local: &mut Local) {
        let Stage::Halting { flush, by, order, .. } = &local.stage else { return };
        if !self.is_urgent(order) {
            return;
        }
        let (flush, by) = (*flush, *by);
        if by > now.after(self.urgent_span()) {
            self.halt(now, flow, local, flush);
        } else {
            // The existing deadline is early enough, so keep it. But an urgent stop allows less time before a pipeline
            // counts as stuck, so schedule another check for shortly after the deadline.
            self.timers.insert((by.after(STUCK_CHECK_DELAY), flow.clone()));
        }
    }

    // --- starting ------------------------------------------------------------------------------

    fn enqueue(&mut self, flow: &FlowId, local: &mut Local) {
        local.stage = Stage::Queued;
        self.rate_limit.enqueue(flow.clone());
    }

    pub(super) fn start_queued(&mut self, now: Moment) {
        while self.rate_limit.is_waiting() && self.may_start() {
            let Some(flow) = self.rate_limit.take(now) else { return };
            if self.start_warm_reader(now, &flow)
                || !self.connections.delays_restart(&flow) && self.use_turn(now, &flow)
            {
                self.rate_limit.spend();
            }
        }
    }

    /// Handles a flow that has reached the front of the start queue. A flow that is waiting to start is started. A
    /// running flow is stopped, so that it restarts with its new configuration. Returns false if the flow no longer
    /// needs to start or restart.
    fn use_turn(&mut self, now: Moment, flow: &FlowId) -> bool {
        let DesiredStage::Run(order, _) = self.desired_stage(flow) else { return false };
        let Some(mut local) = self.flows.remove(flow) else { return false };
        let used = match &local.stage {
            Stage::Queued => {
                self.start(now, flow, &mut local, order);
                true
            }
            Stage::Running { order: runs, .. } if !same_content(runs, &order) => {
                self.close_outdated_reader(flow, &mut local, &order);
                self.halt_for_restart(now, flow, &mut local);
                true
            }
            Stage::Idle
            | Stage::Running { .. }
            | Stage::Halting { .. }
            | Stage::Backoff { .. }
            | Stage::Closing { .. }
            | Stage::Committing { .. }
            | Stage::Resting { .. } => false,
        };
        self.flows.insert(flow.clone(), local);
        if used {
            self.out.push(Effect::Report(flow.clone()));
        }
        used
    }

    /// Stops the flow's pipeline, if it is running, and lets the next one start without queueing.
    pub(super) fn halt_for_restart(&mut self, now: Moment, flow: &FlowId, local: &mut Local) {
        if let Stage::Running { .. } = local.stage {
            local.has_turn = true;
            self.halt(now, flow, local, true);
        }
    }

    fn start(&mut self, now: Moment, flow: &FlowId, local: &mut Local, order: Arc<InboxOrder>) {
        self.rate_limit.started();
        self.close_outdated_reader(flow, local, &order);
        local.reader = has_backlog(&order.flow.document).then(|| Arc::clone(&order));
        self.connections.pipeline_starts(flow);
        let token = local.claim(&order);
        let fenced_before = local.in_flight.starts(&order);
        local.stage = Stage::Running { token, order: Arc::clone(&order), open_since: None };
        local.last_fence_response = now;
        local.has_turn = false;
        local.blocking_token = None;
        self.out.push(Effect::Start(flow.clone(), token, order, fenced_before));
    }
}
