//! Length-prefixed framing of the messages on a connection.

use std::io;

use serde::{Serialize, de::DeserializeOwned};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Maximum size of a frame between servers and clients. Commits, snapshot chunks and watch messages are normally much
/// smaller. A large frame occurs only when a lease with very many keys ends.
pub(crate) const MAX_FRAME_BYTES: usize = 72 * 1024 * 1024;
/// Maximum size of a handshake frame, which is read before the peer has been identified.
pub(crate) const MAX_HANDSHAKE_BYTES: usize = 4 * 1024;
/// Maximum size of an application datagram, in bytes.
pub const MAX_APP_FRAME_BYTES: usize = 4 * 1024 * 1024;

const HEADER_LEN: usize = 4;
/// The content type of a TLS alert. A TLS server responds to plaintext with this byte, then its major version.
const TLS_ALERT: u8 = 21;

/// Encodes a value as a frame, including the length prefix.
pub(crate) fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; HEADER_LEN];
    postcard::to_extend(value, &mut frame).map_err(io::Error::other)?;
    finish(frame)
}

/// Wraps raw bytes in a frame, including the length prefix.
pub(crate) fn wrap(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut frame = Vec::with_capacity(HEADER_LEN + bytes.len());
    frame.extend_from_slice(&[0; HEADER_LEN]);
    frame.extend_from_slice(bytes);
    finish(frame)
}

fn finish(mut frame: Vec<u8>) -> io::Result<Vec<u8>> {
    let len = frame.len() - HEADER_LEN;
    if len > MAX_FRAME_BYTES {
        return Err(invalid(format!("cannot send a frame of {len} bytes; the limit is {MAX_FRAME_BYTES}")));
    }
    frame[..HEADER_LEN].copy_from_slice(&(len as u32).to_be_bytes());
    Ok(frame)
}

/// Reads one frame. Returns `None` if the peer closed the connection between frames.
pub(crate) async fn read(from: &mut (impl AsyncRead + Unpin), max: usize) -> io::Result<Option<Vec<u8>>> {
    let mut head = [0; HEADER_LEN];
    if from.read(&mut head[..1]).await? == 0 {
        return Ok(None);
    }
    from.read_exact(&mut head[1..]).await?;
    let len = u32::from_be_bytes(head) as usize;
    if head == *b"HTTP" {
        return Err(invalid(
            "the peer responded with HTTP, so this is an API address; use the peer address".to_owned(),
        ));
    }
    if head[..2] == [TLS_ALERT, 3] {
        let why = "the peer requires TLS: its cluster has a secret, and this process does not have it";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
    }
    if len > max {
        return Err(invalid(format!("received a frame header announcing {len} bytes; the limit is {max}")));
    }
    // Grow the buffer as data arrives, because the announced length cannot be trusted.
    let mut frame = Vec::new();
    if from.take(len as u64).read_to_end(&mut frame).await? < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Some(frame))
}

/// Reads and decodes one frame. A closed connection is an error.
pub(crate) async fn receive<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin), max: usize) -> io::Result<T> {
    let frame = read(from, max).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    decode(&frame)
}

/// Encodes a value and writes it as one frame.
pub(crate) async fn send<T: Serialize>(to: &mut (impl AsyncWrite + Unpin), value: &T) -> io::Result<()> {
    to.write_all(&encode(value)?).await?;
    to.flush().await
}

pub(crate) fn decode<T: DeserializeOwned>(frame: &[u8]) -> io::Result<T> {
    postcard::from_bytes(frame).map_err(|e| invalid(format!("cannot decode a message: {e}")))
}

fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_round_trip() {
        let wire = [encode(&(1u8, "one")).unwrap(), wrap(b"two").unwrap()].concat();
        let mut wire = &wire[..];
        assert_eq!(receive::<(u8, String)>(&mut wire, 100).await.unwrap(), (1, "one".to_owned()));
        assert_eq!(read(&mut wire, 100).await.unwrap(), Some(b"two".to_vec()));
        assert_eq!(read(&mut wire, 100).await.unwrap(), None);
    }

    #[tokio::test]
    async fn the_error_for_an_http_response_suggests_checking_the_peer_address() {
        let error = read(&mut &b"HTTP/1.1 400 Bad Request"[..], 100).await.unwrap_err();
        assert!(error.to_string().contains("peer address"), "{error}");
    }

    #[tokio::test]
    async fn a_tls_alert_gives_an_error_that_mentions_the_cluster_secret() {
        let error = read(&mut &b"\x15\x03\x03\x00\x02\x02\x0a"[..], 100).await.unwrap_err();
        assert!(error.to_string().contains("a secret"), "{error}");
    }

    #[tokio::test]
    async fn a_frame_with_an_oversized_length_is_rejected_before_its_body_is_read() {
        let wire = u32::MAX.to_be_bytes();
        let error = read(&mut &wire[..], 100).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }

    #[tokio::test]
    async fn a_truncated_frame_is_an_error_not_a_clean_end_of_stream() {
        let wire = wrap(b"whole").unwrap();
        let error = read(&mut &wire[..6], 100).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
}
