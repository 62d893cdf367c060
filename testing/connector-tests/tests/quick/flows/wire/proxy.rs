//! Tests of the `proxy` option, with a small HTTP and SOCKS5 proxy. The flows name hosts that only this proxy knows.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::SinkExt as _;
use serde_json::{Value, json};
use tenure_connector::source::Opener as _;
use tenure_document::flow::{Reason, reason::Code};
use tenure_flow_rules::upstream::Limit;
use tenure_net::{transcript, transcript::Transmission};
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_tungstenite::tungstenite::Message;

use crate::{
    flows::{
        sources::{Authority, accept, drain, open, sources},
        upstream::listen,
    },
    support::{TIMEOUT, eventually, spec},
};

/// The login that the proxy accepts, as it is written in a URL.
const LOGIN: &str = "me:made%40up-password";

/// A proxy that requires [`LOGIN`], and connects every request to one upstream.
struct ForwardProxy {
    address: String,
    /// The request line of each HTTP request, or the `host:port` of each SOCKS request.
    requests: Arc<Mutex<Vec<String>>>,
    _task: JoinSet<()>,
}

#[derive(Clone)]
struct Rules {
    upstream: String,
    /// Whether the response to the client is sent together with everything that the upstream sends.
    joins_greeting: bool,
    requests: Arc<Mutex<Vec<String>>>,
}

impl ForwardProxy {
    async fn start(upstream: &str, joins_greeting: bool) -> ForwardProxy {
        let ((listener, address), mut task) = (listen().await, JoinSet::new());
        let rules = Rules { upstream: upstream.to_owned(), joins_greeting, requests: Arc::default() };
        let requests = rules.requests.clone();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(rules.clone().serve(BufReader::new(client)));
            }
        });
        ForwardProxy { address, requests, _task: task }
    }

    fn url(&self, scheme: &str) -> String {
        format!("{scheme}://{LOGIN}@{}", self.address)
    }

    fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }
}

impl Rules {
    async fn serve(self, mut client: BufReader<TcpStream>) -> io::Result<()> {
        if client.fill_buf().await?.starts_with(&[5]) { self.socks(client).await } else { self.http(client).await }
    }

    /// Like a stock Squid, this allows `CONNECT` only to port 443.
    async fn http(self, mut client: BufReader<TcpStream>) -> io::Result<()> {
        let head = read_head(&mut client).await;
        let line = head.lines().next().unwrap_or_default();
        self.requests.lock().unwrap().push(line.to_owned());
        let refusal = match line.split(' ').collect::<Vec<_>>()[..] {
            _ if !head.contains(": Basic bWU6bWFkZUB1cC1wYXNzd29yZA==\r\n") => "407 Login",
            ["CONNECT", target, _] if target.ends_with(":443") => {
                return self.relay(client, b"HTTP/1.1 200 Connection established\r\n\r\n", b"").await;
            }
            [_, url, _] if url.starts_with("http://") => return self.relay(client, b"", head.as_bytes()).await,
            _ => "403 Forbidden",
        };
        client.write_all(format!("HTTP/1.1 {refusal}\r\ncontent-length: 0\r\n\r\n").as_bytes()).await
    }

    async fn socks(self, mut client: BufReader<TcpStream>) -> io::Result<()> {
        async fn field(client: &mut BufReader<TcpStream>, skipped: usize) -> io::Result<Vec<u8>> {
            client.read_exact(&mut vec![0; skipped]).await?;
            let mut field = vec![0; client.read_u8().await?.into()];
            client.read_exact(&mut field).await.map(|_| field)
        }
        if !field(&mut client, 1).await?.contains(&2) {
            return client.write_all(&[5, 0xff]).await;
        }
        client.write_all(&[5, 2]).await?;
        let (user, password) = (field(&mut client, 1).await?, field(&mut client, 0).await?);
        if user != b"me" || password != b"made@up-password" {
            return client.write_all(&[1, 1]).await;
        }
        client.write_all(&[1, 0]).await?;
        let (host, port) = (field(&mut client, 4).await?, client.read_u16().await?);
        self.requests.lock().unwrap().push(format!("{}:{port}", host.escape_ascii()));
        if port == 25 {
            return client.write_all(&[5, 2, 0, 1, 0, 0, 0, 0, 0, 0]).await;
        }
        self.relay(client, &[5, 0, 0, 1, 0, 0, 0, 0, 0, 0], b"").await
    }

