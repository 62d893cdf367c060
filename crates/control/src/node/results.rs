//! Handles the results of pipelines, fence updates and commits.

use std::sync::Arc;

use tenure_document::{
    flow::{Reason, reason::Code},
    id::{FlowId, Revision},
    moment::Moment,
    token::Token,
};
use tenure_flow_rules::{
    backlog::MAX_WRITER_BACKOFF,
    gap::ConnectionEnd,
    supervisor::{
        Circumstances, Exit, MAX_BACKOFF, Next, SUCCESSOR_TIMEOUT, after, backoff_span, fenced, regressed,
        urgent_backoff, was_healthy,
    },
};

use super::{
    Closed, CommitResult, Effect, Local, NodeMachine, RESPONSE_TIMEOUT, STUCK_CHECK_DELAY, Stage,
    desired::{DesiredStage, same_content},
    stage::{Ended, Fenced},
};
use crate::{session::Standing, store_entry::InboxOrder};

impl NodeMachine {
    // --- pipelines -----------------------------------------------------------------------------

    pub(super) fn running(&mut self, now: Moment, flow: FlowId, token: Token) {
        let Some(local) = self.flows.get_mut(&flow) else { return };
        if let Stage::Running { token: runs, open_since, .. } = &mut local.stage
            && *runs == token
        {
            *open_since = Some(now);
            local.reason = None;
            local.interruptions.opened();
            local.in_flight.opened(token);
            self.record_fenced_writers(&flow);
            self.out.push(Effect::Report(flow));
        } else if local.is_ending(token) {
            // The pipeline opened its source before it received the order to stop, so it may have written to the sink.
            local.in_flight.opened(token);
        }
    }

    pub(super) fn progressed(&mut self, flow: &FlowId, token: Token) {
        let Some(local) = self.flows.get_mut(flow) else { return };
        if matches!(local.stage, Stage::Running { token: runs, .. } if runs == token) {
            local.failures = 0;
        }
    }

    /// Notes that the fence has been raised to `token` in every sink that the flow used to write to.
    pub(super) fn former_sinks_fenced(&mut self, flow: FlowId, token: Token) {
        let Some(local) = self.flows.get_mut(&flow) else { return };
        if let Stage::Running { token: runs, order, .. } = &local.stage
            && *runs == token
        {
            local.in_flight.fenced_off(order);
            self.record_fenced_writers(&flow);
        }
    }

    /// Saves to the store which of the flow's earlier writers have been fenced off. Only this node has that
    /// information. Saving is best effort: if it never succeeds, a later stop just raises the fence in more sinks than
    /// necessary.
    fn record_fenced_writers(&mut self, flow: &FlowId) {
        let Some(Local { stage: Stage::Running { order, .. }, in_flight, .. }) = self.flows.get(flow) else { return };
        let (Some(fenced_before), Some((latest, at))) = (in_flight.unrecorded(order), self.inbox.order(flow)) else {
            return;
        };
        if same_content(latest, order) && latest.assignment.token.same_owner(order.assignment.token) {
            self.out.push(Effect::RecordFenced(flow.clone(), Arc::clone(latest), at, fenced_before));
        }
    }

    pub(super) fn exited(&mut self, now: Moment, flow: FlowId, token: Token, exit: Exit, end: Option<ConnectionEnd>) {
        let (live, may_have_successor) = (self.standing == Standing::Live, self.may_have_a_successor(&flow, token));
        let Some(local) = self.flows.get_mut(&flow) else { return };
        let Some(ended) = local.end(token) else { return }; // A stale event from an earlier pipeline.
        local.in_flight.ended(token, is_clean(now, &ended, &exit));
        // A pipeline stops reading when it gets the order, and its last commit can take much longer.
        let unread_since = ended.stop_requested_at.filter(|_| exit == Exit::Stopped).unwrap_or(now);
        local.interruptions.exited(
            unread_since,
            &exit,
            &ended.order,
            self.inbox.order(&flow).map(|(order, _)| &**order),
        );
        local.interruptions.backdate(end);
        if ended.open_since.is_some_and(|since| was_healthy(&ended.order.flow.document, now.since(since))) {
            local.failures = 0;
        }
        let at = self.inbox.order(&flow).map_or(Revision(0), |(_, at)| at);
        match after(
            exit,
            &Circumstances { token, stop_requested: ended.stop_requested_at.is_some(), live, may_have_successor },
        ) {
            Next::Retry(reason) if ended.order.flow.gives_up_after(&reason) => local.park(ended.order, at, reason),
            Next::Retry(reason) => self.failed(now, &flow, ended.order, reason),
            Next::Park(reason) => local.park(ended.order, at, reason),
            Next::AwaitSuccessor { stored } => {
                let until = now.after(SUCCESSOR_TIMEOUT);
                local.park(ended.order, at, fenced(stored, token));
                local.awaiting_successor = Some((until, stored, token));
                self.timers.insert((until, flow.clone()));
            }
            Next::Regressed { stored } => {
                local.park(ended.order, at, regressed(stored, token));
                local.blocking_token = Some((stored, self.inbox.restarts(&flow)));
            }
            Next::Complete => local.finished = Some(ended.order),
            Next::AwaitSession(reason) => local.reason = Some(reason),
            // Only record the error. The coordinator's current instruction for the flow determines what happens next.
            Next::Over(error) => local.last_error = error.or(local.last_error.take()),
        }
        self.out.push(Effect::Report(flow.clone()));
        self.reconcile(now, &flow);
    }

