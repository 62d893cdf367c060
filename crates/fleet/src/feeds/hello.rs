//! Parses the hello, a feed client's first message: `SUBSCRIBE <feed> FROM <position>`, sent as a line or as a
//! WebSocket message.

use std::io;

use tokio::{
    io::AsyncWriteExt,
    net::tcp::{OwnedReadHalf, OwnedWriteHalf},
};

use super::{
    cursor::Framing,
    websocket::{self, Frames, ReaderMessage},
};

/// Maximum size of a client's first message (the hello) in bytes, including any HTTP headers.
const MAX_HELLO_BYTES: usize = 16 * 1024;

/// A feed client's subscription request.
#[derive(Debug)]
pub(super) struct Hello {
    /// The name of the feed.
    pub(super) feed: String,
    /// The last record that the client already has, or 0 if it has no records. `None` requests only records produced
    /// from now on.
    pub(super) after: Option<u64>,
    /// The framing in which the client expects its records.
    pub(super) framing: Framing,
    /// The parser state for further WebSocket frames from the client.
    pub(super) frames: Frames,
}

/// What a client wants.
#[derive(Debug)]
pub(super) enum Opening {
    Subscription(Hello),
    /// A page of this feed's records, from this number on.
    History(String, u64),
}

/// Reads the client's first message. If the client starts a WebSocket handshake, completes that first.
/// Fails if the client disconnects or violates the protocol.
pub(super) async fn receive(read: &OwnedReadHalf, write: &mut OwnedWriteHalf) -> io::Result<Opening> {
    let mut bytes = Vec::new();
    let line_end = read_past(read, &mut bytes, b"\n").await?;
    let line = String::from_utf8_lossy(&bytes[..line_end]).into_owned();
    if let Some((feed, after)) = parse(&line) {
        return Ok(Opening::Subscription(Hello { feed, after, framing: Framing::Lines, frames: Frames::default() }));
    }
    if !line.starts_with("GET ") {
        return Err(invalid_hello(&line));
    }
    let body = read_past(read, &mut bytes, b"\r\n\r\n").await?;
    let page = line.strip_prefix("GET /history/").and_then(|rest| rest.split(' ').next()?.split_once("?from="));
    if let Some((feed, from)) = page {
        return Ok(Opening::History(feed.to_owned(), from.parse().map_err(|_| invalid_hello(&line))?));
    }
    let response = websocket::accept(&String::from_utf8_lossy(&bytes[..body])).ok_or_else(|| invalid_hello(&line))?;
    write.write_all(response.as_bytes()).await?;
    first_message(read, bytes.split_off(body)).await.map(Opening::Subscription)
}

async fn first_message(read: &OwnedReadHalf, mut bytes: Vec<u8>) -> io::Result<Hello> {
    let mut frames = Frames::default();
    loop {
        let message = frames.take(&bytes).map_err(|_| invalid_hello("an invalid or unsupported WebSocket frame"))?;
        match message.into_iter().find(|message| !matches!(message, ReaderMessage::Ping(_))) {
            Some(ReaderMessage::Text(text)) => {
                let text = String::from_utf8_lossy(&text);
                let (feed, after) = parse(&text).ok_or_else(|| invalid_hello(&text))?;
                return Ok(Hello { feed, after, framing: Framing::Messages, frames });
            }
            Some(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
            None => {
                bytes.clear();
                read_more(read, &mut bytes).await?;
            }
        }
    }
}

/// Reads until `bytes` contains `mark`, and returns the offset just after it.
async fn read_past(read: &OwnedReadHalf, bytes: &mut Vec<u8>, mark: &[u8]) -> io::Result<usize> {
    loop {
        if let Some(at) = bytes.windows(mark.len()).position(|some| some == mark) {
            return Ok(at + mark.len());
        }
        if bytes.len() > MAX_HELLO_BYTES {
            return Err(invalid_hello("too long"));
        }
        read_more(read, bytes).await?;
    }
}

async fn read_more(read: &OwnedReadHalf, bytes: &mut Vec<u8>) -> io::Result<()> {
    loop {
        read.readable().await?;
        match read.try_read_buf(bytes) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => return Ok(()),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
            Err(e) => return Err(e),
        }
    }
}

/// Parses the feed name and position from a `SUBSCRIBE` message. An empty position is returned as 0, the beginning of
/// the feed. The position `now` is returned as `None`.
fn parse(line: &str) -> Option<(String, Option<u64>)> {
    let (feed, position) = line.trim().strip_prefix("SUBSCRIBE ")?.split_once(" FROM")?;
    let position = position.trim();
    let after = match position {
        "" => Some(0),
        "now" => None,
        number => Some(number.parse().ok()?),
    };
    Some((feed.to_owned(), after))
}

fn invalid_hello(received: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("expected `SUBSCRIBE feed FROM position`, got {received:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_feed_and_position_are_parsed_from_a_subscribe_message() {
        let some = |feed: &str, after| Some((feed.to_owned(), Some(after)));
        assert_eq!(parse("SUBSCRIBE f001 FROM 42\n"), some("f001", 42));
        assert_eq!(parse("SUBSCRIBE f001 FROM 42\r\n"), some("f001", 42));
        assert_eq!(parse("SUBSCRIBE f001 FROM \n"), some("f001", 0));
        assert_eq!(parse("SUBSCRIBE f001 FROM"), some("f001", 0));
        assert_eq!(parse("SUBSCRIBE f001 FROM now\n"), Some(("f001".to_owned(), None)));
    }

    #[test]
    fn a_malformed_subscribe_message_is_rejected() {
        for line in ["", "\n", "GET / HTTP/1.1\r\n", "SUBSCRIBE f001", "SUBSCRIBE f001 FROM x", "subscribe f001 FROM 1"]
        {
            assert_eq!(parse(line), None, "{line:?}");
        }
    }
}