    async fn relay(&self, mut client: BufReader<TcpStream>, response: &[u8], request: &[u8]) -> io::Result<()> {
        let (mut upstream, mut response) = (TcpStream::connect(&self.upstream).await?, response.to_vec());
        if self.joins_greeting {
            upstream.read_to_end(&mut response).await?;
        }
        client.write_all(&response).await?;
        upstream.write_all(request).await?;
        copy_bidirectional(&mut client, &mut upstream).await.map(drop)
    }
}

async fn read_head(stream: &mut (impl AsyncBufRead + Unpin)) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.is_ok_and(|read| read > 0) {}
    head
}

/// Responds to one HTTP request, and returns the request's headers.
async fn respond(listener: &TcpListener, status: &str) -> String {
    let mut stream = BufReader::new(listener.accept().await.unwrap().0);
    let head = read_head(&mut stream).await;
    stream.write_all(format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\n1\n").as_bytes()).await.unwrap();
    head
}

async fn read(source: Value) -> Result<String, Reason> {
    let mut source = open(&sources(), &source.to_string(), None).await?;
    Ok(String::from_utf8(drain(&mut *source).await.0).unwrap())
}

#[tokio::test]
async fn data_that_arrives_together_with_the_proxy_response_is_not_lost() {
    for (scheme, request) in [("http", "CONNECT feed.test:443 HTTP/1.1"), ("socks5", "feed.test:443")] {
        let (listener, address) = listen().await;
        let proxy = ForwardProxy::start(&address, true).await;
        tokio::spawn(async move { listener.accept().await.unwrap().0.write_all(b"1\n2\n").await });
        let tcp = json!({ "tcp": { "address": "feed.test:443", "proxy": proxy.url(scheme) } });
        assert_eq!(read(tcp).await.unwrap(), "1\n2\n", "{scheme}");
        assert_eq!(proxy.requests(), [request]);
    }
}

#[tokio::test]
async fn a_websocket_source_connects_through_a_proxy_tunnel() {
    for scheme in ["http", "socks5"] {
        let (listener, address) = listen().await;
        let proxy = ForwardProxy::start(&address, false).await;
        tokio::spawn(async move {
            let mut socket = accept(&listener).await;
            socket.send(Message::text("1")).await.unwrap();
            socket.close(None).await
        });
        let ws = json!({ "websocket": { "url": "ws://feed.test:443/", "proxy": { "value": proxy.url(scheme) } } });
        assert_eq!(read(ws).await.unwrap(), "1|", "{scheme}");
    }
}

#[tokio::test]
async fn tls_through_a_proxy_verifies_the_certificate_of_the_upstream() {
    let authority = Authority::for_server("feed.test");
    for scheme in ["http", "socks5"] {
        let (listener, address) = listen().await;
        let (proxy, acceptor) = (ForwardProxy::start(&address, false).await, authority.acceptor.clone());
        let server = tokio::spawn(async move {
            assert!(acceptor.accept(listener.accept().await.unwrap().0).await.is_err());
            let mut stream = BufReader::new(acceptor.accept(listener.accept().await.unwrap().0).await.unwrap());
            let head = read_head(&mut stream).await;
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n1\n").await.unwrap();
            stream.shutdown().await.unwrap();
            head
        });
        let http = |url| json!({ "http": { "url": url, "tls_ca": authority.file(), "proxy": proxy.url(scheme) } });
        let reason = read(http("https://other.test/")).await.unwrap_err();
        assert!(reason.detail.contains("TLS handshake with other.test:443 failed"), "{reason}");
        assert_eq!(read(http("https://feed.test/a?b")).await.unwrap(), "1\n|");
        let head = server.await.unwrap();
        assert!(head.starts_with("GET /a?b HTTP/1.1\r\n") && !head.contains("proxy-"), "{head}");
    }
}

#[tokio::test]
async fn a_plain_http_request_goes_through_the_proxy_without_logging_its_credentials() {
    for (scheme, request) in [("http", "GET http://feed.test:8080/a?b HTTP/1.1"), ("socks5", "feed.test:8080")] {
        let (listener, address) = listen().await;
        let (proxy, shown) = (ForwardProxy::start(&address, false).await, Arc::new(Mutex::new(String::new())));
        let server = tokio::spawn(async move { respond(&listener, "200 OK").await });
        let http = json!({ "http": { "url": "http://user:pw@feed.test:8080/a?b", "proxy": proxy.url(scheme) } });
        let log = shown.clone();
        let record = Arc::new(move |part: Transmission<'_>| log.lock().unwrap().push_str(&format!("{part:?}")));
        assert_eq!(transcript::listen(record, read(http)).await.unwrap(), "1\n|");
        assert_eq!(proxy.requests(), [request]);
        assert!(server.await.unwrap().contains("host: feed.test:8080\r\n"));
        let shown = shown.lock().unwrap();
        assert!(shown.contains("/a?b") && !shown.contains("bWU6"), "{shown}");
    }
}

#[tokio::test]
async fn a_proxy_error_names_the_proxy_without_revealing_its_password() {
    let (_upstream, address) = listen().await;
    let proxy = ForwardProxy::start(&address, false).await;
    let (wrong, none, right) = ("me:wrong-password@", "", &*format!("{LOGIN}@"));
    let (tcp, mail) = (("tcp", "address", "feed.test:443"), ("tcp", "address", "feed.test:25"));
    for (scheme, login, (kind, field, target), code, cause) in [
        ("http", wrong, tcp, Code::SourceFailed, "did not accept the login (407"),
        ("http", none, ("websocket", "url", "wss://feed.test/"), Code::SourceFailed, "requires a login (407"),
        ("http", wrong, ("http", "url", "http://feed.test/"), Code::SourceFailed, "did not accept the login (407"),
        ("http", right, mail, Code::SourceFailed, "feed.test:25: it responded with 403 Forbidden"),
        ("socks5", wrong, tcp, Code::SourceFailed, "did not accept the login"),
        ("socks5", none, tcp, Code::SourceFailed, "requires a login"),
        ("socks5", right, mail, Code::SourceUnreachable, "connection not allowed"),
    ] {
        let url = format!("{scheme}://{login}{}", proxy.address);
        for setting in [json!(url), json!({ "value": url })] {
            let reason = read(json!({ kind: { field: target, "proxy": setting } })).await.unwrap_err();
            let names_proxy = reason.detail.contains(&format!("the proxy {}", proxy.address));
            assert!(reason.code == code && names_proxy && reason.detail.contains(cause), "{setting}: {reason}");
            assert!(!reason.detail.contains("-password"), "{reason}");
        }
    }
    let invalid = json!({ "tcp": { "address": "feed.test:1", "proxy": { "value": "ftp://me:wrong-password@host" } } });
    assert_eq!(read(invalid).await.unwrap_err().detail, "the URL in `proxy` must start with http:// or socks5://");
}

#[tokio::test]
async fn an_upstream_cannot_redirect_to_a_private_address_through_the_proxy() {
    let (listener, address) = listen().await;
    let proxy = ForwardProxy::start(&address, false).await;
    tokio::spawn(async move { respond(&listener, &format!("302 Found\r\nlocation: http://{address}/")).await });
    let reason = read(json!({ "http": { "url": "http://feed.test/", "proxy": proxy.url("http") } })).await.unwrap_err();
    assert!(reason.detail.contains("outside the allowed networks"), "{reason}");
    assert_eq!(proxy.requests().len(), 1);
}

#[tokio::test]
async fn connection_limits_apply_to_the_upstream_host_instead_of_the_proxy() {
    let (_upstream, address) = listen().await;
    let proxy = ForwardProxy::start(&address, false).await;
    let limit = Limit { connections: 1, window: Duration::from_secs(3600) };
    let sources = sources().limited([("limited.test".to_owned(), limit), (proxy.address.clone(), limit)].into());
    let flow = |host: &str| {
        let source = json!({ "tcp": { "address": format!("{host}:443"), "proxy": proxy.url("http") } });
        spec(&json!({ "id": "f", "source": source, "codec": { "lines": {} }, "sink": { "stdout": {} } }).to_string())
    };
    let (limited, mut waiting) = (flow("limited.test"), JoinSet::new());
    for flow in [&limited, &flow("free.test"), &flow("free.test")] {
        let opening = tokio::time::timeout(TIMEOUT, sources.open(flow, None));
        assert!(opening.await.expect("no limit applies").is_ok());
    }
    waiting.spawn(sources.open(&limited, None));
    eventually("the second connection waits", || sources.blocker(&limited).is_some()).await;
    assert_eq!(proxy.requests().len(), 3);
}

#[test]
fn a_catalog_row_cannot_set_the_proxy() {
    for source in tenure_document::flow::spec::Source::ALL {
        for path in [&["proxy"][..], &["proxy", "text"], &["proxy", "value"], &["proxy", "env"], &["proxy", "file"]] {
            assert_eq!(source.row_field(path), None, "{}: {path:?}", source.key);
        }
    }
}
