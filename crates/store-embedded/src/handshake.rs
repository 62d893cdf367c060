//! The handshake that opens every connection. It states the connection's purpose and checks that both sides belong to
//! the same cluster.

use std::{
    collections::BTreeMap,
    fmt::Display,
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::{runtime::Handle, time::Instant};
use tracing::warn;

use crate::{
    frame::{self, MAX_HANDSHAKE_BYTES},
    transport::{LinkPurpose, Stream, Transport},
};

const MAGIC: [u8; 4] = *b"TNRE";
/// The protocol version. Increment it for any message change that an older build would misread.
const PROTOCOL_VERSION: u16 = 1;
/// Maximum time to wait for a caller's handshake or watch request.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The purpose of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Channel {
    /// Raft messages for member `to`. If a different member now has that address, it rejects the connection.
    Raft { to: u64 },
    /// A snapshot for member `to`, sent in chunks.
    Snapshot { to: u64 },
    /// Store requests and responses.
    Store,
    /// Carries the events of one watch on the store.
    Watch,
    /// Application datagrams.
    App,
    /// Notifies another server that the shared external store has new data. Each notification is an empty frame.
    NewData,
}

/// The kind of server that receives a handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Host {
    /// A member of the embedded store, with its ID.
    Member(u64),
    /// A server that uses an external store.
    Gate,
}

impl Channel {
    fn purpose(self) -> LinkPurpose {
        match self {
            Channel::Raft { .. } => LinkPurpose::Consensus,
            Channel::Snapshot { .. } => LinkPurpose::Snapshot,
            Channel::Store => LinkPurpose::Store,
            Channel::Watch => LinkPurpose::Watch,
            Channel::App => LinkPurpose::App,
            Channel::NewData => LinkPurpose::NewData,
        }
    }
}

/// The ID of the cluster that this process belongs to. It is either known at startup or learnt from the first server
/// that responds. Once it is set, servers of other clusters are rejected.
pub(crate) type SharedClusterId = Arc<OnceLock<u128>>;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Handshake {
    magic: [u8; 4],
    protocol: u16,
    /// The caller's cluster ID, or `None` if it has not joined a cluster yet.
    pub(crate) cluster: Option<u128>,
    pub(crate) channel: Channel,
}

/// The response to a handshake: the server's cluster ID and, if it rejects the connection, the reason.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Welcome {
    pub(crate) cluster: u128,
    pub(crate) refused: Option<String>,
}

/// Opens connections to other processes over a transport, with a connect timeout.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) timeout: Duration,
    /// The runtime that runs all connections. The caller's own runtime is not used, because it may be busy or shut
    /// down.
    pub(crate) runtime: Handle,
    last_warnings: LastWarnings,
    rejections: Arc<Mutex<LastRejections>>,
}

/// The latest handshakes that were rejected, each with its time.
#[derive(Debug, Default)]
pub(crate) struct LastRejections {
    /// The latest rejection of any kind, as `address: reason`.
    pub(crate) any: Option<(Instant, String)>,
    /// The address of the last server that rejected this process because the two belong to different clusters.
    pub(crate) other_cluster: Option<(Instant, String)>,
}

/// The time of the last logged warning for each address that permanently rejects this process.
type LastWarnings = Arc<Mutex<BTreeMap<String, Instant>>>;

/// Minimum interval between warnings about the same address.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

impl Dialer {
    /// Creates a dialer whose connections run on the current runtime.
    pub(crate) fn new(transport: Arc<dyn Transport>, timeout: Duration) -> Dialer {
        let (last_warnings, rejections) = Default::default();
        Dialer { transport, timeout, runtime: Handle::current(), last_warnings, rejections }
    }