    /// Returns true if the flow may have been assigned to another node without this node knowing.
    fn may_have_a_successor(&self, flow: &FlowId, ours: Token) -> bool {
        self.standing != Standing::Live || self.stall_detector.is_stalled() || !self.is_to_run(flow, ours)
    }

    fn is_to_run(&self, flow: &FlowId, ours: Token) -> bool {
        matches!(self.desired_stage(flow), DesiredStage::Run(order, _) if order.assignment.token.same_owner(ours))
    }

    /// Handles a flow that found a higher fencing token in its sink, once the wait for news of a new holder has timed
    /// out. If this node's copy of its assignments may be out of date, the flow keeps waiting. If the copy is current
    /// and the flow is still assigned here, the node reports that the store was rolled back.
    fn check_successor_wait(&mut self, now: Moment, flow: &FlowId) {
        let (is_up_to_date, is_ours) = match self.flows.get(flow).and_then(|local| local.awaiting_successor) {
            Some((until, _, ours)) if until <= now => {
                (self.standing == Standing::Live && !self.stall_detector.is_stalled(), self.is_to_run(flow, ours))
            }
            _ => return,
        };
        let Some(local) = self.flows.get_mut(flow) else { return };
        let Some((_, stored, ours)) = local.awaiting_successor.take() else { return };
        if !matches!(local.stage, Stage::Resting { parked: Some(_), .. }) {
            return;
        }
        if !is_up_to_date {
            let until = now.after(SUCCESSOR_TIMEOUT);
            local.awaiting_successor = Some((until, stored, ours));
            self.timers.insert((until, flow.clone()));
        } else if is_ours {
            local.reason = Some(regressed(stored, ours));
            local.blocking_token = Some((stored, self.inbox.restarts(flow)));
            self.out.push(Effect::Report(flow.clone()));
        }
    }

    fn failed(&mut self, now: Moment, flow: &FlowId, order: Arc<InboxOrder>, reason: Reason) {
        let Some(local) = self.flows.get_mut(flow) else { return };
        local.failures = local.failures.saturating_add(1);
        let is_of_sink = matches!(reason.code, Code::SinkUnreachable | Code::SinkRefuses | Code::SinkSlow);
        let longest = if is_of_sink && local.reader.is_some() { MAX_WRITER_BACKOFF } else { MAX_BACKOFF };
        local.reason = Some(reason.clone());
        local.last_error = Some(reason);
        let span = self.setup.rng.jitter(backoff_span(local.failures).min(longest));
        self.back_off(flow, now.after(span), order, None);
    }

    fn back_off(&mut self, flow: &FlowId, until: Moment, order: Arc<InboxOrder>, retry_of: Option<Revision>) {
        if let Some(local) = self.flows.get_mut(flow) {
            local.stage = Stage::Backoff { until, order, retry_of };
            self.timers.insert((until, flow.clone()));
        }
    }

    /// Fires the timers that are due. Timers are never cancelled. If a flow has moved on to another stage, its timer
    /// has no effect.
    pub(super) fn fire_timers(&mut self, now: Moment) {
        while self.timers.first().is_some_and(|(at, _)| *at <= now) {
            let Some((_, flow)) = self.timers.pop_first() else { return };
            self.check_successor_wait(now, &flow);
            let Some(local) = self.flows.get_mut(&flow) else { continue };
            let overdue = now.since(local.requested_at) >= RESPONSE_TIMEOUT;
            match &local.stage {
                Stage::Backoff { until, .. } if *until <= now => {
                    local.stage = Stage::Idle;
                    self.reconcile(now, &flow);
                }
                Stage::Halting { by, .. } if by.after(STUCK_CHECK_DELAY) <= now => self.check_stuck(now, &flow),
                Stage::Closing { token, .. } if overdue => {
                    let token = *token;
                    self.fence_closed(now, flow, token, Closed::Failed(fence_timeout_reason()));
                }
                Stage::Committing { at } if overdue => {
                    let at = *at;
                    self.committed(now, flow, at, CommitResult::NotNow);
                }
                Stage::Idle
                | Stage::Queued
                | Stage::Running { .. }
                | Stage::Halting { .. }
                | Stage::Backoff { .. }
                | Stage::Closing { .. }
                | Stage::Committing { .. }
                | Stage::Resting { .. } => (),
            }
        }
    }

    // --- fences and commits --------------------------------------------------------------------

