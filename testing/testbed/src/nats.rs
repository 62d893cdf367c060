//! A NATS server with JetStream, or a cluster of them.
//!
//! Every method blocks, and panics if the server fails. The client shares no code with the `nats` source.

mod client;
mod cluster;
mod operator;

use std::{
    fs,
    path::{Path, PathBuf},
};

use rustix::process::Signal;
use serde_json::{Value, json};

pub use self::cluster::{NatsCluster, NatsConsumer};
use self::{client::Connector, operator::Operator};
use crate::{certificates::TestCertificates, daemon::Daemon, port::free_port};

/// Maximum number of messages to send before reading their acknowledgements, so that the server drops none.
const MAX_UNCONFIRMED: usize = 1000;
const CREDENTIALS_FILE: &str = "user.creds";

/// How clients must authenticate to a [`NatsServer`].
#[derive(Debug, Default, Clone, Copy)]
pub enum NatsServerAuth<'a> {
    /// Any client may connect.
    #[default]
    None,
    /// Clients must send this token.
    Token(&'a str),
    /// Clients must send this user name and password.
    Password(&'a str, &'a str),
    /// Operator mode: clients need the file that [`NatsServer::credentials`] returns.
    Operator,
}

/// How to start a [`NatsServer`]. By default, the server accepts anonymous clients without TLS.
#[derive(Debug, Default, Clone, Copy)]
pub struct NatsServerOptions<'a> {
    /// How clients must authenticate.
    pub auth: NatsServerAuth<'a>,
    /// Requires TLS, with these certificates.
    pub tls: Option<&'a TestCertificates>,
    /// Requires a client certificate. This needs `tls`.
    pub requires_client_certificate: bool,
    /// Additional lines for the configuration file, such as `max_payload: 32MB`.
    pub settings: &'a [&'a str],
}

/// A running `nats-server`. It exits when this value is dropped or the test process dies.
#[derive(Debug)]
pub struct NatsServer {
    daemon: Daemon,
    connector: Connector,
}

impl NatsServer {
    /// Starts a server with the default options.
    pub fn start() -> NatsServer {
        NatsServer::start_with(NatsServerOptions::default())
    }

    /// Starts a server, and waits until it accepts connections.
    pub fn start_with(options: NatsServerOptions<'_>) -> NatsServer {
        assert!(options.tls.is_some() || !options.requires_client_certificate, "a client certificate needs TLS");
        let (daemon, port) = (Daemon::new("nats", &["nats-server", "-c", "nats.conf"]), free_port());
        let mut connector = Connector { port, tls: options.tls.map(client::tls_config), login: json!({}), key: None };
        let mut settings = format!("listen: 127.0.0.1:{port}\njetstream {{ store_dir: {:?} }}\n", daemon.dir());
        // The default timeouts for authentication and TLS are too short for a busy machine.
        match options.auth {
            NatsServerAuth::None => {}
            NatsServerAuth::Token(token) => {
                settings += &format!("authorization {{ token: {token:?}, timeout: 30 }}\n");
                connector.login = json!({ "auth_token": token });
            }
            NatsServerAuth::Password(user, password) => {
                settings += &format!("authorization {{ user: {user:?}, password: {password:?}, timeout: 30 }}\n");
                connector.login = json!({ "user": user, "pass": password });
            }
            NatsServerAuth::Operator => {
                let operator = Operator::generate();
                settings += &format!("authorization {{ timeout: 30 }}\n{}", operator.settings);
                daemon.write(CREDENTIALS_FILE, &operator.credentials());
                connector.login = json!({ "jwt": operator.user_jwt });
                connector.key = Some(operator.user_key);
            }
        }
        if let Some(tls) = options.tls {
            settings += &format!(
                "tls {{ ca_file: {:?}, cert_file: {:?}, key_file: {:?}, verify: {}, timeout: 30 }}\n",
                tls.ca, tls.server_cert, tls.server_key, options.requires_client_certificate
            );
        }
        daemon.write("nats.conf", &format!("{settings}{}\n", options.settings.join("\n")));
        let server = NatsServer { daemon, connector };
        server.start_again();
        server
    }

