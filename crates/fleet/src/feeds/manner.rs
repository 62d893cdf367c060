//! Ways to make a feed misbehave on purpose.

use std::sync::Arc;

use super::cursor::Framing;

/// The way that a feed treats its readers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Manner {
    /// Sends records normally.
    #[default]
    Proper,
    /// Reads the hello and then resets the connection.
    Refuse,
    /// Produces records as fast as the reader accepts them, far ahead of the schedule.
    Flood,
    /// Sends a 10 MiB line first, then continues normally.
    LongLine,
    /// Sends a line that ends in an incomplete UTF-8 character first, then continues normally.
    HalfUtf8,
    /// Reads the hello and then sends nothing.
    Silent,
}

/// The length in bytes of the line that [`FeedBehaviour::LongLine`] sends.
pub const LONG_LINE: usize = 10 * 1024 * 1024;

/// Returns the bytes, if any, that a feed with this behaviour sends before its first record.
pub(super) fn aside(manner: Manner, framing: Framing) -> Option<Arc<[u8]>> {
    let body = match manner {
        Manner::LongLine => vec![b'x'; LONG_LINE],
        // These are the first two of the three bytes of a euro sign.
        Manner::HalfUtf8 => b"half \xE2\x82".to_vec(),
        Manner::Proper | Manner::Refuse | Manner::Flood | Manner::Silent => return None,
    };
    let mut bytes = Vec::new();
    framing.wrap(&mut bytes, |out| out.extend_from_slice(&body));
    Some(bytes.into())
}
