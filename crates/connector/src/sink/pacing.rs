//! How a sink influences the timing and the size of a flow's batches.

use std::time::Duration;

use tenure_codec::record::Batch;
use tenure_document::id::FlowId;

/// How a flow's next batch can avoid the error of a write that has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BatchAdvice {
    /// The batch has exceeded a limit of the sink.
    Smaller,
    /// The batch's last row has no partition. Only a batch with a later row can show that this row is at fault.
    EndElsewhere,
}

/// The hints that a flow and its sink exchange about batches. None of them affects which records are stored, and no
/// method may block.
pub trait Pacing: Send + Sync {
    /// Returns how long a batch grows, for a sink that stores each batch as a file. The batch is written earlier if it
    /// reaches [`MAX_FILE_BATCH_BYTES`](tenure_document::flow::spec::MAX_FILE_BATCH_BYTES), if memory is short, or in
    /// the cases that also end a `linger`.
    fn file_period(&self) -> Option<Duration> {
        None
    }

    /// Returns how long the flow should wait between the starts of two writes, because commits have become expensive.
    /// It does not wait in the cases that also end a `linger`.
    fn min_write_interval(&self) -> Duration {
        Duration::ZERO
    }

    /// Tells the sink that the flow's write in flight must not wait for other flows any longer, although its batch was
    /// marked with [`Batch::may_wait`]. Call this only after the write's future has been polled.
    fn hurry(&self, _flow: &FlowId) {}

    /// Returns how much of a write's duration, `took`, a smaller batch could have saved. The rest is time that the sink
    /// spends for each table that the node writes to, whatever the number of rows.
    fn time_for_rows(&self, took: Duration) -> Duration {
        took
    }

    /// Lets the sink prepare a queued batch while the previous write is still in flight, which saves time when the
    /// batch is written. More records may be added to the batch afterwards.
    fn prepare(&self, _batch: &mut Batch) {}
}

/// The pacing of a sink that takes each batch as it comes.
pub(super) struct Unpaced;

impl Pacing for Unpaced {}
