//! Tracks the flows whose writes the store has recently rejected, so that they are not retried in a busy loop.

use std::collections::{BTreeMap, BTreeSet};

use tenure_document::{id::FlowId, moment::Moment};

use super::settings::Settings;

/// Number of rejected writes after which a flow's writes get a separate commit. Otherwise one flow's conflict would
/// keep failing the other flows' writes in a shared commit.
const MAX_BATCHED_REJECTIONS: u32 = 2;

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct Backoffs {
    flows: BTreeMap<FlowId, Rejections>,
    /// The flows that are backing off, by [`Rejections::until`].
    ends: BTreeSet<(Moment, FlowId)>,
    /// All flows, by [`Rejections::forget_at`].
    expiries: BTreeSet<(Moment, FlowId)>,
}

/// The recent rejections of writes for one flow.
#[derive(Debug)]
struct Rejections {
    count: u32,
    /// The time at which the backoff ends, or `None` if it has ended. Until then, planning skips the flow.
    until: Option<Moment>,
    forget_at: Moment,
}

impl Backoffs {
    /// Starts a backoff, which doubles with each rejected write.
    pub(super) fn rejected(&mut self, now: Moment, id: &FlowId, settings: &Settings) {
        let before = self.flows.get(id).map_or(0, |rejections| rejections.count);
        self.forget(id);
        let until = now.after(tenure_backoff::delay(settings.retry_delay, settings.sweep_interval, before));
        let forget_at = now.after(settings.sweep_interval * 2);
        self.ends.insert((until, id.clone()));
        self.expiries.insert((forget_at, id.clone()));
        self.flows.insert(id.clone(), Rejections { count: before + 1, until: Some(until), forget_at });
    }

    /// Ends a flow's backoff. A rejection usually means that the coordinator's watch is lagging, so the backoff ends
    /// early when the watch delivers a change to the flow.
    pub(super) fn end(&mut self, id: &FlowId) {
        if let Some(until) = self.flows.get_mut(id).and_then(|rejections| rejections.until.take()) {
            self.ends.remove(&(until, id.clone()));
        }
    }

    /// Forgets a flow's rejections.
    pub(super) fn forget(&mut self, id: &FlowId) {
        self.end(id);
        if let Some(rejections) = self.flows.remove(id) {
            self.expiries.remove(&(rejections.forget_at, id.clone()));
        }
    }

    /// Ends the backoffs that are over. Returns true if there were any.
    pub(super) fn expire(&mut self, now: Moment) -> bool {
        let before = self.ends.len();
        while let Some((_, id)) = self.ends.first().filter(|(until, _)| *until <= now).cloned() {
            self.end(&id);
        }
        self.ends.len() < before
    }

    /// Forgets the flows that have had no rejection for two sweep intervals.
    pub(super) fn forget_old(&mut self, now: Moment) {
        while let Some((_, id)) = self.expiries.first().filter(|(at, _)| *at <= now).cloned() {
            self.forget(&id);
        }
    }

    pub(super) fn next_end(&self) -> Option<Moment> {
        self.ends.first().map(|(until, _)| *until)
    }

    pub(super) fn is_backing_off(&self, id: &FlowId) -> bool {
        self.flows.get(id).is_some_and(|rejections| rejections.until.is_some())
    }

    /// Returns the flows that are backing off.
    pub(super) fn flows(&self) -> impl Iterator<Item = &FlowId> {
        self.ends.iter().map(|(_, id)| id)
    }

    /// Returns true if the flow's next write needs a commit of its own.
    pub(super) fn needs_own_commit(&self, id: &FlowId) -> bool {
        self.flows.get(id).is_some_and(|rejections| rejections.count >= MAX_BATCHED_REJECTIONS)
    }
}
