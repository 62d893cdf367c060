//! Assembles frames that arrive in several chunks.

use std::sync::Arc;

use super::{lines::Line, scanner::FrameScanner};
use crate::{conversion::Converter, record::MAX_REJECTED_BYTES};

/// Splits a stream where a [`FrameScanner`] finds the ends of frames. Buffers nothing between frames, and only the
/// start of a frame that is too long.
#[derive(Debug)]
pub(in crate::decoder) struct Frames {
    scanner: FrameScanner,
    /// The start of the incomplete frame, including its prefix.
    head: Vec<u8>,
    /// The number of bytes received for the incomplete frame.
    length: u64,
    max: usize,
    /// Converts each frame to text. It is kept here so that the flows which read lines need no room for it.
    pub(in crate::decoder) converter: Option<Arc<dyn Converter>>,
}

impl Frames {
    /// Creates a framer for frames with a payload of up to `max` bytes.
    pub(super) fn new(scanner: FrameScanner, max: u32) -> Frames {
        Frames { scanner, head: Vec::new(), length: 0, max: max as usize, converter: None }
    }

    pub(super) fn reset(&mut self) {
        self.scanner.reset();
        (self.head, self.length) = (Vec::new(), 0);
    }

    pub(super) fn next<'a>(&mut self, input: &mut &'a [u8]) -> Option<Line<'a>> {
        let Some(end) = self.scanner.find_end(input) else {
            self.keep(std::mem::take(input));
            return None;
        };
        let (last, rest) = input.split_at(end);
        *input = rest;
        if self.length > 0 {
            self.keep(last);
            return Some(self.take(self.scanner.overhead().1));
        }
        let payload = self.scanner.payload(last);
        Some(if payload.len() <= self.max {
            Line::Complete(payload.into())
        } else {
            Line::cut(payload, payload.len() as u64)
        })
    }

    /// Ends the incomplete frame and returns it.
    pub(super) fn end(&mut self) -> Option<Line<'static>> {
        (self.length > 0).then(|| self.take(0))
    }

    pub(super) fn lacks_bytes(&self) -> bool {
        self.scanner.lacking() > 0
    }

    pub(super) fn head(&self) -> &[u8] {
        self.head.get(self.scanner.overhead().0..).unwrap_or_default()
    }

    pub(super) fn unfinished(&self) -> u64 {
        self.length
    }

    fn keep(&mut self, bytes: &[u8]) {
        let (before, after) = self.scanner.overhead();
        self.length += bytes.len() as u64;
        if self.length.saturating_add(self.scanner.lacking()) <= (before + self.max + after) as u64 {
            return self.head.extend_from_slice(bytes);
        }
        let kept = before + MAX_REJECTED_BYTES;
        self.head.truncate(kept);
        self.head.extend_from_slice(&bytes[..bytes.len().min(kept - self.head.len())]);
        self.head.shrink_to(kept);
    }

    /// Removes the buffered frame, which ends with `after` bytes of a delimiter.
    fn take(&mut self, after: usize) -> Line<'static> {
        let (before, mut head) = (self.scanner.overhead().0, std::mem::take(&mut self.head));
        let received = self.length.saturating_sub((before + after) as u64);
        let length = received.saturating_add(self.scanner.lacking());
        self.reset();
        head.drain(..before.min(head.len()));
        head.truncate(received.min(head.len() as u64) as usize);
        if length <= self.max as u64 { Line::Complete(head.into()) } else { Line::cut(&head, length) }
    }
}
