//! What a node knows about one reader, from the events that the reader reports.

use std::time::Duration;

use super::Review;
use crate::{
    flow::{
        Reason,
        continuity::{Delivery, ReaderEvent, ReaderId},
    },
    moment::{Moment, Rng},
};

/// A connection is renewed up to this many thousandths of `renew_every` early.
const RENEWAL_JITTER_PER_MILLE: u64 = 100;
/// A reader has failed once this many attempts in a row have ended.
const MAX_CONNECTION_ATTEMPTS: u32 = 3;
/// Delay before a renewal that was called off is tried again.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Link {
    pub(super) id: ReaderId,
    pub(super) state: LinkState,
    /// When the latest connection opened.
    pub(super) opened: Moment,
    /// The number of attempts that have ended since a connection was last established.
    failures: u32,
    pub(super) last_error: Option<Reason>,
    /// Set when an established connection ends, until the node has reacted.
    pub(super) is_just_lost: bool,
    /// See [`ReaderEvent::HasRecords`].
    pub(super) has_records: bool,
    /// The result of [`ReaderEvent::Compared`], until the node has reacted.
    pub(super) comparison: Option<Option<Delivery>>,
    pub(super) is_renewal_announced: bool,
    /// The part of `renew_every` after which this connection is renewed, in thousandths.
    renewal_per_mille: u32,
    no_renewal_before: Moment,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum LinkState {
    /// The reader has reported nothing yet.
    New,
    Open,
    Established,
    Down,
}

impl Link {
    pub(super) fn new(id: ReaderId) -> Link {
        Link {
            id,
            state: LinkState::New,
            opened: Moment(0),
            failures: 0,
            last_error: None,
            is_just_lost: false,
            has_records: false,
            comparison: None,
            is_renewal_announced: false,
            renewal_per_mille: 1000,
            no_renewal_before: Moment(0),
        }
    }

    pub(super) fn note(&mut self, now: Moment, event: ReaderEvent, rng: &mut Rng) {
        match event {
            ReaderEvent::Opened => {
                (self.state, self.opened, self.is_renewal_announced) = (LinkState::Open, now, false);
                (self.renewal_per_mille, self.no_renewal_before) =
                    (1000 - rng.below(RENEWAL_JITTER_PER_MILLE) as u32, now);
            }
            ReaderEvent::Established => (self.state, self.failures) = (LinkState::Established, 0),
            ReaderEvent::Ended(reason) => {
                self.is_just_lost |= self.is_established();
                self.failures = if self.is_established() { 0 } else { self.failures.saturating_add(1) };
                (self.state, self.last_error) = (LinkState::Down, Some(reason));
            }
            ReaderEvent::RenewalAnnounced => (self.is_renewal_announced, self.no_renewal_before) = (true, now),
            ReaderEvent::HasRecords => self.has_records = true,
            ReaderEvent::Compared(delivery) => self.comparison = Some(delivery),
        }
    }

    pub(super) fn is_established(&self) -> bool {
        self.state == LinkState::Established
    }

    /// Returns the latest error, if an attempt has failed since a connection was last established.
    pub(super) fn attempt_error(&self) -> Option<&Reason> {
        self.last_error.as_ref().filter(|_| self.failures > 0)
    }

    pub(super) fn keeps_failing(&self) -> bool {
        self.failures >= MAX_CONNECTION_ATTEMPTS
    }

    /// Starts to count again, because the reader is now the flow's only one.
    pub(super) fn forget_failures(&mut self) {
        (self.failures, self.is_just_lost) = (0, false);
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, LinkState::Open | LinkState::Established)
    }

    /// True if the connection should be replaced. An upstream that announces the end of every new connection at once
    /// causes no loop, because only established connections are renewed.
    pub(super) fn needs_renewal(&self, review: &mut Review<'_>) -> bool {
        let every = review.order.flow.document.continuity.as_ref().and_then(|settings| settings.renew_every);
        let scheduled = every.map(|every| self.opened.after(every.0 / 1000 * self.renewal_per_mille));
        let due = if self.is_renewal_announced { Some(review.now) } else { scheduled };
        self.is_established() && due.is_some_and(|due| review.has_reached(due.max(self.no_renewal_before)))
    }

    pub(super) fn postpone_renewal(&mut self, review: &mut Review<'_>) {
        self.no_renewal_before = review.now.after(RENEWAL_RETRY_DELAY);
        review.has_reached(self.no_renewal_before);
    }
}
