//! Ways to make a feed misbehave on purpose.

use std::sync::Arc;

use super::cursor::Framing;

/// The way that a feed treats its clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FeedBehaviour {
    /// Sends records normally.
    #[default]
    Normal,
    /// Reads the client's `SUBSCRIBE` message and then resets the connection.
    Refuse,
    /// Produces records as fast as the client accepts them, far faster than the feed's normal rate.
    Flood,
    /// Sends a 10 MiB line first, then continues normally.
    LongLine,
    /// Sends a line that ends in an incomplete UTF-8 character first, then continues normally.
    HalfUtf8,
    /// Reads the client's `SUBSCRIBE` message and then sends nothing.
    Silent,
}

/// The length in bytes of the line that [`FeedBehaviour::LongLine`] sends.
pub const LONG_LINE_BYTES: usize = 10 * 1024 * 1024;

/// Returns the bytes, if any, that a feed with this behaviour sends before its first record.
pub(super) fn preamble(behaviour: FeedBehaviour, framing: Framing) -> Option<Arc<[u8]>> {
    let body = match behaviour {
        FeedBehaviour::LongLine => vec![b'x'; LONG_LINE_BYTES],
        // These are the first two of the three bytes of a euro sign.
        FeedBehaviour::HalfUtf8 => b"half \xE2\x82".to_vec(),
        FeedBehaviour::Normal | FeedBehaviour::Refuse | FeedBehaviour::Flood | FeedBehaviour::Silent => return None,
    };
    let mut bytes = Vec::new();
    framing.wrap(&mut bytes, |out| out.extend_from_slice(&body));
    Some(bytes.into())
}
