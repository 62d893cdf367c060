//! Tests the messages that flows send to their upstreams: opening messages in several steps, keepalives and replies.

use std::{sync::Arc, time::Duration};

use futures_util::{SinkExt, StreamExt};
use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::json;
use tenure_document::flow::reason::Code;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::tungstenite::{
    Message,
    protocol::{CloseFrame, frame::coding::CloseCode},
};

use super::{
    sources::{Accepted, accept, drain, next, open, sources},
    upstream::listen,
};
use crate::support::TIMEOUT;

async fn text(socket: &mut Accepted) -> String {
    let message = timeout(TIMEOUT, socket.next()).await.expect("the client sends a message in time");
    message.unwrap().unwrap().into_text().unwrap().to_string()
}

#[tokio::test]
async fn records_that_arrive_during_the_login_exchange_are_kept() {
    let (listener, address) = listen().await;
    let server = tokio::spawn(async move {
        let mut socket = accept(&listener).await;
        socket.send(Message::text(r#"[{"ev":"status","status":"connected"}]"#)).await.unwrap();
        let auth = text(&mut socket).await;
        socket.send(Message::text(r#"[{"ev":"T","n":1}]"#)).await.unwrap();
        socket.send(Message::text(r#"[{"ev":"status","status":"auth_success"}]"#)).await.unwrap();
        let subscribe = text(&mut socket).await;
        socket.send(Message::text(r#"[{"ev":"T","n":2}]"#)).await.unwrap();
        socket.close(None).await.unwrap();
        [auth, subscribe]
    });
    let hello = json!([
        { "expect": { "at": "/status", "is": "connected" } },
        { "send": r#"{"action":"auth","params":"{channel}"}"# },
        { "expect": { "at": "/status", "is": "auth_success" } },
        { "send": r#"{"action":"subscribe","from":{position|0}}"# },
    ]);
    let ws = json!({ "websocket": { "url": format!("ws://{address}"), "hello": hello } });
    let mut source = open(&sources(), &ws.to_string(), None).await.unwrap();
    let (got, _) = drain(&mut *source).await;
    assert_eq!(String::from_utf8(got).unwrap(), r#"[{"ev":"T","n":1}]|[{"ev":"T","n":2}]|"#);
    let sent = [r#"{"action":"auth","params":"BTC-USD"}"#, r#"{"action":"subscribe","from":0}"#];
    assert_eq!(server.await.unwrap(), sent);
}

#[tokio::test]
async fn a_tcp_source_can_log_in_with_several_send_and_expect_steps() {
    let (listener, address) = listen().await;
    let server = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = BufReader::new(stream);
        let (mut login, mut go) = (String::new(), String::new());
        stream.read_line(&mut login).await.unwrap();
        stream.write_all(b"{\"motd\":1}\n{\"ok\":true}\n{\"seq\"").await.unwrap();
        stream.read_line(&mut go).await.unwrap();
        stream.write_all(b":1}\n").await.unwrap();
        login + &go
    });
    let hello = json!([{ "send": "LOGIN {channel}" }, { "expect": { "at": "/ok" } }, { "send": "GO\n" }]);
    let tcp = json!({ "tcp": { "address": address, "hello": hello } });
    let mut source = open(&sources(), &tcp.to_string(), None).await.unwrap();
    let (got, _) = drain(&mut *source).await;
    assert_eq!(String::from_utf8(got).unwrap(), "{\"motd\":1}\n{\"seq\":1}\n");
    assert_eq!(server.await.unwrap(), "LOGIN BTC-USD\nGO\n");
}

#[tokio::test]
async fn a_login_timeout_error_shows_the_expected_and_the_received_message() {
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        let mut socket = accept(&listener).await;
        socket.send(Message::text(r#"{"status":"auth_failed"}"#)).await.unwrap();
        socket.next().await
    });
    let hello = json!([{ "expect": { "at": "/status", "is": "auth_success" } }]);
    let ws = json!({ "websocket": { "url": format!("ws://{address}/"), "hello": hello } });
    let impatient = sources().timeout_after(Duration::from_millis(500));
    let reason = open(&impatient, &ws.to_string(), None).await.err().unwrap();
    assert_eq!(reason.code, Code::SourceFailed, "{reason}");
    assert!(reason.detail.contains(r#"/status = "auth_success""#) && reason.detail.contains("auth_failed"), "{reason}");
}

#[tokio::test]
async fn a_hello_may_take_longer_than_the_timeout_for_connecting() {
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        let mut socket = accept(&listener).await;
        tokio::time::sleep(CONNECT_TIMEOUT * 5 / 4).await;
        socket.send(Message::text(r#"{"ready":true}"#)).await.unwrap();
        socket.next().await
    });
    let hello = json!([{ "expect": { "at": "/ready" } }]);
    let ws = json!({ "websocket": { "url": format!("ws://{address}/"), "hello": hello, "hello_timeout": "1h" } });
    open(&sources().timeout_after(CONNECT_TIMEOUT), &ws.to_string(), None).await.unwrap();
}

#[tokio::test]
async fn the_timeout_error_of_an_expect_or_request_step_names_the_setting() {
    let (_listener, address) = listen().await;
    let request = json!({ "request": { "url": format!("http://{address}/") } });
    for step in [json!({ "expect": { "at": "/ready" } }), request] {
        let tcp = json!({ "tcp": { "address": address.to_string(), "hello": [step], "hello_timeout": "1s" } });
        let reason = open(&sources(), &tcp.to_string(), None).await.err().unwrap();
        assert_eq!(reason.code, Code::SourceFailed, "{reason}");
        assert!(reason.detail.contains("within the `hello_timeout` of 1s"), "{reason}");
    }
}

#[tokio::test]
async fn a_record_is_kept_even_if_its_message_also_contains_a_ping() {
    let (listener, address) = listen().await;
    let server = tokio::spawn(async move {
        let mut socket = accept(&listener).await;
        socket.send(Message::text(r#"{"ping":1}"#)).await.unwrap();
        let first = text(&mut socket).await;
        socket.send(Message::text(r#"[{"status":"ready"},{"seq":1}]"#)).await.unwrap();
        socket.send(Message::text(r#"[{"seq":2},{"ping":2}]"#)).await.unwrap();
        let second = text(&mut socket).await;
        socket.close(None).await.unwrap();
        [first, second]
    });
    let ws = json!({ "websocket": {
        "url": format!("ws://{address}/"),
        "hello": [{ "expect": { "at": "/status", "is": "ready" } }],
        "answers": [{ "to": { "at": "/ping" }, "send": r#"{"pong":{/ping}}"# }],
    } });
    let mut source = open(&sources(), &ws.to_string(), None).await.unwrap();
    let (got, _) = drain(&mut *source).await;
    assert_eq!(String::from_utf8(got).unwrap(), r#"[{"status":"ready"},{"seq":1}]|[{"seq":2},{"ping":2}]|"#);
    assert_eq!(server.await.unwrap(), [r#"{"pong":1}"#, r#"{"pong":2}"#]);
}

#[tokio::test]
async fn a_websocket_source_sends_the_configured_keepalives_and_pongs() {
    let (listener, address) = listen().await;
    let server = tokio::spawn(async move {
        let mut socket = accept(&listener).await;
        let alive = [text(&mut socket).await, text(&mut socket).await];
        socket.send(Message::text(r#"{"ping":1712}"#)).await.unwrap();
        let mut reply = text(&mut socket).await;
        while reply == alive[0] {
            reply = text(&mut socket).await;
        }
        socket.send(Message::text(r#"{"seq":1}"#)).await.unwrap();
        socket.close(None).await.unwrap();
        (alive, reply)
    });
    let ws = json!({ "websocket": {
        "url": format!("ws://{address}/"),
        "keepalive": { "every": "1s", "send": r#"{"op":"ping"}"# },
        "answers": [{ "to": { "at": "/ping" }, "send": r#"{"pong":{/ping}}"# }],
    } });
    let mut source = open(&sources(), &ws.to_string(), None).await.unwrap();
    let (got, _) = drain(&mut *source).await;
    assert_eq!(String::from_utf8(got).unwrap(), r#"{"seq":1}|"#, "a ping is not a record");
    let (alive, reply) = server.await.unwrap();
    assert_eq!((alive, reply.as_str()), ([r#"{"op":"ping"}"#; 2].map(str::to_owned), r#"{"pong":1712}"#));
}

/// Reads a WebSocket upgrade request, accepts it with the extra headers `more`, and returns the request's headers.
async fn reply(stream: &mut TcpStream, more: &str) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap();
    let key = head.lines().find_map(|line| line.strip_prefix("Sec-WebSocket-Key: ")).unwrap();
    let accept = tokio_tungstenite::tungstenite::handshake::derive_accept_key(key.as_bytes());
    let lines = format!("HTTP/1.1 101 OK\r\nupgrade: WebSocket\r\nsec-websocket-accept: {accept}\r\n{more}\r\n\r\n");
    // The first message may arrive in the same packet as the handshake response.
    stream.write_all(&[lines.as_bytes(), b"\x81\x02hi"].concat()).await.unwrap();
    head
}

#[tokio::test]
async fn the_websocket_handshake_includes_the_configured_headers_and_subprotocol() {
    let (listener, address) = listen().await;
    let server = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        reply(&mut stream, "connection: keep-alive, Upgrade\r\nsec-websocket-protocol: v2.json").await
    });
    let ws = json!({ "websocket": {
        "url": format!("ws://{address}?token={{channel}} x"),
        "headers": { "User-Agent": "acme {channel}", "Authorization": { "env": "PATH" } },
        "subprotocol": "v2.json",
    } });
    let mut source = open(&sources(), &ws.to_string(), None).await.unwrap();
    let mut got = Vec::new();
    next(&mut *source, &mut got).await.unwrap();
    assert_eq!(got, b"hi|");
    let head = server.await.unwrap();
    assert!(head.starts_with("GET /?token=BTC-USD%20x HTTP/1.1\r\n"), "{head}");
    let path = std::env::var("PATH").unwrap();
    for line in ["User-Agent: acme BTC-USD", &format!("Authorization: {path}"), "Sec-WebSocket-Protocol: v2.json"] {
        assert!(head.lines().any(|found| found == line), "{line} in {head}");
    }
}

#[tokio::test]
async fn a_control_message_is_filtered_out_even_if_it_needs_no_reply() {
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        let mut socket = accept(&listener).await;
        for sent in ["pong", r#"{"seq":1}"#] {
            socket.send(Message::text(sent)).await.unwrap();
        }
        socket.close(None).await
    });
    let answers = json!([{ "to": { "at": "", "is": "pong" } }]);
    let ws = json!({ "websocket": { "url": format!("ws://{address}/"), "answers": answers } });
    let (got, _) = drain(&mut *open(&sources(), &ws.to_string(), None).await.unwrap()).await;
    assert_eq!(String::from_utf8(got).unwrap(), r#"{"seq":1}|"#);
}

#[tokio::test]
async fn a_handshake_error_shows_the_response_body_without_the_query_string() {
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let body = "HTTP/1.1 401 Unauthorized\r\ncontent-length: 15\r\n\r\napi key expired";
        stream.write_all(body.as_bytes()).await.unwrap();
        stream.read_to_end(&mut Vec::new()).await
    });
    let ws = json!({ "websocket": { "url": format!("ws://{address}/feed?key=geheim") } });
    let reason = open(&sources(), &ws.to_string(), None).await.err().unwrap();
    assert!(reason.detail.contains("/feed responded with 401 Unauthorized (api key expired)"), "{reason}");
    assert!(!reason.detail.contains("geheim"), "{reason}");
}

#[tokio::test]
async fn a_secret_in_a_websocket_close_frame_is_redacted() {
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        let bye = CloseFrame { code: CloseCode::Policy, reason: "geheim is used elsewhere".into() };
        accept(&listener).await.close(Some(bye)).await
    });
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(secret.path(), "geheim\n").unwrap();
    let headers = json!({ "Authorization": { "file": secret.path() } });
    let ws = json!({ "websocket": { "url": format!("ws://{address}/"), "headers": headers } });
    let (_, reason) = drain(&mut *open(&sources(), &ws.to_string(), None).await.unwrap()).await;
    assert!(reason.detail.ends_with("(1008 {Authorization} is used elsewhere)"), "{reason}");
}

/// Creates a self-signed certificate and its key, and writes both to files. Unless `name` is `client`, the certificate
/// is marked as a CA, which is what `openssl req -x509` does.
fn self_signed(
    directory: &std::path::Path,
    name: &str,
) -> (CertificateDer<'static>, PrivateKeyDer<'static>, [String; 2]) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    if name != "client" {
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    }
    let certificate = params.self_signed(&key).unwrap();
    let files = [("pem", certificate.pem()), ("key", key.serialize_pem())].map(|(ending, text)| {
        let file = directory.join(format!("{name}.{ending}"));
        std::fs::write(&file, text).unwrap();
        file.to_str().unwrap().to_owned()
    });
    (certificate.der().clone(), PrivateKeyDer::try_from(key.serialize_der()).unwrap(), files)
}

#[tokio::test]
async fn mutual_tls_works_with_self_signed_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let (certificate, key, [ca, _]) = self_signed(directory.path(), "127.0.0.1");
    let (client, _, [client_file, client_key]) = self_signed(directory.path(), "client");
    let mut clients = rustls::RootCertStore::empty();
    clients.add(client).unwrap();
    let provider = Arc::new(tenure_system::tls::provider());
    let judge = rustls::server::WebPkiClientVerifier::builder_with_provider(clients.into(), Arc::clone(&provider));
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(judge.build().unwrap())
        .with_single_cert(vec![certificate], key)
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            if let Ok(mut stream) = acceptor.accept(stream).await {
                stream.write_all(b"known\n").await.unwrap();
                stream.shutdown().await.unwrap();
            }
        }
    });
    let mut tcp = json!({ "tcp": { "address": address, "tls": true, "tls_ca": ca } });
    let (_, reason) = drain(&mut *open(&sources(), &tcp.to_string(), None).await.unwrap()).await;
    assert!(reason.detail.contains("set tls_cert"), "{reason}");
    tcp["tcp"]["tls_cert"] = client_file.into();
    tcp["tcp"]["tls_key"] = client_key.into();
    let (got, _) = drain(&mut *open(&sources(), &tcp.to_string(), None).await.unwrap()).await;
    assert_eq!(got, b"known\n|");
}
