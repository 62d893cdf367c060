//! Mosquitto, an MQTT broker.
//!
//! Every method blocks, and panics if the broker fails. The publisher shares no code with the `mqtt` source.

use std::{
    fs,
    io::{self, BufReader, BufWriter, Read, Write},
    net::TcpStream,
    process::Command,
};

use rustix::process::Signal;

use crate::{
    certificates::TestCertificates,
    daemon::{Daemon, TIMEOUT},
    port::free_port,
};

/// Maximum number of messages to send before reading their acknowledgements, which must fit in the socket's buffer.
const MAX_UNCONFIRMED: u16 = 1000;
/// The first bytes of MQTT packets.
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH_QOS_1: u8 = 0x32;
const PUBACK: u8 = 0x40;
const DISCONNECT: u8 = 0xe0;
/// The ID of a user property in MQTT 5.
const USER_PROPERTY: u8 = 0x26;
/// Reason codes from this value upwards are errors.
const MIN_ERROR_CODE: u8 = 0x80;

/// How to start a [`Mosquitto`]. By default, the broker accepts anonymous clients without TLS.
#[derive(Debug, Default, Clone, Copy)]
pub struct MosquittoOptions<'a> {
    /// The user name and password that clients must send.
    pub password: Option<(&'a str, &'a str)>,
    /// Requires TLS, with these certificates.
    pub tls: Option<&'a TestCertificates>,
    /// Requires a client certificate. This needs `tls`.
    pub requires_client_certificate: bool,
    /// Additional lines for `mosquitto.conf`, such as `max_queued_messages 1000`.
    pub settings: &'a [&'a str],
}

/// The flags and properties of published messages.
#[derive(Debug, Default, Clone, Copy)]
pub struct PublishOptions<'a> {
    /// Sets the retain flag.
    pub retain: bool,
    /// The names and values of MQTT 5 user properties.
    pub user_properties: &'a [(&'a str, &'a str)],
}

/// A broker that queues any number of messages, and saves its sessions at shutdown. It exits when this value is dropped
/// or the test process dies.
#[derive(Debug)]
pub struct Mosquitto {
    daemon: Daemon,
    port: u16,
    /// The port for publishing. It differs from `port` only if that port requires TLS.
    plain_port: u16,
    password: Option<(String, String)>,
}

impl Mosquitto {
    /// Starts a broker with the default options.
    pub fn start() -> Mosquitto {
        Mosquitto::start_with(MosquittoOptions::default())
    }

    /// Starts a broker, and waits until it accepts connections.
    pub fn start_with(options: MosquittoOptions<'_>) -> Mosquitto {
        assert!(options.tls.is_some() || !options.requires_client_certificate, "a client certificate needs TLS");
        let daemon = Daemon::new("mosquitto", &["mosquitto", "-c", "mosquitto.conf"]);
        let plain_port = free_port();
        let port = if options.tls.is_some() { free_port() } else { plain_port };
        // `user root` keeps a broker that root starts from switching to a user who cannot read the directory.
        let mut settings = format!(
            "user root\npersistence true\nmax_queued_messages {}\nset_tcp_nodelay true\nallow_anonymous {}\n\
             listener {plain_port} 127.0.0.1\n",
            1 << 30,
            options.password.is_none()
        );
        if let Some((user, password)) = options.password {
            let mut command = Command::new("mosquitto_passwd");
            let status = command.args(["-c", "-b", "passwords", user, password]).current_dir(daemon.dir()).status();
            assert!(status.expect("mosquitto_passwd is installed").success(), "mosquitto_passwd failed");
            settings += "password_file passwords\n";
        }
        if let Some(tls) = options.tls {
            settings += &format!(
                "listener {port} 127.0.0.1\ncafile {}\ncertfile {}\nkeyfile {}\nrequire_certificate {}\n",
                tls.ca.display(),
                tls.server_cert.display(),
                tls.server_key.display(),
                options.requires_client_certificate
            );
        }
        daemon.write("mosquitto.conf", &format!("{settings}{}\n", options.settings.join("\n")));
        let password = options.password.map(|(user, password)| (user.to_owned(), password.to_owned()));
        let broker = Mosquitto { daemon, port, plain_port, password };
        broker.start_again();
        broker
    }

    /// Shuts the broker down. It saves its sessions and retained messages first.
    pub fn stop(&self) {
        self.daemon.stop(Signal::TERM);
    }

