//! Three NATS servers. Their routes pass through proxies, which can keep the replicas on one server behind.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use serde_json::{Value, json};

use super::{NatsServer, NatsServerOptions};
use crate::{
    port::free_port,
    proxy::{FaultProxy, ProxyLink, Towards},
};

const SERVERS: usize = 3;
/// Maximum time for one request that is repeated until a condition holds. A cluster without a leader ignores requests.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of a Raft message without entries, which is a heartbeat, with some room to spare.
const MAX_HEARTBEAT_BYTES: usize = 48;

/// A running cluster with JetStream. The servers exit when this value is dropped or the test process dies.
pub struct NatsCluster {
    servers: Vec<NatsServer>,
    /// The name of the server whose replicas receive no messages.
    lagging: Arc<Mutex<Option<String>>>,
    _routes: Vec<FaultProxy>,
}

/// The state of a consumer that has one replica.
#[derive(Debug)]
pub struct NatsConsumer {
    /// The consumer's name.
    pub name: String,
    /// The name of the server that the consumer is on.
    pub server: String,
    /// The stream sequence after which the consumer continues.
    pub sequence: u64,
}

impl NatsCluster {
    /// Starts the servers, but does not wait for their first election.
    pub fn start() -> NatsCluster {
        let lagging = Arc::<Mutex<Option<String>>>::default();
        let ports: Vec<u16> = (0..SERVERS).map(|_| free_port()).collect();
        let start_proxy = |port: &u16| {
            let lagging = Arc::clone(&lagging);
            FaultProxy::scripted(*port, move |link| forward_route(link, &lagging))
        };
        let routes: Vec<FaultProxy> = ports.iter().map(start_proxy).collect();
        let start_server = |index: usize| {
            let (port, own) = (ports[index], routes[index].address);
            let others: Vec<String> =
                routes.iter().filter(|it| it.address != own).map(|it| format!("nats://{}", it.address)).collect();
            // The servers also connect to the addresses that they advertise to each other.
            let settings = format!(
                "server_name: n{index}\ncluster {{\nname: testbed\nlisten: 127.0.0.1:{port}\nadvertise: \"{own}\"\n\
                 routes: {others:?}\n}}"
            );
            NatsServer::start_with(NatsServerOptions { settings: &[settings.as_str()], ..Default::default() })
        };
        let servers = (0..SERVERS).map(start_server).collect();
        NatsCluster { servers, lagging, _routes: routes }
    }

    /// Returns a server for clients to connect to.
    pub fn server(&self) -> &NatsServer {
        &self.servers[0]
    }

    /// Creates a stream with a replica on every server, as soon as the cluster is complete and has a leader.
    pub fn create_stream(&self, name: &str, subjects: &[&str]) {
        let config = json!({ "name": name, "subjects": subjects, "num_replicas": SERVERS }).to_string();
        self.poll(&format!("STREAM.CREATE.{name}"), &config, |response| {
            response["cluster"]["leader"].as_str().map(|_| ())
        });
    }

    /// Waits until every replica of a stream is up to date, and returns the names of the servers other than the leader.
    pub fn followers(&self, stream: &str) -> Vec<String> {
        self.poll(&format!("STREAM.INFO.{stream}"), "", |response| {
            let current = response["cluster"]["replicas"].as_array()?.iter().filter(|it| it["current"] == true);
            let names: Vec<String> = current.filter_map(|it| it["name"].as_str()).map(str::to_owned).collect();
            (names.len() == SERVERS - 1).then_some(names)
        })
    }

    /// Returns the consumers of a stream.
    pub fn consumers(&self, stream: &str) -> Vec<NatsConsumer> {
        let parse = |info: &Value| {
            Some(NatsConsumer {
                name: info["name"].as_str()?.to_owned(),
                server: info["cluster"]["leader"].as_str()?.to_owned(),
                sequence: info["delivered"]["stream_seq"].as_u64()?,
            })
        };
        self.poll(&format!("CONSUMER.LIST.{stream}"), "", |response| {
            let all = response["consumers"].as_array().filter(|_| response["missing"].is_null())?;
            all.iter().map(parse).collect::<Option<Vec<_>>>()
        })
    }

    /// Keeps new messages from the replicas on one of the [followers](NatsCluster::followers). That server still
    /// receives heartbeats, so it starts no election, and the cluster still puts consumers on it.
    pub fn hold_back(&self, server: &str) {
        *self.lagging.lock().expect("no thread has panicked") = Some(server.to_owned());
    }

    /// Lets the replicas catch up, which they start to do within a few seconds.
    pub fn release(&self) {
        *self.lagging.lock().expect("no thread has panicked") = None;
    }

    /// Repeats a request to the JetStream API until `read` accepts the response.
    fn poll<T>(&self, api: &str, body: &str, read: impl Fn(&Value) -> Option<T>) -> T {
        let (server, mut result) = (self.server(), None);
        server.daemon.wait(&format!("send the expected response to {api}"), || {
            let response = server.connector.connect_with_timeout(POLL_TIMEOUT).and_then(|mut client| {
                client.send(&format!("$JS.API.{api}"), None, body.as_bytes())?;
                client.receive()
            });
            result = response.ok().and_then(|response| read(&response));
            result.is_some()
        });
        result.expect("the response was accepted")
    }
}

/// Forwards a route between two servers, but drops the streams' messages on their way to the `lagging` server.
fn forward_route(link: &ProxyLink, lagging: &Mutex<Option<String>>) -> io::Result<()> {
    // Either server may have opened the route. Each has its name in the first `INFO` that it sends.
    let (mut caller, mut callee) = (None::<String>, None::<String>);
    link.forward_frames(frame_length, |towards, frame| {
        let (sender, receiver) = match towards {
            Towards::Server => (&mut caller, &callee),
            Towards::Client => (&mut callee, &caller),
        };
        if sender.is_none()
            && let Some(info) = frame.strip_prefix(b"INFO ")
        {
            *sender = serde_json::from_slice::<Value>(info)?["server_name"].as_str().map(str::to_owned);
        }
        let is_held_back = receiver.is_some() && *receiver == *lagging.lock().expect("no thread has panicked");
        if is_held_back && is_replication(frame) {
            frame.clear();
        }
        Ok(())
    })
}

/// Returns the line that `bytes` start with, including its line break.
fn first_line(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(&bytes[..=bytes.iter().position(|byte| *byte == b'\n')?]).ok()
}

/// Returns the size of the payload that follows `line`, if it starts a message.
fn payload_bytes(line: &str) -> Option<usize> {
    let mut words = line.split_ascii_whitespace();
    if words.next()?.ends_with("MSG") { words.next_back()?.parse().ok() } else { None }
}

fn frame_length(bytes: &[u8]) -> Option<usize> {
    let line = first_line(bytes)?;
    Some(line.len() + payload_bytes(line).map_or(0, |size| size + "\r\n".len()))
}

/// True if `frame` has new entries for a stream's Raft group, or missed entries that a replica has requested.
fn is_replication(frame: &[u8]) -> bool {
    let line = first_line(frame).unwrap_or_default();
    let has_subject = |prefix: &str| line.split(' ').any(|word| word.starts_with(prefix));
    let has_entries = payload_bytes(line).is_some_and(|size| size > MAX_HEARTBEAT_BYTES);
    has_entries && (has_subject("$NRG.AE.S-") || has_subject("$NRG.CR."))
}