    pub(crate) fn rejections(&self) -> MutexGuard<'_, LastRejections> {
        self.rejections.lock()
    }

    fn note_rejection(&self, addr: &str, why: &str) {
        self.rejections().any = Some((Instant::now(), format!("{addr}: {why}")));
    }

    /// Connects to `addr` and performs the handshake.
    pub(crate) async fn dial(
        &self,
        addr: &str,
        cluster: &SharedClusterId,
        channel: Channel,
    ) -> io::Result<Box<dyn Stream>> {
        let introduced = self.introduce(addr, cluster.get().copied(), channel);
        let (stream, theirs) = match tokio::time::timeout(self.timeout, introduced).await {
            Ok(Ok(dialled)) => dialled,
            Ok(Err(error)) => {
                if error.kind() == io::ErrorKind::PermissionDenied {
                    self.log_rejection(addr, &error);
                }
                if is_rejection(&error) {
                    self.note_rejection(addr, &describe(&error));
                }
                return Err(error);
            }
            Err(_) => return Err(io::ErrorKind::TimedOut.into()),
        };
        if *cluster.get_or_init(|| theirs) != theirs {
            return Err(io::Error::other(format!("{addr} belongs to another cluster")));
        }
        Ok(stream)
    }

    fn log_rejection(&self, addr: &str, why: &dyn Display) {
        let mut warned_at = self.last_warnings.lock();
        if warned_at.get(addr).is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            warned_at.insert(addr.to_owned(), Instant::now());
            warn!("cannot connect to {addr}: {why}");
        }
    }

    async fn introduce(
        &self,
        addr: &str,
        cluster: Option<u128>,
        channel: Channel,
    ) -> io::Result<(Box<dyn Stream>, u128)> {
        let mut stream = self.transport.connect(addr, channel.purpose()).await?;
        let hello = Handshake { magic: MAGIC, protocol: PROTOCOL_VERSION, cluster, channel };
        hello.send(&mut stream).await?;
        let welcome: Welcome = frame::receive(&mut stream, MAX_HANDSHAKE_BYTES).await?;
        match welcome.refused {
            None => Ok((stream, welcome.cluster)),
            Some(_) if cluster.is_some_and(|ours| ![ours, Welcome::NO_CLUSTER].contains(&welcome.cluster)) => {
                let why = "it belongs to another cluster";
                self.note_rejection(addr, why);
                self.rejections().other_cluster = Some((Instant::now(), addr.to_owned()));
                self.log_rejection(
                    addr,
                    &format!("{why}; if this node's cluster was bootstrapped again from scratch, restart this node"),
                );
                Err(io::Error::new(io::ErrorKind::ConnectionRefused, format!("{addr}: {why}")))
            }
            Some(why) => {
                self.note_rejection(addr, &why);
                Err(io::Error::new(io::ErrorKind::ConnectionRefused, format!("{addr} rejected the connection: {why}")))
            }
        }
    }
}

/// Reads a caller's handshake and responds to it. After an error, the connection must be dropped.
pub(crate) async fn welcome(
    stream: &mut Box<dyn Stream>,
    from: SocketAddr,
    transport: &dyn Transport,
    cluster: u128,
    host: Host,
) -> io::Result<Channel> {
    let first = frame::read(stream, MAX_HANDSHAKE_BYTES).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    let hello: Handshake = frame::decode(&first)?;
    let release = frame::decode::<(Handshake, String)>(&first).ok().map(|(_, release)| release);
    let refusal = || transport.refusal(from, release.as_deref(), hello.channel.purpose());
    let refused = hello.rejection_reason(cluster, host).or_else(refusal);
    // A server with an external store needs no connection to use that store. It only probes the other servers first,
    // and a probe takes any `Welcome` as acceptance.
    if refused.is_none() || host != Host::Gate || hello != Handshake::of_newcomer() {
        frame::send(stream, &Welcome { cluster, refused: refused.clone() }).await?;
    }
    match refused {
        None => Ok(hello.channel),
        Some(why) => Err(io::Error::new(io::ErrorKind::ConnectionRefused, why)),
    }
}

impl Welcome {
    /// The cluster ID sent by a server that has no cluster yet. A real ID is never zero.
    pub(crate) const NO_CLUSTER: u128 = 0;
}

impl Handshake {
    /// Sends the handshake, followed by the caller's release in the same frame.
    pub(crate) async fn send(&self, stream: &mut Box<dyn Stream>) -> io::Result<()> {
        frame::send(stream, &(self, env!("CARGO_PKG_VERSION"))).await
    }