    /// Starts a stopped broker on the same port, with its saved sessions.
    pub fn start_again(&self) {
        self.daemon.spawn();
        self.daemon.wait_for_log(" running\n");
    }

    /// Starts a stopped broker on the same port, without its sessions and retained messages.
    pub fn start_again_without_sessions(&self) {
        fs::remove_file(self.daemon.dir().join("mosquitto.db")).expect("the broker has saved its sessions");
        self.start_again();
    }

    /// Sends the broker a signal, for example to freeze it.
    pub fn signal(&self, signal: Signal) {
        self.daemon.signal(signal);
    }

    /// Returns the loopback port for clients.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the broker's `mqtt://` or `mqtts://` URL.
    pub fn url(&self) -> String {
        format!("{}://127.0.0.1:{}", if self.port == self.plain_port { "mqtt" } else { "mqtts" }, self.port)
    }

    /// Returns the broker's log since its last start.
    pub fn log(&self) -> String {
        self.daemon.log()
    }

    /// Publishes the payloads in order with QoS 1, and waits until the broker has acknowledged all of them.
    pub fn publish(&self, topic: &str, payloads: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        self.publish_with(topic, PublishOptions::default(), payloads);
    }

    /// Like [`Mosquitto::publish`], but applies `options` to every message.
    pub fn publish_with(
        &self,
        topic: &str,
        options: PublishOptions<'_>,
        payloads: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) {
        let properties: Vec<u8> = (options.user_properties.iter())
            .flat_map(|(name, value)| [vec![USER_PROPERTY], string(name), string(value)].concat())
            .collect();
        let (name, properties) = (string(topic), [variable_length(properties.len()), properties].concat());
        let published = self.connect().and_then(|mut client| {
            let mut payloads = payloads.into_iter().peekable();
            while payloads.peek().is_some() {
                let mut sent = 0;
                for (id, payload) in (1..=MAX_UNCONFIRMED).zip(&mut payloads) {
                    let parts: [&[u8]; 4] = [&name, &id.to_be_bytes(), &properties, payload.as_ref()];
                    client.send(PUBLISH_QOS_1 | u8::from(options.retain), &parts)?;
                    sent = id;
                }
                (0..sent).try_for_each(|_| client.receive(PUBACK, 2))?;
            }
            client.send(DISCONNECT, &[])
        });
        published.unwrap_or_else(|error| panic!("cannot publish to {topic}: {error}; the log:\n{}", self.log()));
    }

    fn connect(&self) -> io::Result<Client> {
        let stream = TcpStream::connect(("127.0.0.1", self.plain_port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let mut client = Client { reader: BufReader::new(stream.try_clone()?), writer: BufWriter::new(stream) };
        let (flags, login) = match &self.password {
            Some((user, password)) => (0xc2, [string(user), string(password)].concat()),
            None => (0x02, Vec::new()),
        };
        // Version 5, a clean start, the longest keep-alive, no properties, and a client ID that the broker assigns.
        client.send(CONNECT, &[&string("MQTT"), &[5, flags, 0xff, 0xff, 0], &string(""), &login])?;
        client.receive(CONNACK, 1)?;
        Ok(client)
    }
}

struct Client {
    reader: BufReader<TcpStream>,
    writer: BufWriter<TcpStream>,
}

impl Client {
    fn send(&mut self, kind: u8, parts: &[&[u8]]) -> io::Result<()> {
        self.writer.write_all(&[kind])?;
        self.writer.write_all(&variable_length(parts.iter().map(|part| part.len()).sum()))?;
        parts.iter().try_for_each(|part| self.writer.write_all(part))
    }

    /// Reads a packet of less than 128 bytes, and checks its kind and the optional reason code at `code_index`.
    fn receive(&mut self, kind: u8, code_index: usize) -> io::Result<()> {
        self.writer.flush()?;
        let mut header = [0; 2];
        self.reader.read_exact(&mut header)?;
        let mut body = vec![0; usize::from(header[1])];
        self.reader.read_exact(&mut body)?;
        if header[0] != kind || body.get(code_index).is_some_and(|code| *code >= MIN_ERROR_CODE) {
            return Err(io::Error::other(format!("the broker responded with {header:02x?} {body:02x?}")));
        }
        Ok(())
    }
}

fn string(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).expect("a string of less than 64 KiB").to_be_bytes(), text.as_bytes()].concat()
}

fn variable_length(mut length: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    bytes.push(length as u8);
    bytes
}
