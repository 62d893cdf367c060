//! A server on loopback that runs a script for each connection.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Instant,
};

use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::{WebSocket, handshake::derive_accept_key, protocol::Role};

use super::cluster::TIMEOUT;

/// What each connection sent first (a line, or an HTTP request line with its headers), and when it arrived.
type Requests = Arc<Mutex<Vec<(Instant, String)>>>;

pub(crate) struct Upstream {
    pub(crate) address: SocketAddr,
    requests: Requests,
    is_stopped: Arc<AtomicBool>,
}

/// One connection from the node. I/O errors are ignored, because the node may close it at any time.
pub(crate) struct Client {
    /// The index of this connection, starting at 0.
    pub(crate) number: usize,
    stream: BufReader<TcpStream>,
    requests: Requests,
}

impl Upstream {
    pub(crate) fn start(script: impl Fn(Client) + Send + Sync + 'static) -> Upstream {
        Upstream::start_at("127.0.0.1:0", script)
    }

    pub(crate) fn start_at(address: &str, script: impl Fn(Client) + Send + Sync + 'static) -> Upstream {
        let port = TcpListener::bind(address).expect("a port");
        let address = port.local_addr().expect("its address");
        let upstream = Upstream { address, requests: Requests::default(), is_stopped: Arc::default() };
        let (requests, is_stopped, script) = (upstream.requests.clone(), upstream.is_stopped.clone(), Arc::new(script));
        thread::spawn(move || {
            let streams = port.incoming().flatten().take_while(|_| !is_stopped.load(Ordering::Relaxed));
            for (number, stream) in streams.enumerate() {
                stream.set_read_timeout(Some(TIMEOUT * 2)).expect("a timeout");
                let client = Client { number, stream: BufReader::new(stream), requests: requests.clone() };
                let script = script.clone();
                thread::spawn(move || script(client));
            }
        });
        upstream
    }

    /// Starts an upstream that sends `text` on each connection and then keeps the connection open.
    pub(crate) fn sending(text: impl Into<String>) -> Upstream {
        let text = text.into();
        Upstream::start(move |mut client| client.send(&text).wait())
    }

    /// Returns a TCP source for this upstream. On connecting, the source sends `FROM` followed by the position.
    pub(crate) fn tcp(&self) -> Value {
        json!({ "tcp": { "address": self.address.to_string(), "hello": "FROM {position|0}\n" } })
    }

    pub(crate) fn url(&self, scheme: &str) -> String {
        format!("{scheme}://{}/", self.address)
    }

    /// Returns what each connection sent first: a line, or an HTTP request line with its headers.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().expect("no script has panicked").iter().map(|(_, text)| text.clone()).collect()
    }

    pub(crate) fn times(&self) -> Vec<Instant> {
        self.requests.lock().expect("no script has panicked").iter().map(|(at, _)| *at).collect()
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        drop(TcpStream::connect(self.address));
    }
}

impl Client {
    fn read_until(&mut self, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) && self.stream.read_line(&mut text).is_ok_and(|read| read > 0) {}
        self.requests.lock().expect("no script has panicked").push((Instant::now(), text.clone()));
        text
    }

    pub(crate) fn line(&mut self) -> String {
        self.read_until("\n")
    }

    /// Reads the first line that an [`Upstream::tcp`] source sends, and returns the position in that line.
    pub(crate) fn position(&mut self) -> u64 {
        self.line().trim_start_matches("FROM ").trim().parse().unwrap_or_default()
    }

    /// Reads an HTTP request and returns its request line and headers.
    pub(crate) fn request(&mut self) -> String {
        self.request_with_body().0
    }

    /// Reads an HTTP request. Returns its request line and headers, and its body.
    pub(crate) fn request_with_body(&mut self) -> (String, String) {
        let head = self.read_until("\r\n\r\n");
        let mut body = vec![0; header(&head, "content-length").and_then(|it| it.parse().ok()).unwrap_or(0)];
        drop(self.stream.read_exact(&mut body));
        (head, String::from_utf8_lossy(&body).into_owned())
    }

    pub(crate) fn send(&mut self, bytes: impl AsRef<[u8]>) -> &mut Client {
        drop(self.stream.get_mut().write_all(bytes.as_ref()));
        self
    }

    /// Sends a complete HTTP response. `head` is the status, and any headers.
    pub(crate) fn respond(&mut self, head: &str, body: impl AsRef<[u8]>) {
        let length = body.as_ref().len();
        self.send(format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n")).send(body);
    }

    /// Accepts the WebSocket upgrade in `request`, adding the header lines `headers` to the response.
    pub(crate) fn upgrade(mut self, request: &str, headers: &str) -> WebSocket<TcpStream> {
        let accept = derive_accept_key(header(request, "sec-websocket-key").unwrap_or_default().as_bytes());
        self.send("HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n");
        self.send(format!("sec-websocket-accept: {accept}\r\n{headers}\r\n"));
        WebSocket::from_raw_socket(self.stream.into_inner(), Role::Server, None)
    }

    /// Waits until the node closes the connection.
    pub(crate) fn wait(&mut self) {
        drop(self.stream.read_to_end(&mut Vec::new()));
    }
}

pub(crate) fn header<'h>(head: &'h str, name: &str) -> Option<&'h str> {
    let mut fields = head.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(it, _)| it.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
}
