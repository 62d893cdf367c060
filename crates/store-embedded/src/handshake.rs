//! The first words on a connection: who calls, what for, and whether it is the right cluster.

use std::{
    collections::BTreeMap,
    fmt::Display,
    io,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{runtime::Handle, time::Instant};
use tracing::warn;

use crate::{
    frame::{self, HELLO_MAX},
    probe::{describe, is_rejection},
    transport::{LinkPurpose, Stream, Transport},
};

const MAGIC: [u8; 4] = *b"TNRE";
/// Rises with every change of the messages that an older build would misread.
const PROTOCOL: u16 = 1;
/// How long a caller may take to say what it wants.
pub(crate) const PATIENCE: Duration = Duration::from_secs(2);

/// What a connection is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Channel {
    /// Consensus messages for this member, and no other that may have taken its address.
    Raft { to: u64 },
    /// A snapshot for this member, in pieces.
    Snapshot { to: u64 },
    /// Requests and answers of the store.
    Store,
    /// One watch.
    Watch,
    /// Frames for the application.
    App,
    /// Empty frames: there is more to read in the store that the servers share.
    More,
}

/// Who is called.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Host {
    /// This member, which keeps a part of the store.
    Member(u64),
    /// A server whose store is kept elsewhere.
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
            Channel::More => LinkPurpose::More,
        }
    }
}

/// The cluster that one belongs to: known from the start, or learnt from the first server that
/// answers, and from then on nobody else is listened to.
pub(crate) type SharedClusterId = Arc<OnceLock<u128>>;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Handshake {
    magic: [u8; 4],
    protocol: u16,
    /// The cluster that the caller belongs to; a newcomer knows none yet.
    pub(crate) cluster: Option<u128>,
    pub(crate) channel: Channel,
}

/// The other side's consent, or why not.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Welcome {
    pub(crate) cluster: u128,
    pub(crate) refused: Option<String>,
}

/// Reaches other processes: a transport, and how long it may take.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) deadline: Duration,
    /// Connections live here, whichever task asks for them: a caller's own runtime may be busy, or end.
    pub(crate) runtime: Handle,
    complaints: Complaints,
    rejections: Arc<Mutex<LastRejections>>,
}

/// The latest handshakes that were rejected, each with its time.
#[derive(Debug, Default)]
pub(crate) struct LastRejections {
    /// For any reason, as `address: reason`.
    pub(crate) any: Option<(Instant, String)>,
    /// By a server of another cluster: its address.
    pub(crate) other_cluster: Option<(Instant, String)>,
}

/// Who refuses this process for a reason that does not pass by itself, and when that was told last.
type Complaints = Arc<Mutex<BTreeMap<String, Instant>>>;

/// How often it is told.
const TOLD_EVERY: Duration = Duration::from_secs(60);

impl Dialer {
    /// Connections live on the current runtime.
    pub(crate) fn new(transport: Arc<dyn Transport>, deadline: Duration) -> Dialer {
        let (complaints, rejections) = Default::default();
        Dialer { transport, deadline, runtime: Handle::current(), complaints, rejections }
    }

    pub(crate) fn rejections(&self) -> MutexGuard<'_, LastRejections> {
        self.rejections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note_rejection(&self, addr: &str, why: &str) {
        self.rejections().any = Some((Instant::now(), format!("{addr}: {why}")));
    }

