//! Tests redirects of WebSocket handshakes.

use serde_json::{Value, json};
use tenure_connector::source::Opener as _;
use tenure_document::flow::Reason;
use tenure_testbed::upstream::{Upstream, UpstreamClient, header};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use super::sources::{drain, sources};
use crate::support::spec;

/// Accepts the handshake `head`, and sends the message `text`.
pub(super) fn upgrade(client: &mut UpstreamClient, head: &str, text: &str) {
    let accept = derive_accept_key(header(head, "sec-websocket-key").unwrap().as_bytes());
    client.send("HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n");
    client.send(format!("Sec-WebSocket-Accept: {accept}\r\n\r\n")).send([0x81, text.len() as u8]).send(text);
}

/// Starts a server that sends the request's `X-Key` header at `/feed`, and redirects other paths to `location`.
fn server(location: String) -> Upstream {
    Upstream::start(move |mut client| match client.request() {
        head if head.starts_with("GET /feed") => upgrade(&mut client, &head, header(&head, "x-key").unwrap_or("none")),
        _ => client.respond(&format!("307 Temporary Redirect\r\nLocation: {location}"), ""),
    })
}

async fn read(server: &Upstream, hello: Value) -> Result<String, Reason> {
    let ws = json!({ "url": format!("ws://{}/old", server.address), "headers": { "X-Key": "{key}" }, "hello": hello });
    let flow = json!({ "id": "f", "params": { "key": { "value": "made-up" } }, "source": { "websocket": ws },
                       "codec": { "lines": {} }, "sink": { "stdout": {} } });
    let mut source = sources().open(&spec(&flow.to_string()), None).await?;
    Ok(String::from_utf8(drain(&mut *source).await.0).unwrap())
}

#[tokio::test]
async fn a_handshake_follows_redirects_and_sends_its_headers_only_to_its_own_server() {
    let own = server("/feed?region=eu".to_owned());
    assert_eq!(read(&own, Value::Null).await.unwrap(), "made-up|");
    for scheme in ["ws", "http"] {
        let other = server(format!("{scheme}://{}/feed", own.address));
        assert_eq!(read(&other, Value::Null).await.unwrap(), "none|");
    }
}

#[tokio::test]
async fn a_hello_with_a_secret_does_not_follow_a_redirect_to_another_server() {
    let other = server(String::new());
    let saving = json!([{ "request": { "url": other.url("http"), "save": { "token": "" } } }, { "send": "{token}" }]);
    for hello in [json!("AUTH {key}"), saving] {
        let reason = read(&server(format!("ws://{}/feed", other.address)), hello).await.unwrap_err();
        assert!(reason.detail.contains("redirects to another server, but a message"), "{reason}");
    }
    assert_eq!(other.connections(), 0);
}

#[tokio::test]
async fn a_loop_of_redirects_is_an_error() {
    let looping = server("/old".to_owned());
    let reason = read(&looping, Value::Null).await.unwrap_err();
    assert!(reason.detail.ends_with("redirects more than 5 times"), "{reason}");
    assert_eq!(looping.connections(), 6);
}
