//! Tests of WebSocket sources: the handshake, closed connections, and oversized messages.

use std::net::TcpStream;

use serde_json::{Value, json};
use tenure_document::flow::reason::Code;
use tenure_testbed::upstream::{Upstream, UpstreamClient, header};
use tokio_tungstenite::tungstenite::{Message, WebSocket, handshake::derive_accept_key, protocol::Role};

use super::{Run, flow, increasing, records};

fn document(url: &str) -> Value {
    flow(json!({ "websocket": { "url": url } }), increasing(), json!({ "seq": "/seq" }))
}

/// Accepts the WebSocket upgrade in `request`, adding the header lines `headers` to the response.
fn upgrade(mut client: UpstreamClient, request: &str, headers: &str) -> WebSocket<TcpStream> {
    let accept = derive_accept_key(header(request, "sec-websocket-key").unwrap_or_default().as_bytes());
    client.send("HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n");
    client.send(format!("sec-websocket-accept: {accept}\r\n{headers}\r\n"));
    WebSocket::from_raw_socket(client.into_stream(), Role::Server, None)
}

fn send_and_wait(mut socket: WebSocket<TcpStream>, messages: impl IntoIterator<Item = String>) {
    messages.into_iter().for_each(|text| drop(socket.send(Message::text(text))));
    while socket.read().is_ok() {}
}

#[tokio::test]
async fn an_oversized_message_is_rejected_and_the_next_one_is_stored() {
    let upstream = Upstream::start(|mut client| {
        let request = client.request();
        send_and_wait(upgrade(client, &request, ""), [records([1]), "x".repeat(17 << 20), records([2])]);
    });
    let run = Run::start(&document(&upstream.url("ws")));
    assert_eq!(run.rows("seq", 2).await, ["1", "2"]);
    assert_eq!(run.select("length", "tenure_rejected"), [(17 << 20).to_string()]);
}

#[tokio::test]
async fn a_disconnect_without_a_close_frame_is_reported_as_source_closed() {
    let upstream = Upstream::start(|mut client| {
        let request = client.request();
        drop(upgrade(client, &request, ""));
    });
    let run = Run::start(&document(&upstream.url("ws")));
    assert_eq!(run.failure("without closing handshake").await, Code::SourceClosed);
}

#[tokio::test]
async fn the_handshake_includes_the_configured_credentials_and_subprotocols() {
    let upstream = Upstream::start(|mut client| {
        let request = client.request();
        client.send("HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\n");
        send_and_wait(upgrade(client, &request, "sec-websocket-protocol: token\r\n"), [records([1])]);
    });
    let mut document = document(&format!("ws://me:secret@{}/", upstream.address));
    document["params"] = json!({ "key": "k1" });
    document["source"]["websocket"]["subprotocol"] = json!("token,{key}");
    assert_eq!(Run::start(&document).rows("seq", 1).await, ["1"]);
    let request = &upstream.requests()[0];
    assert!(header(request, "user-agent").is_some_and(|agent| agent.starts_with("tenure/")), "{request}");
    assert_eq!(header(request, "authorization"), Some("Basic bWU6c2VjcmV0"));
    assert_eq!(header(request, "sec-websocket-protocol"), Some("token, k1"));
}

#[tokio::test]
async fn the_handshake_fails_if_the_upstream_selects_an_extension_that_was_not_requested() {
    let upstream = Upstream::start(|mut client| {
        let request = client.request();
        send_and_wait(upgrade(client, &request, "sec-websocket-extensions: permessage-deflate\r\n"), []);
    });
    Run::start(&document(&upstream.url("ws"))).failure("permessage-deflate").await;
}
