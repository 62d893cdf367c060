//! Marks the header rows among the entries of a live feed.

use tenure_codec::decoder::{ConnectionContext, FrameDecoder};
use tenure_document::flow::{Spec, spec::Codec};

use crate::{backlog::Appending, entries::FeedEntry};

/// Recognises the headers of a CSV feed. It is empty for any other codec, and without a backlog.
pub(in crate::pipeline) struct HeaderMarker(Option<Box<FrameDecoder>>);

impl HeaderMarker {
    pub(super) fn new(spec: &Spec, has_backlog: bool) -> HeaderMarker {
        let is_needed = has_backlog && matches!(spec.codec, Codec::Csv(_));
        HeaderMarker(is_needed.then(|| Box::new(FrameDecoder::new(spec, None))))
    }

    /// Continues a connection whose start another reader has read.
    pub(super) fn resume(&mut self, context: &ConnectionContext) {
        self.0.iter_mut().for_each(|headers| headers.resume(context));
    }

    /// Recognises further headers by the names that an edited document uses.
    pub(super) fn use_document(&mut self, spec: &Spec) {
        if let Some(headers) = self.0.as_deref_mut() {
            let context = headers.context();
            *headers = FrameDecoder::new(spec, None);
            headers.resume(&context);
        }
    }

    /// Adds the reader's next entry to `new`, and marks it if it is a header.
    #[inline]
    pub(super) fn collect(&mut self, new: &mut Appending, entry: &FeedEntry<'_>, arrived: i64) {
        match (&mut self.0, entry) {
            (Some(headers), FeedEntry::Opened(charset)) => headers.reconnect(*charset),
            (Some(headers), FeedEntry::Frame(frame)) => {
                if let Some(text) = headers.follow_header(frame) {
                    new.push(&FeedEntry::Header(&text), arrived);
                }
            }
            _ => (),
        }
        new.push(entry, arrived);
    }
}