    /// Shuts the server down. Streams with file storage are kept.
    pub fn stop(&self) {
        self.daemon.stop(Signal::INT);
    }

    /// Starts a stopped server on the same port.
    pub fn start_again(&self) {
        self.daemon.spawn();
        self.daemon.wait_for_log("Server is ready");
    }

    /// Restarts the server with the streams of another server. Moves that server's `jetstream` directory, which must be
    /// in a temporary directory.
    pub fn restore(&self, jetstream: &Path) {
        self.stop();
        let own = self.daemon.dir().join("jetstream");
        let _may_be_absent = fs::remove_dir_all(&own);
        fs::rename(jetstream, own).expect("the directory is moved");
        self.start_again();
    }

    /// Returns the loopback port for clients.
    pub fn port(&self) -> u16 {
        self.connector.port
    }

    /// Returns the server's `nats://` or `tls://` URL.
    pub fn url(&self) -> String {
        format!("{}://127.0.0.1:{}", if self.connector.tls.is_some() { "tls" } else { "nats" }, self.port())
    }

    /// Returns the path of the user's credentials file, which exists only in operator mode.
    pub fn credentials(&self) -> PathBuf {
        self.daemon.dir().join(CREDENTIALS_FILE)
    }

    /// Writes a well-formed credentials file of an account that the server does not know, and returns its path.
    pub fn wrong_credentials(&self) -> PathBuf {
        self.daemon.write("wrong.creds", &Operator::generate().credentials());
        self.daemon.dir().join("wrong.creds")
    }

    /// Returns the server's log since its last start.
    pub fn log(&self) -> String {
        self.daemon.log()
    }

    /// Sends a request to a subject such as `$JS.API.STREAM.INFO.ORDERS`, and returns the response, which may contain
    /// an `error` field. If `body` is null, the request is empty.
    pub fn request(&self, subject: &str, body: &Value) -> Value {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = self.connector.connect().and_then(|mut client| {
            client.send(subject, None, body.as_bytes())?;
            client.receive()
        });
        response.unwrap_or_else(|error| panic!("the request to {subject} failed: {error}; the log:\n{}", self.log()))
    }

    /// Creates a stream with file storage and without limits. Use [`NatsServer::request`] for other settings.
    pub fn create_stream(&self, name: &str, subjects: &[&str]) {
        let config = json!({ "name": name, "subjects": subjects });
        let response = self.request(&format!("$JS.API.STREAM.CREATE.{name}"), &config);
        assert!(response["error"].is_null(), "cannot create the stream {name}: {response}");
    }

    /// Publishes the payloads in order, and waits until a stream has stored all of them. Returns the stream sequence of
    /// the last message, or 0 if there are no payloads.
    pub fn publish(&self, subject: &str, payloads: impl IntoIterator<Item = impl AsRef<[u8]>>) -> u64 {
        self.publish_with(subject, None, payloads)
    }

    /// Like [`NatsServer::publish`], but sends `headers` unchanged with every message. A well-formed example is
    /// `b"NATS/1.0\r\nName: value\r\n\r\n"`.
    pub fn publish_with(
        &self,
        subject: &str,
        headers: Option<&[u8]>,
        payloads: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> u64 {
        let published = self.connector.connect().and_then(|mut client| {
            let (mut payloads, mut sequence) = (payloads.into_iter().peekable(), 0);
            while payloads.peek().is_some() {
                let mut sent = 0;
                for payload in payloads.by_ref().take(MAX_UNCONFIRMED) {
                    client.send(subject, headers, payload.as_ref())?;
                    sent += 1;
                }
                for _ in 0..sent {
                    let ack = client.receive()?;
                    assert!(ack["error"].is_null(), "the stream rejected a message to {subject}: {ack}");
                    sequence = ack["seq"].as_u64().expect("a stream sequence");
                }
            }
            Ok(sequence)
        });
        published.unwrap_or_else(|error| panic!("cannot publish to {subject}: {error}; the log:\n{}", self.log()))
    }
}
