//! Decides when a batch becomes a file.

use std::time::Duration;

use tenure_document::{
    flow::{
        Reason,
        reason::Code,
        spec::{MAX_FILE_BATCH_BYTES, MIN_FILE_PERIOD},
    },
    id::FlowId,
    moment::Rng,
};

use crate::gap::STALL_THRESHOLD;

/// The period between files while a user is waiting to see the records.
pub const SHORT_FILE_PERIOD: Duration = Duration::from_secs(2);

/// The number of times that a flow reconnects without progress before it writes its file and reports the failure.
const MAX_BRIEF_INTERRUPTIONS: u32 = 4;

/// Returns true if a flow with this `period` may request a position that it has not stored, after this `pause`. Some
/// upstreams then delete the earlier records. Their flows choose the shortest period, which never does so.
pub fn may_request_ahead(period: Duration, pause: Duration) -> bool {
    period > MIN_FILE_PERIOD && pause < period
}

/// Returns true if a flow keeps collecting records for its file after a connection has ended for this `reason`.
/// `failures` counts this connection, and those before it since the flow last made progress. A feed that seems to be down
/// must not look healthy until the file is due.
pub fn is_brief_interruption(reason: &Reason, failures: u32) -> bool {
    matches!(reason.code, Code::SourceClosed | Code::SourceFailed) && failures <= MAX_BRIEF_INTERRUPTIONS
}

/// The kinds of record in one or more batches.
#[derive(Clone, Copy, Debug)]
pub struct FileContents {
    /// Whether there is a row.
    pub has_rows: bool,
    /// Whether there is a rejected record.
    pub has_rejected: bool,
}

impl FileContents {
    /// Returns true if this batch waits for at most [`SHORT_FILE_PERIOD`]. `stored` is what the flow has stored since
    /// it started. Values are only checked when their file is written, so a user cannot know whether a document works
    /// until the first row is stored.
    pub fn is_awaited(self, stored: FileContents) -> bool {
        !stored.has_rows && (self.has_rows || self.has_rejected && !stored.has_rejected)
    }
}

/// Returns true if an upload that lasted for `took` counts as a gap. It does so only if it has delayed the next file,
/// or if the flow had to pause reading because that file could take no more records.
pub fn is_upload_stalled(took: Duration, period: Duration, is_next_file_full: bool) -> bool {
    took >= STALL_THRESHOLD && (took >= period || is_next_file_full)
}

/// Returns true if the store limits the speed of a flow that had to pause for an upload. `took` is the duration of the
/// upload, and `read_for` is the time from the end of the previous pause to the start of the upload.
///
/// A pause alone proves nothing, because a flow that is short of memory pauses for every upload. A flow that is behind
/// its feed also fills its next file almost at once.
pub fn is_store_saturated(took: Duration, read_for: Duration) -> bool {
    read_for < took / 4
}

/// How much memory a node uses for records that are not stored yet.
#[derive(Clone, Copy, Debug)]
pub struct BufferUse {
    /// The bytes that all flows hold.
    pub held: usize,
    /// The node's limit for `held`.
    pub limit: usize,
    /// The number of running flows whose batches become files.
    pub file_flows: usize,
}

impl BufferUse {
    /// Returns true if a batch of `bytes` can take no more records. `uploading` is the size of the flow's previous
    /// batch until that is stored. A batch that is still full afterwards becomes a file at once.
    ///
    /// Any flow may use the first quarter of the limit. After that, the flows divide half of the limit equally. Once
    /// that half is used up, a flow gets only a quarter of its share, because others have kept more than theirs. The
    /// rest is left for the backlogs, which hold the same records, and for flows with other sinks.
    #[inline]
    pub fn is_file_full(self, bytes: usize, uploading: usize) -> bool {
        let divided = if self.held >= self.limit / 2 { self.limit / 8 } else { self.limit / 2 };
        let exceeds_share =
            self.held >= self.limit / 4 && (bytes + uploading).saturating_mul(self.file_flows) >= divided;
        bytes > 0 && (bytes >= MAX_FILE_BATCH_BYTES || exceeds_share || self.held >= self.limit)
    }
}

/// Returns a flow's offset within each `period`, so that the flows of a node do not all upload at once.
pub fn upload_offset(flow: &FlowId, period: Duration) -> Duration {
    Duration::from_millis(Rng::from_seed(1).fork(flow.as_str()).below((period.as_millis() as u64).max(1)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn one_busy_flow_among_idle_flows_can_fill_a_file_to_the_maximum_size() {
        let is_full = |bytes| BufferUse { held: bytes, limit: 256 << 20, file_flows: 10_000 }.is_file_full(bytes, 0);
        assert_eq!([MAX_FILE_BATCH_BYTES - 1, MAX_FILE_BATCH_BYTES].map(is_full), [false, true]);
    }

    #[test]
    fn data_that_is_being_uploaded_counts_towards_the_memory_limit_of_its_flow() {
        let memory = BufferUse { held: 1000, limit: 4000, file_flows: 20 };
        assert_eq!([0, 89, 90].map(|uploading| memory.is_file_full(10, uploading)), [false, false, true]);
    }

    #[test]
    fn the_flows_that_come_last_get_less_while_no_upload_succeeds() {
        let mut held = 0;
        for _ in 0..100 {
            let is_full = |bytes: &usize| {
                BufferUse { held: held + bytes, limit: 80_000, file_flows: 100 }.is_file_full(*bytes, 0)
            };
            held += (1..).find(is_full).unwrap();
        }
        assert_eq!(held, 40_000 + 49 * 100);
    }

    #[test]
    fn a_slow_upload_counts_as_stalled_only_if_it_delays_the_next_file() {
        let (slow, hour) = (STALL_THRESHOLD, Duration::from_secs(3600));
        assert!(!is_upload_stalled(slow, hour, false));
        assert!(is_upload_stalled(slow, hour, true) && is_upload_stalled(hour, hour, false));
        assert!(!is_upload_stalled(slow / 2, slow / 4, true));
    }

    #[test]
    fn a_flow_stores_its_records_before_a_request_if_its_period_is_the_shortest_or_ends_first() {
        let cases = [(1, 0), (2, 0), (2, 2)].map(|(period, pause)| [period, pause].map(Duration::from_secs));
        assert_eq!(cases.map(|[period, pause]| may_request_ahead(period, pause)), [false, true, false]);
    }

    #[test]
    fn uploads_of_different_flows_are_spread_evenly_over_the_upload_interval() {
        let mut per_second = [0; 10];
        for n in 0..1000 {
            let flow = FlowId::new(&format!("feed.{n}")).unwrap();
            per_second[upload_offset(&flow, Duration::from_secs(10)).as_secs() as usize] += 1;
        }
        assert!(per_second.iter().all(|count| (60..140).contains(count)), "{per_second:?}");
    }

    proptest! {
        #[test]
        fn buffered_batches_use_at_most_five_eighths_of_the_memory_limit(records in prop::collection::vec((0..20_usize, 1..90_usize), 0..500)) {
            let mut batches = [0; 20];
            for (flow, bytes) in records {
                batches[flow] += bytes;
                let memory = BufferUse { held: batches.iter().sum(), limit: 4000, file_flows: batches.len() };
                if memory.is_file_full(batches[flow], 0) {
                    batches[flow] = 0;
                }
                prop_assert!(batches.iter().sum::<usize>() <= 2500);
            }
        }
    }
}
