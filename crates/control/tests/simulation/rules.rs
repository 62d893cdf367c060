//! The invariants of a node, which are checked against every effect that it returns.

use std::collections::BTreeMap;

use tenure_control::{node::STUCK_TIMEOUT, session::Timing, store_entry::InboxOrder};
use tenure_document::{
    flow::{OnLeaseLoss, guarantees::guarantees},
    id::{FlowId, SessionId},
    moment::Moment,
    token::Token,
};

/// A pipeline from the node's point of view: it was started, and its exit has not been reported yet.
#[derive(Clone, Debug)]
pub(crate) struct Pipeline {
    pub(crate) token: Token,
    pub(crate) order: std::sync::Arc<InboxOrder>,
    pub(crate) open: bool,
    pub(crate) halt_by: Option<Moment>,
}

/// The simulation's own record of what the node knows, against which the invariants are checked.
#[derive(Default, Debug)]
pub(crate) struct Rules {
    pub(crate) pipelines: BTreeMap<FlowId, Pipeline>,
    /// For each flow, the latest fencing token that was used to start the flow or to raise its fence.
    used: BTreeMap<FlowId, Token>,
    /// The session that the node believes it has, and the time until which that session is valid.
    pub(crate) session: Option<(SessionId, Moment)>,
    /// The time since which the node has known that its session is not live.
    not_live_since: Option<Moment>,
    /// The time since which the node has known that its session is lost.
    lost_since: Option<Moment>,
    pub(crate) has_left: bool,
    now: Moment,
}

impl Rules {
    /// Advances the clock and updates what the node knows. Call this before each step.
    pub(crate) fn time_is(&mut self, now: Moment) {
        let live = self.session.is_some_and(|(_, until)| now < until);
        self.not_live_since = if live { None } else { self.not_live_since.or(Some(now)) };
        self.lost_since = if self.session.is_some() { None } else { self.lost_since.or(Some(now)) };
        self.now = now;
    }

    /// invariant: live_starts. A flow only starts while the node's session is live, and only if the coordinator
    /// assigned the flow to that session.
    ///
    /// invariant: one_pipeline. A flow only starts after its previous pipeline has exited.
    pub(crate) fn starts(&mut self, now: Moment, flow: &FlowId, token: Token, order: &std::sync::Arc<InboxOrder>) {
        let (session, until) = self.session.unwrap_or_else(|| panic!("{flow} starts without a session"));
        assert!(now < until, "{flow} starts at {now}, but the session has been unconfirmed since {until}");
        assert_eq!(order.assignment.session, session, "{flow} starts by another session's order");
        assert!(token.same_owner(order.assignment.token), "{flow} starts under {token}, not its order's");
        self.uses(flow, token);
        let pipeline = Pipeline { token, order: order.clone(), open: false, halt_by: None };
        let former = self.pipelines.insert(flow.clone(), pipeline);
        assert!(
            former.as_ref().is_none_or(|former| self.may_be_given_up(former)),
            "{flow} starts under {token} while {former:?} is up"
        );
    }

    /// invariant: fresh_tokens. Each start and each fence update of a flow uses a higher fencing token than the
    /// previous one.
    pub(crate) fn uses(&mut self, flow: &FlowId, token: Token) {
        let before = self.used.insert(flow.clone(), token);
        assert!(before < Some(token), "{flow}: {token} after {before:?}");
    }

    pub(crate) fn halts(&mut self, flow: &FlowId, token: Token, by: Moment) {
        let pipeline = self.pipelines.get_mut(flow).unwrap_or_else(|| panic!("{flow} is halted and does not run"));
        assert_eq!(pipeline.token, token, "{flow} is halted under another token");
        pipeline.halt_by = Some(pipeline.halt_by.map_or(by, |former| former.min(by)));
    }

    /// invariant: quiet_hands. While a flow's pipeline is still running, the node never raises the flow's fence, hands
    /// the flow over or releases the flow.
    pub(crate) fn lets_go(&mut self, flow: &FlowId) {
        let former = self.pipelines.remove(flow);
        assert!(former.is_none_or(|former| self.may_be_given_up(&former)), "{flow} is released while it is running");
    }

    /// Returns true if the node may stop waiting for the pipeline to exit. The pipeline must have missed its stop
    /// deadline by at least `STUCK_TIMEOUT`. The flow must also be a fenced flow (not a strict one), which relies on
    /// the sink to block any late writes.
    fn may_be_given_up(&self, pipeline: &Pipeline) -> bool {
        let stuck = pipeline.halt_by.is_some_and(|by| by.after(STUCK_TIMEOUT) <= self.now);
        stuck && !is_strict(&pipeline.order)
    }

    /// invariant: clean_lives. A session is only opened or closed while no pipeline is running.
    pub(crate) fn begins_or_ends(&mut self) {
        let mut still = std::mem::take(&mut self.pipelines);
        still.retain(|_, pipeline| !self.may_be_given_up(pipeline));
        assert!(still.is_empty(), "these still run: {still:?}");
    }

    /// invariant: no_needless_end. The process aborts only if a strict flow missed its deadline to stop and the node's
    /// session is not live.
    pub(crate) fn aborts(&self, now: Moment, flow: &FlowId) {
        let pipeline = self.pipelines.get(flow).unwrap_or_else(|| panic!("{flow} does not run"));
        assert!(is_strict(&pipeline.order), "aborted for {flow}, although its sink fences it off");
        assert!(self.not_live_since.is_some(), "aborted although the session is live");
        assert!(pipeline.halt_by.is_some_and(|by| by < now), "{flow} still has time: {pipeline:?}");
    }

    /// Resets the state after the node's process has exited. The pipelines are cleared too, because they exit with the
    /// process.
    pub(crate) fn starts_over(&mut self) {
        *self = Rules { used: std::mem::take(&mut self.used), ..Rules::default() };
    }

    /// Checks the invariant that must hold after each step.
    ///
    /// invariant: self_fencing. Once a node knows that its session is unconfirmed, it must tell its strict flows to
    /// stop. Once the session is lost, it must tell all flows to stop. In both cases, the deadline for stopping is at
    /// most `stop_budget` later.
    pub(crate) fn hold(&self) {
        let budget = Timing::default().stop_budget;
        for (flow, pipeline) in &self.pipelines {
            let since = if is_strict(&pipeline.order) { self.not_live_since } else { self.lost_since };
            if let Some(since) = since {
                let by = pipeline.halt_by.unwrap_or(Moment(u64::MAX));
                assert!(by <= since.after(budget), "{flow} runs until {by}, not live since {since}");
            }
        }
    }
}

pub(crate) fn is_strict(order: &InboxOrder) -> bool {
    guarantees(&order.flow.document).on_lease_loss == OnLeaseLoss::Stop
}