    pub(super) fn fence_closed(&mut self, now: Moment, flow: FlowId, token: Token, closed: Closed) {
        let Some(local) = self.flows.get_mut(&flow) else { return };
        let (order, at) = match &local.stage {
            Stage::Closing { token: raising, order, at } if *raising == token => (Arc::clone(order), *at),
            Stage::Idle
            | Stage::Queued
            | Stage::Running { .. }
            | Stage::Halting { .. }
            | Stage::Backoff { .. }
            | Stage::Closing { .. }
            | Stage::Committing { .. }
            | Stage::Resting { .. } => return, // Ignore this result, because the flow is no longer waiting for it.
        };
        match closed {
            Closed::Done => local.fenced(token, at, false),
            // Another cluster has claimed the fence, so the sink already rejects this cluster's writes. The stop is
            // therefore complete.
            Closed::Higher(stored) if stored.lineage > token.lineage => local.fenced(token, at, false),
            // The sink's fence holds a higher epoch from this cluster. Usually that epoch belongs to a new holder that
            // this node has not learned of yet. But the store may instead have been rolled back. In that case, the node
            // that claimed the epoch could keep writing until an even higher one is claimed. So treat the stop as
            // complete only if it was forced.
            Closed::Higher(_) if order.flow.force => local.fenced(token, at, true),
            Closed::Higher(stored) => {
                local.reason = Some(fenced(stored, token));
                local.stage = Stage::Resting { at, parked: None };
            }
            // The stop is forced, so do not wait for the sink.
            Closed::Failed(_) if order.flow.force => local.fenced(token, at, true),
            Closed::Failed(reason) => {
                local.reason = Some(reason);
                self.retry(now, &flow, order, at);
            }
        }
        self.out.push(Effect::Report(flow.clone()));
        self.reconcile(now, &flow);
    }

    pub(super) fn committed(&mut self, now: Moment, flow: FlowId, revision: Revision, result: CommitResult) {
        let Some(local) = self.flows.get_mut(&flow) else { return };
        if !matches!(local.stage, Stage::Committing { at } if at == revision) {
            return; // Ignore this result, because the flow is no longer waiting for it.
        }
        match result {
            // Do not retry the commit. The node's watch on the store will deliver the coordinator's next instruction
            // for the flow.
            CommitResult::Done | CommitResult::Refused => {
                local.retries = 0;
                local.stage = Stage::Resting { at: revision, parked: None };
            }
            CommitResult::TargetGone => return self.release_after_target_gone(now, flow, revision),
            CommitResult::NotNow => {
                local.stage = Stage::Idle;
                if let Some(order) =
                    self.inbox.order(&flow).filter(|(_, at)| *at == revision).map(|(o, _)| Arc::clone(o))
                {
                    self.retry(now, &flow, order, revision);
                }
            }
        }
        self.reconcile(now, &flow);
    }

    /// Releases a flow whose next holder has disappeared. No node runs it until the coordinator assigns it again.
    fn release_after_target_gone(&mut self, now: Moment, flow: FlowId, revision: Revision) {
        if let DesiredStage::HandOver(order, at) = self.desired_stage(&flow)
            && at == revision
        {
            let fenced_before = self.flows.get_mut(&flow).map(|local| local.fenced_at_end(&order)).unwrap_or_default();
            self.out.push(Effect::Release(flow, order, revision, fenced_before)); // The flow stays in the `Committing` stage, now waiting for the result of the release.
            return;
        }
        if let Some(local) = self.flows.get_mut(&flow) {
            local.stage = Stage::Resting { at: revision, parked: None };
        }
        self.reconcile(now, &flow);
    }

    fn retry(&mut self, now: Moment, flow: &FlowId, order: Arc<InboxOrder>, of: Revision) {
        let Some(local) = self.flows.get_mut(flow) else { return };
        let span = urgent_backoff(local.retries, &mut self.setup.rng);
        local.retries = local.retries.saturating_add(1);
        self.back_off(flow, now.after(span), order, Some(of));
    }
}

impl Local {
    fn fenced(&mut self, token: Token, at: Revision, forced: bool) {
        (self.closed, self.retries) = (Some(Fenced { token, at, forced }), 0);
        self.stage = Stage::Idle;
    }

    fn park(&mut self, order: Arc<InboxOrder>, at: Revision, reason: Reason) {
        self.reason = Some(reason);
        self.stage = Stage::Resting { at, parked: Some(order) };
    }
}

/// Returns true if the pipeline is known to have exited with no write in flight. There are two such cases:
///
/// - The source ended or failed. The pipeline then commits all of its writes before it exits.
/// - The pipeline was asked to flush and stop, and finished before the flush deadline.
fn is_clean(now: Moment, ended: &Ended, exit: &Exit) -> bool {
    match exit {
        Exit::Finished => true,
        Exit::Stopped => ended.flush_deadline.is_some_and(|by| now < by),
        Exit::Failed(reason) => {
            matches!(reason.code, Code::SourceUnreachable | Code::SourceClosed | Code::SourceFailed | Code::SourceEnded)
        }
        Exit::Fenced { .. } | Exit::Regressed { .. } => false,
    }
}

fn fence_timeout_reason() -> Reason {
    Reason::new(Code::SinkUnreachable, "the request to raise the fence in the sink timed out; retrying")
}
