//! WebSocket connections for the scripts of an upstream.

use std::net::TcpStream;

use tenure_testbed::upstream::{UpstreamClient, header};
use tokio_tungstenite::tungstenite::{WebSocket, handshake::derive_accept_key, protocol::Role};

/// Accepts the WebSocket upgrade in `request`, adding the header lines `headers` to the response.
pub(crate) fn upgrade(mut client: UpstreamClient, request: &str, headers: &str) -> WebSocket<TcpStream> {
    let accept = derive_accept_key(header(request, "sec-websocket-key").unwrap_or_default().as_bytes());
    client.send("HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n");
    client.send(format!("sec-websocket-accept: {accept}\r\n{headers}\r\n"));
    WebSocket::from_raw_socket(client.into_stream(), Role::Server, None)
}
