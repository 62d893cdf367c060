//! The port that `--data-listen` opens.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::{Child, Command},
    sync::Arc,
    thread::sleep,
    time::{Duration, Instant},
};

use rcgen::generate_simple_self_signed;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the command for a node that stops by itself after [`TIMEOUT`].
fn up(dir: &Path, data: SocketAddr) -> Command {
    let mut command = Command::new("timeout");
    command.arg(TIMEOUT.as_secs().to_string()).arg(env!("CARGO_BIN_EXE_tenure"));
    command.args(["up", "--api", "127.0.0.1:0", "--peer", "127.0.0.1:0", "--data-listen"]).arg(data.to_string());
    command.current_dir(dir).env("TENURE_SECRET", "0123456789abcdef0123456789abcdef");
    command
}

struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        // `timeout` forwards SIGTERM to the node, which it cannot do with the SIGKILL of `Child::kill`.
        drop(Command::new("sh").arg("-c").arg(format!("kill {}", self.0.id())).status());
        drop(self.0.wait());
    }
}

#[test]
fn a_client_that_offers_http2_is_served_with_http1() {
    let (dir, own) = (tempfile::tempdir().unwrap(), generate_simple_self_signed(["localhost".to_owned()]).unwrap());
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut command = up(dir.path(), address);
    command.args(["--tls-cert", "env:CERT", "--tls-key", "env:KEY"]);
    let _node = Node(command.env("CERT", own.cert.pem()).env("KEY", own.signing_key.serialize_pem()).spawn().unwrap());
    let start = Instant::now();
    let socket = loop {
        match TcpStream::connect(address) {
            Ok(socket) => break socket,
            Err(error) => assert!(start.elapsed() < TIMEOUT, "cannot connect to the data port: {error}"),
        }
        sleep(Duration::from_millis(20));
    };

    let mut roots = RootCertStore::empty();
    roots.add(own.cert.der().clone()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(tenure_system::tls::provider()));
    let mut config =
        config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let client = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
    let (mut stream, mut status) = (StreamOwned::new(client, socket), [0; 12]);
    stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    stream.read_exact(&mut status).unwrap();
    assert_eq!(stream.conn.alpn_protocol(), Some(&b"http/1.1"[..]));
    assert_eq!(&status, b"HTTP/1.1 200");
}

#[test]
fn the_error_for_a_port_in_use_names_the_flag() {
    let (dir, taken) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let output = up(dir.path(), taken.local_addr().unwrap()).output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("data-listen: cannot listen on 127.0.0.1:"), "{error}");
}
