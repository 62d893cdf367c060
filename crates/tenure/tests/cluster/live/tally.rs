//! Compares what a sink has stored with what the feed server has sent.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    time::Duration,
};

use tenure_testbed::live_feeds::LiveFeedCounts;

/// Numbers of records, and of reconnects, summed over some feeds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    /// Records that the server sent to a reader.
    pub(super) sent: u64,
    /// Records that the server produced while their feed had no reader.
    pub(super) unsent: u64,
    /// Distinct records in the table.
    pub(super) stored: u64,
    /// Records that the ledger counts as missing.
    pub(super) dropped: u64,
    /// Rows of `tenure_rejected`.
    pub(super) rejected: u64,
    pub(super) doubled: u64,
    /// Records that were stored after a later record of their feed.
    pub(super) out_of_order: u64,
    pub(super) reconnects: u64,
    /// The largest difference between a record's `received_at` and the time when it was sent.
    pub(super) arrival_error: Duration,
}

impl Tally {
    /// Counts `rows`, which are the `feed` and `seq` of each row in the order of storage.
    pub(super) fn of(feeds: &[LiveFeedCounts], rows: impl IntoIterator<Item = (u64, u64)>) -> Tally {
        let (mut tally, mut seen, mut highest) = (Tally::default(), HashSet::new(), HashMap::new());
        for feed in feeds {
            tally.sent += feed.sent;
            tally.unsent += feed.unsent;
            tally.reconnects += feed.connections.saturating_sub(1);
        }
        for (feed, seq) in rows {
            if seen.insert((feed, seq)) {
                let highest = highest.entry(feed).or_insert(seq);
                tally.stored += 1;
                tally.out_of_order += u64::from(seq < *highest);
                *highest = seq.max(*highest);
            } else {
                tally.doubled += 1;
            }
        }
        tally
    }

    /// Returns the number of sent records that are neither stored nor counted. It is negative if too many are counted.
    pub(super) fn lost(&self) -> i64 {
        self.sent as i64 - (self.stored + self.dropped + self.rejected) as i64
    }

    /// Asserts that each record is stored once and in order, and that no feed was interrupted.
    #[track_caller]
    pub(super) fn assert_intact(&self) {
        let faults = [self.unsent, self.dropped, self.rejected, self.doubled, self.out_of_order, self.reconnects];
        assert!(self.sent > 0 && self.stored == self.sent && faults == [0; 6], "{self}");
    }
}

/// Parses the lines that a database client prints for `SELECT feed, seq`.
pub(super) fn parse_rows(text: &str) -> Vec<(u64, u64)> {
    let row = |line: &str| {
        let (feed, seq) = line.split_once(['|', '\t'])?;
        feed.parse().ok().zip(seq.parse().ok())
    };
    text.lines().map(|line| row(line).unwrap_or_else(|| panic!("{line:?} is not two numbers"))).collect()
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { sent, unsent, stored, dropped, rejected, doubled, out_of_order, reconnects, .. } = self;
        write!(
            f,
            "sent {sent}, stored {stored}, counted as dropped {dropped}, doubled {doubled}, reconnects {reconnects}, \
             lost {}, rejected {rejected}, out of order {out_of_order}, produced without a reader {unsent}",
            self.lost()
        )
    }
}
