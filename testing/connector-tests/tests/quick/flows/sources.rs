//! Tests sources against real sockets and real commands.

use std::{
    future::poll_fn,
    io::{BufRead, BufReader},
    path::PathBuf,
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use futures_util::{SinkExt, StreamExt};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tenure_codec::record::Position;
use tenure_connector::source::{End, Opener, Source};
use tenure_document::flow::{Reason, Spec, reason::Code};
use tenure_net::reach::ApprovedNetworks;
use tenure_sources::{exec::ExecList, opener::Sources};
use tenure_testbed::upstream::Upstream;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::tungstenite::{
    Message,
    handshake::server::{Request, Response},
    protocol::{CloseFrame, frame::coding::CloseCode},
};

use super::upstream::{line, listen};
use crate::support::{TIMEOUT, eventually, spec};

fn flow(source: &str) -> Arc<Spec> {
    spec(&format!(
        r#"{{"id": "f", "params": {{"channel": "BTC-USD"}}, "source": {source},
             "codec": {{"ndjson": {{"position": "/seq"}}}}, "sink": {{"stdout": {{}}}}}}"#
    ))
}

/// Returns an opener that lets the tests' servers redirect to each other.
pub(crate) fn sources() -> Sources {
    Sources::new(ExecList::default()).reaching(ApprovedNetworks::new(vec!["127.0.0.0/8".parse().unwrap()], Vec::new()))
}

pub(crate) async fn open(sources: &Sources, source: &str, position: Option<&str>) -> Result<Box<dyn Source>, Reason> {
    let position = position.map(|text| Position(text.into()));
    sources.open(&flow(source), position.as_ref()).await
}

/// Reads a source until it ends. Returns its bytes, with `|` marking the end of each message, and the reason why it
/// ended.
pub(crate) async fn drain(source: &mut dyn Source) -> (Vec<u8>, Reason) {
    let mut got = Vec::new();
    loop {
        if let Err(reason) = next(source, &mut got).await {
            return (got, reason);
        }
    }
}

pub(crate) async fn next(source: &mut dyn Source, got: &mut Vec<u8>) -> Result<(), Reason> {
    let read = poll_fn(|cx| {
        source.poll_next(cx, &mut |chunk| {
            got.extend_from_slice(chunk.bytes);
            got.extend((chunk.end == End::Record).then_some(b'|'));
        })
    });
    timeout(TIMEOUT, read).await.expect("the feed sends something in time")
}

// TCP

