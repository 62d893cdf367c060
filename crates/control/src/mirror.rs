//! A local copy of the store's records, kept up to date by a watch.
//!
//! Readers never see a partly loaded copy. While the records are being reloaded, the last complete copy stays visible.
//! The new copy then replaces it in one step.

use tenure_document::id::Revision;

/// A state that is built up by applying record changes one at a time.
pub trait Absorb: Default {
    /// The current value of one record.
    type Fact;

    /// Applies the current value of one record. Applying the same value again has no effect.
    fn absorb(&mut self, fact: Self::Fact);
}

/// An event from a watch on the store. After a reconnect, the watch delivers [`WatchEvent::Begin`] rather than an
/// error.
#[derive(Clone, PartialEq, Debug)]
pub enum WatchEvent<F> {
    /// A full listing of the records begins. It replaces the previous state when `Ready` arrives.
    Begin,
    /// One record in the full listing that started with `Begin`.
    Has(F),
    /// The full listing of records, which started with `Begin`, is complete. It reflects this revision.
    Ready(Revision),
    /// A record was written or deleted.
    Changed(F),
    /// All changes up to this revision have been delivered.
    At(Revision),
}

/// A copy of the watched state, with the revision up to which it is complete.
#[derive(Clone, Debug, Default)]
pub struct Mirror<P> {
    live: P,
    loading: Option<P>,
    at: Option<Revision>,
}

impl<P: Absorb> Mirror<P> {
    /// Creates an empty mirror. It has no state until the first listing is complete.
    pub fn new() -> Mirror<P> {
        Mirror { live: P::default(), loading: None, at: None }
    }

    /// Applies an event from the watch.
    pub fn apply(&mut self, event: WatchEvent<P::Fact>) {
        match event {
            WatchEvent::Begin => self.loading = Some(P::default()),
            WatchEvent::Has(fact) => self.loading.get_or_insert_default().absorb(fact),
            WatchEvent::Ready(at) => {
                self.live = self.loading.take().unwrap_or_default();
                self.at = Some(at);
            }
            // Between `Begin` and `Ready`, apply the change to the copy that is being loaded.
            WatchEvent::Changed(fact) => self.loading.as_mut().unwrap_or(&mut self.live).absorb(fact),
            WatchEvent::At(at) if self.loading.is_none() => self.at = self.at.max(Some(at)),
            WatchEvent::At(_) => (),
        }
    }

    /// Returns the last complete state, or `None` before the first listing is complete.
    pub fn cluster_state(&self) -> Option<&P> {
        self.at.map(|_| &self.live)
    }

    /// Returns the last complete state, or an empty state before the first listing is complete.
    pub fn latest(&self) -> &P {
        &self.live
    }

    /// Returns the partial state of the listing in progress, if there is one.
    pub fn loading(&self) -> Option<&P> {
        self.loading.as_ref()
    }

    /// Returns the revision up to which the state is complete.
    pub fn at(&self) -> Option<Revision> {
        self.at
    }

    /// Returns true if this copy of the store's data is being kept up to date. Returns false during the initial load
    /// and during a reload.
    pub fn is_current(&self) -> bool {
        self.at.is_some() && self.loading.is_none()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    impl Absorb for BTreeSet<u8> {
        type Fact = (u8, bool);

        fn absorb(&mut self, (key, there): (u8, bool)) {
            if there {
                self.insert(key)
            } else {
                self.remove(&key)
            };
        }
    }

    fn keys(mirror: &Mirror<BTreeSet<u8>>) -> Vec<u8> {
        mirror.cluster_state().into_iter().flatten().copied().collect()
    }

    #[test]
    fn a_partly_loaded_copy_of_the_store_is_never_visible() {
        let mut mirror = Mirror::new();
        mirror.apply(WatchEvent::Begin);
        mirror.apply(WatchEvent::Has((1, true)));
        assert!(mirror.cluster_state().is_none());
        mirror.apply(WatchEvent::Ready(Revision(3)));
        assert_eq!(keys(&mirror), [1]);

        mirror.apply(WatchEvent::Begin);
        mirror.apply(WatchEvent::Has((2, true)));
        assert_eq!((keys(&mirror), mirror.is_current()), (vec![1], false));
        mirror.apply(WatchEvent::Ready(Revision(9)));
        assert_eq!((keys(&mirror), mirror.is_current(), mirror.at()), (vec![2], true, Some(Revision(9))));
    }

    #[test]
    fn watch_events_update_the_local_copy_of_the_store() {
        let mut mirror = Mirror::new();
        mirror.apply(WatchEvent::Begin);
        mirror.apply(WatchEvent::Ready(Revision(1)));
        mirror.apply(WatchEvent::Changed((5, true)));
        mirror.apply(WatchEvent::Changed((5, false)));
        mirror.apply(WatchEvent::Changed((6, true)));
        mirror.apply(WatchEvent::At(Revision(4)));
        mirror.apply(WatchEvent::At(Revision(2)));
        assert_eq!((keys(&mirror), mirror.at()), (vec![6], Some(Revision(4))));
    }
}
