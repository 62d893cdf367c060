//! Delivers a batch with one request per record.
//!
//! Such a batch can take a long time, and can fail after some of its records were accepted. Checkpoints are therefore
//! also made within the batch, so that the next run of the flow does not send those records again.

use std::{pin::pin, sync::atomic::Ordering, time::Duration};

use tenure_codec::record::{Batch, Position};
use tenure_document::flow::{Reason, reason::Code};
use tenure_flow_rules::grant::Grant;

use super::{Push, batch_key, body};

/// How long a batch may take before it is checkpointed in parts, and before a stop no longer waits for its end.
const SLOW_BATCH_THRESHOLD: Duration = Duration::from_secs(1);

/// The position up to which a batch has been accepted. It becomes a checkpoint at the latest when this is dropped,
/// which also happens if the write is abandoned.
struct AcceptedPart<'a> {
    push: &'a Push,
    grant: &'a Grant,
    seq: u64,
    position: Option<&'a Position>,
}

impl AcceptedPart<'_> {
    fn checkpoint(&mut self) {
        if let Some(position) = self.position.take() {
            self.push.checkpoint(self.grant, self.seq, position.clone());
            self.push.partial_checkpoints.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for AcceptedPart<'_> {
    fn drop(&mut self) {
        self.checkpoint();
    }
}

impl Push {
    /// Sends the records in order. A failed request is retried with its own key, without the records before it.
    pub(super) async fn deliver_singly(&self, grant: &Grant, seq: u64, batch: &Batch) -> Result<(), Reason> {
        let (key, slow_at) = (batch_key(grant, seq), self.world.now().after(SLOW_BATCH_THRESHOLD));
        let mut accepted = AcceptedPart { push: self, grant, seq, position: None };
        // The upstream resumes after a complete message. A finite feed must not resume after a rejected record.
        let ends = batch.message_ends();
        let mut ends = ends[..ends.partition_point(|end| !(self.is_finite && end.follows_rejected))].iter().peekable();
        for index in 0..batch.rows.len() {
            let mut delivery = pin!(self.deliver(grant, format!("{key}:{index}"), body::record(batch.rows.row(index))));
            let until_slow = slow_at.since(self.world.now());
            let delivered = match until_slow.is_zero() {
                true => None,
                false => self.world.timeout(until_slow, delivery.as_mut()).await,
            };
            match delivered {
                Some(delivered) => delivered?,
                None => {
                    accepted.checkpoint();
                    delivery.await?;
                }
            }
            let Some(position) = ends.next_if(|end| end.rows == index + 1).and_then(|end| end.position.as_ref()) else {
                continue;
            };
            accepted.position = Some(position);
            if self.resumes && *self.stops.borrow() && self.world.now() >= slow_at && index + 1 < batch.rows.len() {
                let detail = "the flow stopped before the receiver had accepted the entire batch; the remaining \
                    records are sent when the flow resumes";
                return Err(Reason::new(Code::SinkSlow, detail));
            }
        }
        // The checkpoint of the complete batch follows.
        accepted.position = None;
        Ok(())
    }
}