    /// Connects and introduces us.
    pub(crate) async fn dial(
        &self,
        addr: &str,
        cluster: &SharedClusterId,
        channel: Channel,
    ) -> io::Result<Box<dyn Stream>> {
        let introduced = self.introduce(addr, cluster.get().copied(), channel);
        let (stream, theirs) = match tokio::time::timeout(self.deadline, introduced).await {
            Ok(Ok(dialled)) => dialled,
            Ok(Err(error)) => {
                if error.kind() == io::ErrorKind::PermissionDenied {
                    self.complain(addr, &error);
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

    fn complain(&self, addr: &str, why: &dyn Display) {
        let mut told = self.complaints.lock().unwrap_or_else(PoisonError::into_inner);
        if told.get(addr).is_none_or(|at| at.elapsed() >= TOLD_EVERY) {
            told.insert(addr.to_owned(), Instant::now());
            warn!("{addr} cannot be talked to: {why}");
        }
    }

    async fn introduce(
        &self,
        addr: &str,
        cluster: Option<u128>,
        channel: Channel,
    ) -> io::Result<(Box<dyn Stream>, u128)> {
        let mut stream = self.transport.connect(addr, channel.purpose()).await?;
        frame::send(&mut stream, &Handshake { magic: MAGIC, protocol: PROTOCOL, cluster, channel }).await?;
        let welcome: Welcome = frame::receive(&mut stream, HELLO_MAX).await?;
        match welcome.refused {
            None => Ok((stream, welcome.cluster)),
            Some(_) if cluster.is_some_and(|ours| ![ours, Welcome::NO_CLUSTER].contains(&welcome.cluster)) => {
                let why = "it belongs to another cluster";
                self.note_rejection(addr, why);
                self.rejections().other_cluster = Some((Instant::now(), addr.to_owned()));
                self.complain(addr, &format!("{why}; if this process's own was founded anew, start the process again"));
                Err(io::Error::new(io::ErrorKind::ConnectionRefused, format!("{addr}: {why}")))
            }
            Some(why) => {
                self.note_rejection(addr, &why);
                Err(io::Error::new(io::ErrorKind::ConnectionRefused, format!("{addr} refused: {why}")))
            }
        }
    }
}

/// Reads a caller's hello and answers it. An error means that the connection is of no use.
pub(crate) async fn welcome(stream: &mut Box<dyn Stream>, cluster: u128, host: Host) -> io::Result<Channel> {
    let hello: Handshake = frame::receive(stream, HELLO_MAX).await?;
    let refused = hello.objection(cluster, host);
    frame::send(stream, &Welcome { cluster, refused: refused.clone() }).await?;
    match refused {
        None => Ok(hello.channel),
        Some(why) => Err(io::Error::new(io::ErrorKind::ConnectionRefused, why)),
    }
}

impl Welcome {
    /// Where the cluster's id would be: it never is zero.
    pub(crate) const NO_CLUSTER: u128 = 0;
}

impl Handshake {
    /// Of somebody who looks for a cluster.
    pub(crate) fn of_newcomer() -> Handshake {
        Handshake { magic: MAGIC, protocol: PROTOCOL, cluster: None, channel: Channel::Store }
    }

    /// One for each kind of connection.
    pub(crate) fn all(cluster: Option<u128>, to: u64) -> Vec<Handshake> {
        let channels = [
            Channel::Raft { to },
            Channel::Snapshot { to },
            Channel::Store,
            Channel::Watch,
            Channel::App,
            Channel::More,
        ];
        channels.map(|channel| Handshake { magic: MAGIC, protocol: PROTOCOL, cluster, channel }).into()
    }

    pub(crate) fn objection(&self, cluster: u128, host: Host) -> Option<String> {
        if self.magic != MAGIC {
            return Some("this is a Tenure peer port; the caller speaks something else".to_owned());
        }
        if self.protocol != PROTOCOL {
            return Some(format!("the caller speaks protocol {}, this server {PROTOCOL}", self.protocol));
        }
        if self.cluster.is_some_and(|theirs| theirs != cluster) {
            return Some("this server belongs to another cluster".to_owned());
        }
        match (self.channel, host) {
            (Channel::Raft { to } | Channel::Snapshot { to }, Host::Member(member)) if to != member => {
                Some(format!("this is member {member}, not member {to}"))
            }
            (Channel::Raft { .. } | Channel::Snapshot { .. }, Host::Gate) => {
                Some("this server keeps its store elsewhere, and has no vote".to_owned())
            }
            (Channel::More, Host::Member(_)) => Some("this server keeps its own part of the store".to_owned()),
            (Channel::Raft { .. } | Channel::Snapshot { .. }, Host::Member(_))
            | (Channel::More, Host::Gate)
            | (Channel::Store | Channel::Watch | Channel::App, _) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(cluster: Option<u128>, channel: Channel) -> Handshake {
        Handshake { magic: MAGIC, protocol: PROTOCOL, cluster, channel }
    }

    #[test]
    fn a_message_for_a_member_that_is_gone_is_not_taken_by_its_successor() {
        let hello = hello(Some(7), Channel::Raft { to: 2 });
        assert_eq!(hello.objection(7, Host::Member(2)), None);
        assert!(hello.objection(7, Host::Member(5)).is_some());
    }

    #[test]
    fn a_vote_is_not_asked_of_who_has_none() {
        assert!(hello(Some(7), Channel::Raft { to: 2 }).objection(7, Host::Gate).is_some());
        assert!(hello(Some(7), Channel::Snapshot { to: 2 }).objection(7, Host::Gate).is_some());
        assert_eq!(hello(Some(7), Channel::More).objection(7, Host::Gate), None);
        assert!(hello(Some(7), Channel::More).objection(7, Host::Member(2)).is_some());
    }

    #[test]
    fn another_cluster_is_refused_and_a_newcomer_is_not() {
        assert!(hello(Some(7), Channel::Store).objection(8, Host::Member(1)).is_some());
        assert_eq!(hello(None, Channel::Store).objection(8, Host::Member(1)), None);
    }
}
