//! A feed server on loopback that runs a script for each connection.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::acceptor::Acceptor;

/// Maximum time that a script waits for data. It is longer than the tests wait for a condition.
const READ_TIMEOUT: Duration = Duration::from_secs(180);

/// What each connection sent first (a line, or an HTTP request line with its headers), and when it arrived.
type Requests = Arc<Mutex<Vec<(Instant, String)>>>;

/// A scripted server. It stops accepting connections when it is dropped.
pub struct Upstream {
    /// The address that clients connect to.
    pub address: SocketAddr,
    requests: Requests,
    acceptor: Acceptor,
}

/// One connection from the node. I/O errors are ignored, because the node may close it at any time.
pub struct UpstreamClient {
    /// The index of this connection, starting at 0.
    pub number: usize,
    stream: BufReader<TcpStream>,
    requests: Requests,
}

impl Upstream {
    /// Starts a server on a free port. Each connection runs `script` on its own thread.
    pub fn start(script: impl Fn(UpstreamClient) + Send + Sync + 'static) -> Upstream {
        Upstream::start_at("127.0.0.1:0", script)
    }

    /// Like [`Upstream::start`], but listens on `address`.
    pub fn start_at(address: &str, script: impl Fn(UpstreamClient) + Send + Sync + 'static) -> Upstream {
        let requests = Requests::default();
        let shared = Arc::clone(&requests);
        let acceptor = Acceptor::start(address, move |stream, number| {
            stream.set_read_timeout(Some(READ_TIMEOUT)).expect("a timeout");
            script(UpstreamClient { number, stream: BufReader::new(stream), requests: Arc::clone(&shared) });
        });
        Upstream { address: acceptor.address, requests, acceptor }
    }

    /// Starts an upstream that sends `text` on each connection and then keeps the connection open.
    pub fn sending(text: impl Into<String>) -> Upstream {
        let text = text.into();
        Upstream::start(move |mut client| client.send(&text).wait())
    }

    /// Returns a TCP source for this upstream. On connecting, the source sends `FROM` followed by the position.
    pub fn tcp(&self) -> Value {
        json!({ "tcp": { "address": self.address.to_string(), "hello": "FROM {position|0}\n" } })
    }

    /// Returns the server's URL, which ends with a slash.
    pub fn url(&self, scheme: &str) -> String {
        format!("{scheme}://{}/", self.address)
    }

    /// Returns what each connection sent first: a line, or an HTTP request line with its headers.
    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().expect("no script has panicked").iter().map(|(_, text)| text.clone()).collect()
    }

    /// Returns the time when each request arrived.
    pub fn times(&self) -> Vec<Instant> {
        self.requests.lock().expect("no script has panicked").iter().map(|(at, _)| *at).collect()
    }

    /// Returns the number of connections accepted so far.
    pub fn connections(&self) -> usize {
        self.acceptor.connections()
    }
}

impl UpstreamClient {
    fn read_until(&mut self, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) && self.stream.read_line(&mut text).is_ok_and(|read| read > 0) {}
        self.requests.lock().expect("no script has panicked").push((Instant::now(), text.clone()));
        text
    }

    /// Reads one line, including the line ending.
    pub fn line(&mut self) -> String {
        self.read_until("\n")
    }

    /// Reads the first line that an [`Upstream::tcp`] source sends, and returns the position in that line.
    pub fn position(&mut self) -> u64 {
        self.line().trim_start_matches("FROM ").trim().parse().unwrap_or_default()
    }

    /// Reads an HTTP request and returns its request line and headers.
    pub fn request(&mut self) -> String {
        self.request_with_body().0
    }

    /// Reads an HTTP request. Returns its request line and headers, and its body.
    pub fn request_with_body(&mut self) -> (String, String) {
        let head = self.read_until("\r\n\r\n");
        let mut body = vec![0; header(&head, "content-length").and_then(|it| it.parse().ok()).unwrap_or(0)];
        drop(self.stream.read_exact(&mut body));
        (head, String::from_utf8_lossy(&body).into_owned())
    }

    /// Sends bytes to the node.
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) -> &mut UpstreamClient {
        drop(self.stream.get_mut().write_all(bytes.as_ref()));
        self
    }

    /// Sends a complete HTTP response. `head` is the status, and any headers.
    pub fn respond(&mut self, head: &str, body: impl AsRef<[u8]>) {
        let length = body.as_ref().len();
        self.send(format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n")).send(body);
    }

    /// Returns the socket, for TLS or another protocol. Bytes that are buffered but unread are discarded.
    pub fn into_stream(self) -> TcpStream {
        self.stream.into_inner()
    }

    /// Waits until the node closes the connection.
    pub fn wait(&mut self) {
        drop(self.stream.read_to_end(&mut Vec::new()));
    }
}

/// Returns the value of a header of an HTTP request.
pub fn header<'h>(head: &'h str, name: &str) -> Option<&'h str> {
    let mut fields = head.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(it, _)| it.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
}
