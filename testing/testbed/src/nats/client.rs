//! A blocking NATS client that sends requests and reads their JSON responses.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, TcpStream},
    sync::Arc,
    time::Duration,
};

use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use serde_json::Value;

use super::operator::Nkey;
use crate::{certificates::TestCertificates, daemon::TIMEOUT};

/// Requests are buffered up to this size, so that small messages share a system call.
const MAX_BUFFERED_BYTES: usize = 64 * 1024;

/// The address of a server, and the secrets that it requires.
#[derive(Debug)]
pub(super) struct Connector {
    pub(super) port: u16,
    pub(super) tls: Option<Arc<ClientConfig>>,
    /// The authentication fields of `CONNECT`.
    pub(super) login: Value,
    /// The key that signs the server's nonce in operator mode.
    pub(super) key: Option<Nkey>,
}

impl Connector {
    pub(super) fn connect(&self) -> io::Result<Client> {
        self.connect_with_timeout(TIMEOUT)
    }

    /// Returns a client whose reads and writes fail after `timeout`.
    pub(super) fn connect_with_timeout(&self, timeout: Duration) -> io::Result<Client> {
        let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        let mut line = String::new();
        BufReader::new(&socket).read_line(&mut line)?;
        let info: Value = serde_json::from_str(line.trim_start_matches("INFO"))?;
        let stream: Box<dyn Duplex> = match &self.tls {
            Some(config) => {
                let tls = ClientConnection::new(config.clone(), Ipv4Addr::LOCALHOST.into());
                Box::new(StreamOwned::new(tls.map_err(io::Error::other)?, socket))
            }
            None => Box::new(socket),
        };
        let mut login = self.login.clone();
        for (name, value) in [("verbose", false), ("headers", true), ("no_responders", true)] {
            login[name] = value.into();
        }
        if let Some(key) = &self.key {
            login["sig"] = key.sign(info["nonce"].as_str().unwrap_or_default()).into();
        }
        let inbox = format!("_INBOX.testbed.{}", info["client_id"]);
        let unsent = format!("CONNECT {login}\r\nSUB {inbox} 1\r\n").into_bytes();
        Ok(Client { stream: BufReader::new(stream), inbox, unsent })
    }
}

pub(super) fn tls_config(files: &TestCertificates) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&files.ca).expect("a PEM file")).expect("a CA");
    let certificate = CertificateDer::from_pem_file(&files.client_cert).expect("a PEM file");
    let key = PrivateKeyDer::from_pem_file(&files.client_key).expect("a PEM file");
    let builder = ClientConfig::builder_with_provider(Arc::new(tenure_system::tls::provider()));
    let builder = builder.with_safe_default_protocol_versions().expect("TLS versions").with_root_certificates(roots);
    Arc::new(builder.with_client_auth_cert(vec![certificate], key).expect("a client certificate"))
}

trait Duplex: Read + Write {}

impl<T: Read + Write> Duplex for T {}

pub(super) struct Client {
    stream: BufReader<Box<dyn Duplex>>,
    inbox: String,
    unsent: Vec<u8>,
}

impl Client {
    /// Queues a request. It is sent at the latest by the next call of `receive`.
    pub(super) fn send(&mut self, subject: &str, headers: Option<&[u8]>, payload: &[u8]) -> io::Result<()> {
        let Client { inbox, unsent, .. } = self;
        match headers.map(<[u8]>::len) {
            Some(length) => write!(unsent, "HPUB {subject} {inbox} {length} {}\r\n", length + payload.len())?,
            None => write!(unsent, "PUB {subject} {inbox} {}\r\n", payload.len())?,
        }
        for part in [headers.unwrap_or_default(), payload, b"\r\n"] {
            unsent.extend_from_slice(part);
        }
        if unsent.len() > MAX_BUFFERED_BYTES { self.flush() } else { Ok(()) }
    }

    /// Waits for the next response.
    pub(super) fn receive(&mut self) -> io::Result<Value> {
        loop {
            self.flush()?;
            let mut line = String::new();
            self.stream.read_line(&mut line)?;
            match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
                ["MSG", .., length] => {
                    let mut body = vec![0; length.parse::<usize>().map_err(io::Error::other)? + "\r\n".len()];
                    self.stream.read_exact(&mut body)?;
                    return Ok(serde_json::from_slice(&body)?);
                }
                ["HMSG", ..] => return Err(io::Error::other("no stream or service has this subject")),
                ["PING"] => self.unsent.extend_from_slice(b"PONG\r\n"),
                ["INFO", ..] => {}
                [] => return Err(io::ErrorKind::UnexpectedEof.into()),
                _ => return Err(io::Error::other(format!("the server sent {line:?}"))),
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.get_mut().write_all(&self.unsent)?;
        self.unsent.clear();
        self.stream.get_mut().flush()
    }
}