    /// Returns the handshake of a process that is looking for a cluster.
    pub(crate) fn of_newcomer() -> Handshake {
        Handshake { magic: MAGIC, protocol: PROTOCOL_VERSION, cluster: None, channel: Channel::Store }
    }

    /// Returns one handshake for each kind of connection.
    pub(crate) fn all(cluster: Option<u128>, to: u64) -> Vec<Handshake> {
        let channels = [
            Channel::Raft { to },
            Channel::Snapshot { to },
            Channel::Store,
            Channel::Watch,
            Channel::App,
            Channel::NewData,
        ];
        channels.map(|channel| Handshake { magic: MAGIC, protocol: PROTOCOL_VERSION, cluster, channel }).into()
    }

    pub(crate) fn rejection_reason(&self, cluster: u128, host: Host) -> Option<String> {
        if self.magic != MAGIC {
            return Some("this is a Tenure peer port, but the caller uses another protocol".to_owned());
        }
        if self.protocol != PROTOCOL_VERSION {
            return Some(format!(
                "the caller uses protocol version {}, but this server uses version {PROTOCOL_VERSION}",
                self.protocol
            ));
        }
        if self.cluster.is_some_and(|theirs| theirs != cluster) {
            return Some("this server belongs to another cluster".to_owned());
        }
        match (self.channel, host) {
            (Channel::Raft { to } | Channel::Snapshot { to }, Host::Member(member)) if to != member => {
                Some(format!("this is member {member}, not member {to}"))
            }
            (Channel::Raft { .. } | Channel::Snapshot { .. }, Host::Gate) => {
                Some("this server uses an external store and is not a Raft member".to_owned())
            }
            (Channel::NewData, Host::Member(_)) => {
                Some("this server uses the embedded store, not an external store".to_owned())
            }
            (Channel::Raft { .. } | Channel::Snapshot { .. }, Host::Member(_))
            | (Channel::NewData, Host::Gate)
            | (Channel::Store | Channel::Watch | Channel::App, _) => None,
        }
    }
}

/// Whether a handshake error means that a peer was reached but rejected the connection.
pub(crate) fn is_rejection(error: &io::Error) -> bool {
    match error.kind() {
        // If the operating system reports a permission error, the local firewall blocked the connection. That is not a
        // rejection by the peer.
        io::ErrorKind::PermissionDenied => error.raw_os_error().is_none(),
        io::ErrorKind::InvalidData => true,
        kind => is_closed(kind),
    }
}

fn is_closed(kind: io::ErrorKind) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(kind, UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe)
}

/// Describes a failed handshake for the operator.
pub(crate) fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        kind if is_closed(kind) => "it closed the connection during the handshake".to_owned(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(cluster: Option<u128>, channel: Channel) -> Handshake {
        Handshake { magic: MAGIC, protocol: PROTOCOL_VERSION, cluster, channel }
    }

    #[test]
    fn a_raft_connection_addressed_to_another_member_id_is_rejected() {
        let hello = hello(Some(7), Channel::Raft { to: 2 });
        assert_eq!(hello.rejection_reason(7, Host::Member(2)), None);
        assert!(hello.rejection_reason(7, Host::Member(5)).is_some());
    }

    #[test]
    fn a_server_rejects_connections_meant_for_another_kind_of_store() {
        assert!(hello(Some(7), Channel::Raft { to: 2 }).rejection_reason(7, Host::Gate).is_some());
        assert!(hello(Some(7), Channel::Snapshot { to: 2 }).rejection_reason(7, Host::Gate).is_some());
        assert_eq!(hello(Some(7), Channel::NewData).rejection_reason(7, Host::Gate), None);
        assert!(hello(Some(7), Channel::NewData).rejection_reason(7, Host::Member(2)).is_some());
    }

    #[test]
    fn a_peer_from_another_cluster_is_rejected() {
        assert!(hello(Some(7), Channel::Store).rejection_reason(8, Host::Member(1)).is_some());
        assert_eq!(hello(None, Channel::Store).rejection_reason(8, Host::Member(1)), None);
    }
}
