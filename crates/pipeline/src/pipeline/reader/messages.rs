//! Reads a broker that keeps no messages for the flow, such as MQTT with QoS 0.

use std::task::{Context, Poll, ready};

use tenure_codec::decoder::FrameSplitter;
use tenure_connector::source::{Chunk, End, MessageContent, SourceMessage};
use tenure_document::flow::Reason;

use super::{Reader, connection::Connection};
use crate::{
    backlog::{Appending, BLOCK_BYTES},
    entries::{BrokerEntry, FeedEntry, StoredMetadata, split},
};

/// Maximum number of messages that a pipeline reads in one step. Filtered messages do not fill the next batch, so
/// without this limit they could keep the pipeline from yielding.
pub(in crate::pipeline) const MAX_MESSAGES_PER_STEP: usize = 256;

/// Returns how the message's bytes end, or `None` if they have no records.
pub(in crate::pipeline) fn end_of_records(message: &SourceMessage<'_>, splitter: &FrameSplitter) -> Option<End> {
    match message.content {
        MessageContent::Records => Some(End::Record),
        MessageContent::Blank if splitter.converts(message.bytes) => Some(End::Record),
        MessageContent::Oversized(length) => Some(End::Oversized(length)),
        MessageContent::Unwanted | MessageContent::Blank | MessageContent::Tombstone | MessageContent::Loss(_) => None,
    }
}

fn push(new: &mut Appending, entry: &BrokerEntry, arrived: i64) {
    let encoded = postcard::to_vec(entry).expect("the entry contains only strings and bytes");
    new.push(&FeedEntry::Broker(&encoded), arrived);
}

impl Reader {
    /// Adds the source's next messages to `new`, after any change of the source's position.
    pub(super) fn poll_messages(&mut self, cx: &mut Context<'_>, new: &mut Appending) -> Poll<Result<(), Reason>> {
        let Connection { source, splitter, position, .. } = &mut self.connection;
        let Some(source) = source.as_mut().and_then(|source| source.messages()) else { return Poll::Pending };
        let (arrived, bytes_before) = (self.world.unix_micros().max(1), self.bytes);
        if let Some(current) = source.position().filter(|current| position.as_deref() != Some(current)) {
            push(new, &BrokerEntry::Position(position.insert(Box::new(current)).0.as_str().into()), arrived);
        }
        for _ in 0..MAX_MESSAGES_PER_STEP {
            let message = match ready!(source.poll_message(cx)) {
                Ok(message) => message,
                Err(reason) => {
                    return Poll::Ready(Err(self.secrets.iter().fold(reason, |it, all| all.redact_reason(it))));
                }
            };
            (self.bytes, self.arrived) = (self.bytes + message.bytes.len() as u64, arrived);
            if let Some(end) = end_of_records(&message, splitter) {
                let metadata = message.metadata.map(StoredMetadata::of).unwrap_or_default();
                let mut first = true;
                split(splitter, Chunk { bytes: message.bytes, end }, |entry| {
                    let kind = if std::mem::take(&mut first) { BrokerEntry::Message } else { BrokerEntry::Continued };
                    push(new, &kind(metadata.clone()), arrived);
                    new.push(&entry, arrived);
                });
            } else if let MessageContent::Loss(loss) = message.content {
                push(new, &BrokerEntry::Lost(loss.detail.clone()), arrived);
            } else {
                self.report.get_or_insert_default().filtered += 1;
            }
            // The broker would not send the message again, so there is no reason to wait for its commit.
            source.acknowledge(1);
            if self.bytes - bytes_before >= BLOCK_BYTES as u64 {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}
