//! A well-behaved watch reader that also checks the watch against the contract.

use std::collections::BTreeMap;

use futures_util::future::{Either, select};

use super::{Bench, POLL_INTERVAL, WAIT_TIMEOUT, keys};
use crate::{Change, Entry, Key, Revision, Watch, prefixes::Prefixes};

/// Mirrors the keys under some prefixes through a watch, and reopens the watch when it closes. Checks that every event
/// is in order, within the prefixes, and not a duplicate.
pub(super) struct Follower<'b> {
    bench: &'b dyn Bench,
    prefixes: Vec<Key>,
    watch: Box<dyn Watch>,
    /// The revision up to which all changes have been received. A reopened watch resumes from it.
    seen: Option<Revision>,
    loading: Option<BTreeMap<Key, Entry>>,
    image: BTreeMap<Key, Entry>,
    received: Vec<Change>,
}

impl<'b> Follower<'b> {
    pub(super) async fn open(bench: &'b dyn Bench, prefixes: &[&str], from: Option<Revision>) -> Follower<'b> {
        let prefixes = keys(prefixes);
        let watch = open(bench, &prefixes, from).await;
        let (loading, image, received) = (None, BTreeMap::new(), Vec::new());
        Follower { bench, prefixes, watch, seen: from, loading, image, received }
    }

    /// Waits until all changes up to revision `at` have arrived, and returns the events received since the last call.
    pub(super) async fn until(&mut self, at: Revision) -> Vec<Change> {
        while self.loading.is_some() || self.seen < Some(at) {
            self.step().await;
        }
        std::mem::take(&mut self.received)
    }

    /// Asserts that the watch starts with a listing, waits for the listing to complete, and returns the events
    /// received.
    pub(super) async fn list(&mut self) -> Vec<Change> {
        self.step().await;
        assert_eq!(self.received.first(), Some(&Change::Begin), "the watch should begin with a full listing");
        while self.loading.is_some() {
            self.step().await;
        }
        std::mem::take(&mut self.received)
    }

    /// Returns the mirrored entries in key order.
    pub(super) fn image(&self) -> Vec<Entry> {
        self.image.values().cloned().collect()
    }

    async fn step(&mut self) {
        match self.next().await {
            Some(batch) => {
                let last = batch.last().cloned();
                batch.into_iter().for_each(|change| self.apply(change));
                let is_complete = self.loading.is_some() || matches!(last, Some(Change::Ready(_) | Change::At(_)));
                assert!(is_complete, "a batch ends with {last:?} instead of `At` or `Ready`");
            }
            None => {
                self.loading = None;
                self.watch = open(self.bench, &self.prefixes, self.seen).await;
            }
        }
    }

    async fn next(&mut self) -> Option<Vec<Change>> {
        let mut next = self.watch.next();
        for _ in 0..WAIT_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
            match select(next, self.bench.pass(POLL_INTERVAL)).await {
                Either::Left((batch, _)) => {
                    assert_ne!(batch, Some(Vec::new()), "the watch delivered an empty batch");
                    return batch;
                }
                Either::Right(((), again)) => next = again,
            }
        }
        panic!(
            "a watch of {:?} delivered nothing for {WAIT_TIMEOUT:?}; the last revision that it delivered was {:?}",
            self.prefixes, self.seen
        );
    }

    fn apply(&mut self, change: Change) {
        self.check(&change);
        match &change {
            Change::Begin => self.loading = Some(BTreeMap::new()),
            Change::Has(entry) => {
                let listed = self.loading.as_mut().expect("`Has` should arrive only after `Begin`");
                assert_eq!(listed.insert(entry.key.clone(), entry.clone()), None, "listed twice");
            }
            Change::Ready(at) => {
                self.image = self.loading.take().expect("`Ready` should arrive only after `Begin`");
                self.seen = Some(*at);
            }
            Change::Put(entry) => drop(self.image.insert(entry.key.clone(), entry.clone())),
            Change::Gone(key, _) => drop(self.image.remove(key)),
            Change::At(at) => self.seen = Some(*at),
        }
        self.received.push(change);
    }

    fn check(&self, change: &Change) {
        if let Some(key) = change.key() {
            assert!(
                Prefixes::new(self.prefixes.clone()).cover(key),
                "the watch delivered {key}, which is outside the watched prefixes"
            );
        }
        if self.loading.is_some() {
            assert!(
                matches!(change, Change::Has(_) | Change::Ready(_)),
                "{change:?} arrived in the middle of a listing"
            );
        }
        match change {
            Change::Put(_) | Change::Gone(..) => {
                assert!(
                    change.revision() > self.seen,
                    "{change:?} arrived after all changes up to {:?} were delivered",
                    self.seen
                );
                let last = self.received.iter().rev().find_map(Change::revision);
                assert!(change.revision() >= last, "{change:?} arrived out of order, after revision {last:?}");
            }
            Change::At(_) => assert!(
                change.revision() >= self.seen,
                "{change:?} arrived out of order, after revision {:?}",
                self.seen
            ),
            Change::Begin | Change::Has(_) | Change::Ready(_) => (),
        }
    }
}

async fn open(bench: &dyn Bench, prefixes: &[Key], from: Option<Revision>) -> Box<dyn Watch> {
    bench
        .store()
        .watch(prefixes.to_vec(), from)
        .await
        .expect("opening a watch should succeed while the store is available")
}