#[tokio::test]
async fn the_hello_message_includes_the_position_and_the_flow_parameters() {
    let upstream = Upstream::start(|mut client| {
        client.line();
        client.send("{\"seq\":8}\n");
    });
    let address = upstream.address.to_string();
    let tcp = format!(r#"{{"tcp": {{"address": "{address}", "hello": "SUBSCRIBE {{channel}} FROM {{position}}\n"}}}}"#);
    let mut source = open(&sources(), &tcp, Some("7")).await.unwrap();
    let (got, reason) = drain(&mut *source).await;
    assert_eq!(got, b"{\"seq\":8}\n");
    assert_eq!(reason.code, Code::SourceClosed);
    assert!(reason.detail.contains(&address), "{reason}");
    assert_eq!(upstream.requests(), ["SUBSCRIBE BTC-USD FROM 7\n"]);
}

#[tokio::test]
async fn a_feed_that_refuses_connections_is_reported_as_unreachable() {
    let (listener, address) = listen().await;
    drop(listener);
    let reason = open(&sources(), &format!(r#"{{"tcp": {{"address": "{address}"}}}}"#), None).await.err().unwrap();
    assert_eq!(reason.code, Code::SourceUnreachable);
    assert!(reason.detail.contains(&address), "{reason}");
}

#[tokio::test]
async fn cancelling_a_pending_read_loses_no_data() {
    let (listener, address) = listen().await;
    let mut source = open(&sources(), &format!(r#"{{"tcp": {{"address": "{address}"}}}}"#), None).await.unwrap();
    let (mut stream, _) = listener.accept().await.unwrap();
    let mut got = Vec::new();
    let quiet = poll_fn(|cx| source.poll_next(cx, &mut |_| panic!("nothing was sent")));
    assert!(
        timeout(Duration::from_millis(30), quiet).await.is_err(),
        "the read stays pending, and cancelling it loses nothing"
    );
    stream.write_all(b"at last\n").await.unwrap();
    next(&mut *source, &mut got).await.unwrap();
    assert_eq!(got, b"at last\n");
}

#[tokio::test]
async fn a_connection_reset_is_reported_as_a_failed_connection() {
    let (listener, address) = listen().await;
    let mut source = open(&sources(), &format!(r#"{{"tcp": {{"address": "{address}"}}}}"#), None).await.unwrap();
    let (stream, _) = listener.accept().await.unwrap();
    stream.set_zero_linger().unwrap();
    drop(stream);
    let (_, reason) = drain(&mut *source).await;
    assert_eq!(reason.code, Code::SourceClosed);
    assert!(reason.detail.contains(&format!("the connection to {address} failed")), "{reason}");
}

// TLS

pub(crate) struct Authority {
    directory: tempfile::TempDir,
    pub(crate) acceptor: TlsAcceptor,
}

impl Authority {
    /// Creates a new CA, writes its certificate to a file, and sets up a TLS acceptor with a certificate for `name`.
    pub(crate) fn for_server(name: &str) -> Authority {
        let mut ca = rcgen::CertificateParams::new(Vec::new()).unwrap();
        ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let ca = rcgen::CertifiedIssuer::self_signed(ca, rcgen::KeyPair::generate().unwrap()).unwrap();
        let key = rcgen::KeyPair::generate().unwrap();
        let leaf = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap().signed_by(&key, &ca).unwrap();
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("ca.pem"), ca.pem()).unwrap();
        let provider = Arc::new(tenure_system::tls::provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(
                vec![CertificateDer::from(leaf.der().to_vec())],
                PrivateKeyDer::try_from(key.serialize_der()).unwrap(),
            )
            .unwrap();
        Authority { directory, acceptor: TlsAcceptor::from(Arc::new(config)) }
    }

    pub(crate) fn file(&self) -> PathBuf {
        self.directory.path().join("ca.pem")
    }
}

#[tokio::test]
async fn a_tcp_source_trusts_the_configured_ca_certificate() {
    let authority = Authority::for_server("127.0.0.1");
    let (listener, address) = listen().await;
    let acceptor = authority.acceptor.clone();
    let server = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = acceptor.accept(stream).await.unwrap();
        let hello = line(&mut stream).await;
        stream.write_all(b"secret\n").await.unwrap();
        stream.shutdown().await.unwrap();
        hello
    });
    let (ca, sources) = (authority.file(), sources());
    let tcp = format!(
        r#"{{"tcp": {{"address": "{address}", "tls": true, "tls_ca": {ca:?}, "hello": "FROM {{position}}\n"}}}}"#
    );
    let mut source = open(&sources, &tcp, Some("x")).await.unwrap();
    let (got, reason) = drain(&mut *source).await;
    assert_eq!((got, reason.code), (b"secret\n|".to_vec(), Code::SourceClosed));
    assert_eq!(server.await.unwrap(), "FROM x\n");
}

#[tokio::test]
async fn an_http_source_rejects_a_redirect_from_https_to_http() {
    let (authority, (listener, address)) = (Authority::for_server("127.0.0.1"), listen().await);
    let http = format!(r#"{{"http": {{"url": "https://{address}/", "tls_ca": {:?}}}}}"#, authority.file());
    let request = async |head: &str| {
        let server = async {
            let mut stream = authority.acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            assert_eq!(line(&mut stream).await, "GET / HTTP/1.1\r\n");
            stream.write_all(format!("HTTP/1.1 {head}\r\nContent-Length: 7\r\n\r\nsecret\n").as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
        };
        let sources = sources();
        tokio::join!(open(&sources, &http, None), server).0
    };
    assert_eq!(drain(&mut *request("200 OK").await.unwrap()).await.0, b"secret\n|");
    let reason = request(&format!("302 Found\r\nLocation: http://{address}/")).await.err().unwrap();
    assert!(reason.detail.contains("from https to http"), "{reason}");
}

#[tokio::test]
async fn a_tls_connection_fails_if_the_server_certificate_cannot_be_verified() {
    let (trusted, other) = (Authority::for_server("127.0.0.1"), Authority::for_server("elsewhere.example"));
    let missing = PathBuf::from("no-such-file.pem");
    let cases = [(&other, trusted.file()), (&other, other.file()), (&trusted, missing)];
    for (server, ca) in cases {
        let (listener, address) = listen().await;
        let acceptor = server.acceptor.clone();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            acceptor.accept(stream).await.map(drop)
        });
        let tcp = format!(r#"{{"tcp": {{"address": "{address}", "tls": true, "tls_ca": {ca:?}}}}}"#);
        let reason = open(&sources(), &tcp, None).await.err().expect("refused");
        assert_eq!(reason.code, Code::SourceFailed, "{reason}");
    }
}

#[tokio::test]
async fn a_tls_or_websocket_handshake_without_a_response_times_out() {
    let (listener, address) = listen().await;
    let impatient = sources().timeout_after(Duration::from_millis(50));
    for source in [
        format!(r#"{{"tcp": {{"address": "{address}", "tls": true}}}}"#),
        format!(r#"{{"websocket": {{"url": "ws://{address}/"}}}}"#),
    ] {
        let reason = open(&impatient, &source, None).await.err().unwrap();
        assert_eq!(reason.code, Code::SourceUnreachable, "{reason}");
    }
    drop(listener);
}

// WebSocket

pub(crate) type Accepted = tokio_tungstenite::WebSocketStream<TcpStream>;

pub(crate) async fn accept(listener: &TcpListener) -> Accepted {
    let (stream, _) = listener.accept().await.unwrap();
    tokio_tungstenite::accept_async(stream).await.unwrap()
}

#[tokio::test]
async fn a_websocket_source_reads_text_and_binary_messages_until_the_server_closes() {
    let (listener, address) = listen().await;
    let server = tokio::spawn(async move {
        let mut socket = accept(&listener).await;
        let hello = socket.next().await.unwrap().unwrap().into_text().unwrap().to_string();
        socket.send(Message::text("{\"seq\":1}\n{\"seq\":2}")).await.unwrap();
        socket.send(Message::Ping(b"are you there".to_vec().into())).await.unwrap();
        let pong = socket.next().await.unwrap().unwrap();
        socket.send(Message::Binary(b"{\"seq\":3}".to_vec().into())).await.unwrap();
        let bye = CloseFrame { code: CloseCode::Restart, reason: "maintenance".into() };
        socket.close(Some(bye)).await.unwrap();
        (hello, pong)
    });
    let ws = format!(
        r#"{{"websocket": {{"url": "ws://{address}/feed", "hello": "{{\"from\":\"{{position}}\",\"c\":\"{{channel}}\"}}"}}}}"#
    );
    let mut source = open(&sources(), &ws, Some("9")).await.unwrap();
    let (got, reason) = drain(&mut *source).await;
    assert_eq!(String::from_utf8(got).unwrap(), "{\"seq\":1}\n{\"seq\":2}|{\"seq\":3}|");
    assert_eq!(reason.code, Code::SourceClosed);
    assert!(reason.detail.contains("1012 maintenance"), "{reason}");
    let (hello, pong) = server.await.unwrap();
    assert_eq!(hello, r#"{"from":"9","c":"BTC-USD"}"#);
    assert_eq!(pong, Message::Pong(b"are you there".to_vec().into()));
}

#[tokio::test]
async fn a_position_in_a_url_is_percent_encoded() {
    let (listener, address) = listen().await;
    let server = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let mut uri = String::new();
        #[allow(clippy::result_large_err, reason = "the library's own signature")]
        let seen = |request: &Request, response: Response| {
            uri = request.uri().to_string();
            Ok(response)
        };
        let socket = tokio_tungstenite::accept_hdr_async(stream, seen).await.unwrap();
        drop(socket);
        uri
    });
    let ws = format!(r#"{{"websocket": {{"url": "ws://{address}/{{channel}}?from={{position}}"}}}}"#);
    open(&sources(), &ws, Some("a&b=#c d")).await.unwrap();
    assert_eq!(server.await.unwrap(), "/BTC-USD?from=a%26b%3D%23c%20d");
}

#[tokio::test]
async fn a_rejected_websocket_upgrade_reports_the_http_status() {
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        stream.read_to_end(&mut Vec::new()).await
    });
    let ws = format!(r#"{{"websocket": {{"url": "ws://{address}/"}}}}"#);
    let reason = open(&sources(), &ws, None).await.err().unwrap();
    assert_eq!(reason.code, Code::SourceFailed);
    assert!(reason.detail.contains("403 Forbidden"), "{reason}");
}

#[tokio::test]
async fn an_oversized_websocket_message_closes_the_source() {
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        let mut socket = accept(&listener).await;
        socket.send(Message::Binary(vec![b'x'; 10 << 20].into())).await.unwrap();
        let _cut_off = socket.send(Message::Binary(vec![b'x'; 17 << 20].into())).await;
    });
    let ws = format!(r#"{{"websocket": {{"url": "ws://{address}/"}}}}"#);
    let mut source = open(&sources(), &ws, None).await.unwrap();
    let (got, reason) = drain(&mut *source).await;
    assert_eq!(got.len(), (10 << 20) + 1 + tenure_codec::record::MAX_REJECTED_BYTES);
    assert_eq!(reason.code, Code::SourceClosed);
}

#[tokio::test]
async fn a_websocket_source_trusts_the_configured_ca_certificate() {
    let authority = Authority::for_server("127.0.0.1");
    let (listener, address) = listen().await;
    let acceptor = authority.acceptor.clone();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let stream = acceptor.accept(stream).await.unwrap();
        let mut socket = tokio_tungstenite::accept_async(stream).await.unwrap();
        socket.send(Message::text("private")).await.unwrap();
        socket.next().await
    });
    let ws = format!(r#"{{"websocket": {{"url": "wss://{address}/", "tls_ca": {:?}}}}}"#, authority.file());
    let mut source = open(&sources(), &ws, None).await.unwrap();
    let mut got = Vec::new();
    while got.is_empty() {
        next(&mut *source, &mut got).await.unwrap();
    }
    assert_eq!(got, b"private|");
}

// Commands

pub(crate) fn listed(script: &str) -> Sources {
    let argv = ["sh", "-c", script].map(str::to_owned).into();
    Sources::new(ExecList::new([("feed".to_owned(), argv)]))
}

pub(crate) async fn start(sources: &Sources) -> Box<dyn Source> {
    let exec = r#"{"exec": {"name": "feed", "hello": "FROM {position}\n"}}"#;
    open(sources, exec, Some("7")).await.unwrap()
}

#[tokio::test]
async fn an_exec_source_exchanges_data_with_its_command_over_stdin_and_stdout() {
    let mut source = start(&listed("read hello; echo \"got $hello\"")).await;
    let (got, reason) = drain(&mut *source).await;
    assert_eq!(got, b"got FROM 7\n|", "the command succeeded, so its last record is complete");
    assert_eq!(reason.code, Code::SourceClosed, "{reason}");
}

#[tokio::test]
async fn a_failed_command_is_reported_with_its_exit_status_and_stderr() {
    let mut source = start(&listed("echo one; echo 'no such market' >&2; exit 3")).await;
    let (got, reason) = drain(&mut *source).await;
    assert_eq!(got, b"one\n");
    assert_eq!(reason.code, Code::SourceFailed);
    assert!(reason.detail.contains("exit status: 3") && reason.detail.contains("no such market"), "{reason}");
}

#[tokio::test]
async fn a_command_that_floods_stderr_is_not_blocked() {
    let mut source = start(&listed("head -c 1000000 /dev/zero | tr '\\0' x >&2; echo done; exit 1")).await;
    let (got, reason) = drain(&mut *source).await;
    assert_eq!(got, b"done\n");
    assert!(reason.detail.len() < 2000, "only the end of stderr is kept");
}

#[tokio::test]
async fn an_exec_source_runs_only_commands_on_the_allowlist() {
    let reason = open(&listed("true"), r#"{"exec": {"name": "other"}}"#, None).await.err().unwrap();
    assert_eq!(reason.code, Code::ExecNotListed);
    assert!(reason.detail.contains("[exec.other]"), "{reason}");
    let argv = vec!["/no/such/program".to_owned()];
    let missing = Sources::new(ExecList::new([("feed".to_owned(), argv)]));
    let reason = open(&missing, r#"{"exec": {"name": "feed"}}"#, None).await.err().unwrap();
    assert_eq!(reason.code, Code::SourceFailed);
}

#[tokio::test]
async fn a_command_inherits_only_selected_environment_variables() {
    assert!(
        std::env::vars().any(|(name, _)| name.starts_with("CARGO_")),
        "the test's environment has variables that must be hidden"
    );
    let (got, _) = drain(&mut *start(&listed("env")).await).await;
    let got = String::from_utf8(got).unwrap();
    assert!(got.contains("PATH=") && !got.contains("CARGO_"), "{got}");
}

fn alive(process: &str) -> bool {
    // A zombie process is dead, although its parent has not reaped it yet.
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with('Z'))
}

#[tokio::test]
async fn a_command_receives_sigterm_before_it_is_killed() {
    let directory = tempfile::tempdir().unwrap();
    let lock = directory.path().join("lock");
    let script =
        format!("touch {lock:?}; trap 'sleep 0.3; rm {lock:?}; exit' TERM; echo on; while :; do sleep 0.01; done");
    // Run the script alone, and also in a pipeline whose other processes exit at once.
    for script in [format!("({script}) | cat"), script] {
        let mut source = start(&listed(&script)).await;
        next(&mut *source, &mut Vec::new()).await.unwrap();
        assert!(lock.exists());
        timeout(TIMEOUT, poll_fn(|cx| source.poll_close(cx))).await.expect("the command exits");
        assert!(!lock.exists(), "{script}");
    }
    let mut deaf = start(&listed("trap '' TERM; echo on; while :; do sleep 0.01; done")).await;
    next(&mut *deaf, &mut Vec::new()).await.unwrap();
    timeout(TIMEOUT, poll_fn(|cx| deaf.poll_close(cx)))
        .await
        .expect("closing does not wait forever for a command that ignores SIGTERM");
}

#[tokio::test]
async fn dropping_the_source_kills_the_command_and_its_child_processes() {
    let mut source = start(&listed("sleep 1000 & echo $!; echo $$; wait")).await;
    let mut got = Vec::new();
    while got.iter().filter(|b| **b == b'\n').count() < 2 {
        next(&mut *source, &mut got).await.unwrap();
    }
    let processes = String::from_utf8(got).unwrap();
    assert!(processes.lines().all(alive));
    drop(source);
    eventually("both processes have exited", || !processes.lines().any(alive)).await;
}

/// This is not a real test. `a_command_is_terminated_when_its_node_is_killed` runs it as a child process, and
/// then kills it.
#[tokio::test]
#[ignore = "runs for ever; started by a_command_is_terminated_when_its_node_is_killed"]
async fn helper_process_runs_a_command_until_it_is_killed() {
    let sources = listed("echo $$; while :; do sleep 1; done");
    let mut source = start(&sources).await;
    let mut got = Vec::new();
    next(&mut *source, &mut got).await.unwrap();
    println!("command={}", String::from_utf8(got).unwrap());
    std::future::pending::<()>().await;
}

#[tokio::test]
async fn a_command_is_terminated_when_its_node_is_killed() {
    let mut node = tenure_testbed::this_binary::test(helper_process_runs_a_command_until_it_is_killed)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut output = BufReader::new(node.stdout.take().unwrap()).lines().map_while(Result::ok);
    let command = output.find_map(|line| line.split_once("command=").map(|(_, id)| id.to_owned())).unwrap();
    assert!(alive(&command));
    node.kill().unwrap();
    node.wait().unwrap();
    eventually("the command is gone", || !alive(&command)).await;
}
