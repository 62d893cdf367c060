//! The Raft network layer: carries openraft's messages between servers.
//!
//! Heartbeats, log entries and snapshots use separate connections, so that a large entry never delays a heartbeat.

use std::{future::Future, io, sync::Arc, time::Duration};

use openraft::{
    OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    async_runtime::watch::WatchReceiver as _,
    errors::{NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
        VoteRequest, VoteResponse,
    },
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::{
    core::survey::Survey,
    frame::{self, MAX_HANDSHAKE_BYTES},
    handshake::{Channel, Dialer, SharedClusterId},
    log::WriterMode,
    raft::{Member, SnapshotMeta, Types, Vote},
    rpc::{HEARTBEAT_INTERVAL, Rpc, RpcError},
    snapshot::{SnapshotFile, Snapshots},
    state_machine::{Raft, Shared},
    timing::RaftTiming,
    transport::Stream,
    wire::{RaftRequest, RaftResponse, SnapshotRequest, SnapshotResult},
};

type RpcResult<T> = Result<T, RPCError<Types>>;
type Snapshot = openraft::alias::SnapshotOf<Types, SnapshotFile>;

const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// Maximum time for a follower to install a snapshot. This covers reading, verifying and renaming the file, and
/// replacing the follower's state.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The network factory. openraft uses it to create a [`Peer`] for each member and purpose.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) dialer: Dialer,
    pub(crate) cluster: SharedClusterId,
    pub(crate) shared: Arc<Shared>,
    pub(crate) survey: Arc<Survey>,
    pub(crate) timing: RaftTiming,
    /// Whether snapshot files are read on a separate thread or, in simulations, inline.
    pub(crate) mode: WriterMode,
}

/// The Raft client for one other server.
pub(crate) struct Peer {
    peers: Peers,
    target: u64,
    node: Member,
    rpc: Rpc<RaftRequest, RaftResponse>,
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &Member) -> Peer {
        let (peers, known) = (self.clone(), node.clone());
        let rpc = Rpc::new(
            self.dialer.clone(),
            move || peers.address(target, &known),
            self.cluster.clone(),
            Channel::Raft { to: target },
            self.timing.rpc,
        );
        Peer { peers: self.clone(), target, node: node.clone(), rpc }
    }
}

impl Peers {
    /// Returns the member's current address, which may have changed since the first connection.
    fn address(&self, target: u64, known: &Member) -> String {
        let recorded =
            self.shared.with_applied(|applied| applied.membership.get_node(&target).unwrap_or(known).addr.clone());
        self.survey.address(target, recorded)
    }
}

impl Peer {
    async fn request(&self, request: RaftRequest, timeout: Duration) -> RpcResult<RaftResponse> {
        match self.rpc.call(request, timeout).await {
            Ok(RaftResponse::Failed(why)) => Err(NetworkError::from_string(why).into()),
            Ok(reply) => Ok(reply),
            Err(RpcError::NotSent(why)) => Err(Unreachable::from_string(why).into()),
            Err(RpcError::Lost(why)) => Err(NetworkError::from_string(why).into()),
        }
    }

    async fn send_snapshot(&self, vote: Vote, snapshot: Snapshot) -> io::Result<SnapshotResult> {
        let addr = self.peers.address(self.target, &self.node);
        let channel = Channel::Snapshot { to: self.target };
        let mut stream = self.peers.dialer.dial(&addr, &self.peers.cluster, channel).await?;
        let Snapshot { meta, snapshot: SnapshotFile { file, len, .. } } = snapshot;
        frame::send(&mut stream, &SnapshotRequest { vote: vote.into(), meta: meta.into(), len }).await?;
        let mut at = 0;
        while at < len {
            let file = Arc::clone(&file);
            let size = SNAPSHOT_CHUNK_BYTES.min((len - at) as usize);
            let read = move || {
                let mut piece = vec![0; size];
                file.read_at(&mut piece, at)?;
                Ok(piece)
            };
            let piece = self.peers.mode.run(read).await?;
            at += size as u64;
            with_timeout(self.peers.timing.rpc, stream.write_all(&frame::wrap(&piece)?)).await?;
        }
        stream.flush().await?;
        with_timeout(INSTALL_TIMEOUT, read_snapshot_response(&mut stream, self.peers.timing.rpc)).await
    }
}

/// Waits for the response to a snapshot. Fails if neither a response nor a heartbeat arrives within `silence`.
async fn read_snapshot_response(stream: &mut Box<dyn Stream>, silence: Duration) -> io::Result<SnapshotResult> {
    loop {
        let message = with_timeout(silence, frame::read(stream, MAX_HANDSHAKE_BYTES))
            .await?
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        if !message.is_empty() {
            return frame::decode(&message);
        }
    }
}

async fn with_timeout<T>(timeout: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn mismatched_response<T>() -> RpcResult<T> {
    Err(NetworkError::from_string("the response does not match the request").into())
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        // openraft suggests the heartbeat interval, which is too short for a follower that must write to its disk before
        // it responds. openraft also accepts a late response to a heartbeat.
        let timeout = option.hard_ttl().max(self.peers.timing.rpc);
        let (previous, last) = (rpc.prev_log_id, rpc.last_log_id());
        match self.request(RaftRequest::Append(rpc.into()), timeout).await? {
            RaftResponse::Append(reply) => reply.into_result(previous, last).map_or_else(mismatched_response, Ok),
            _ => mismatched_response(),
        }
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> RpcResult<VoteResponse<Types>> {
        match self.request(RaftRequest::Vote(rpc.into()), option.hard_ttl()).await? {
            RaftResponse::Vote(reply) => Ok(reply.into()),
            _ => mismatched_response(),
        }
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> RpcResult<VoteResponse<Types>> {
        match self.request(RaftRequest::PreVote(rpc.into()), option.hard_ttl()).await? {
            RaftResponse::Vote(reply) => Ok(reply.into()),
            _ => mismatched_response(),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, snapshot) => match sent {
                Ok(Ok(response)) => Ok(response.into()),
                Ok(Err(why)) => Err(StreamingError::Network(NetworkError::from_string(why))),
                Err(e) => Err(StreamingError::Unreachable(Unreachable::new(&e))),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        match self.request(RaftRequest::Transfer(request.into()), option.hard_ttl()).await? {
            RaftResponse::Transfer(reply) => Ok(reply.map_err(Into::into)),
            _ => mismatched_response(),
        }
    }
}

/// Handles one incoming Raft message.
///
/// openraft confirms a heartbeat even if the disk hangs. The leader would then count this server towards its quorum, and
/// would never give its vote to a learner. So nothing is confirmed while `is_disk_hung`.
pub(crate) async fn reply(raft: Raft, request: RaftRequest, is_disk_hung: bool) -> RaftResponse {
    let own_vote = || raft.metrics().borrow_watched().vote;
    let response = match request {
        RaftRequest::Append(request) => match request.try_into() {
            Ok(request) => raft.append_entries(request).await.map(|reply| RaftResponse::Append(reply.into())),
            Err(e) => return RaftResponse::Failed(format!("cannot append the entries: {e}")),
        },
        RaftRequest::Vote(request) => {
            raft.vote(request.received_by(own_vote())).await.map(|reply| RaftResponse::Vote(reply.into()))
        }
        RaftRequest::PreVote(request) => {
            raft.pre_vote(request.received_by(own_vote())).await.map(|reply| RaftResponse::Vote(reply.into()))
        }
        RaftRequest::Transfer(request) => {
            let reply = raft.handle_transfer_leader(request.into()).await;
            reply.map(|reply| RaftResponse::Transfer(reply.map_err(Into::into))).map_err(RaftError::Fatal)
        }
    };
    match response {
        Ok(RaftResponse::Append(_)) if is_disk_hung => RaftResponse::Failed("the server's disk hangs".to_owned()),
        Ok(response) => response,
        Err(e) => RaftResponse::Failed(e.to_string()),
    }
}

/// Receives a snapshot from a connection and installs it.
pub(crate) async fn receive_snapshot(
    mut stream: Box<dyn Stream>,
    raft: Raft,
    snapshots: Arc<Snapshots>,
    timing: RaftTiming,
) -> io::Result<()> {
    let SnapshotRequest { vote, meta, len } =
        with_timeout(timing.rpc, frame::receive(&mut stream, frame::MAX_FRAME_BYTES)).await?;
    let meta = SnapshotMeta::try_from(meta).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    let incoming = Arc::clone(&snapshots);
    let mode = snapshots.mode();
    let received = mode.run(move || incoming.receive()).await?;
    let (mut from, mut to) = tokio::io::split(stream);
    let work = async {
        if let Err(e) = write_pieces(&mut from, &received, len, (timing, mode)).await {
            snapshots.discard(&received.path);
            return Err(e);
        }
        let snapshot = Snapshot { meta, snapshot: SnapshotFile { len, ..received.clone() } };
        Ok(raft.install_full_snapshot(vote.into(), snapshot).await.map(Into::into).map_err(|e| e.to_string()))
    };
    let reply: SnapshotResult = with_heartbeats(&mut to, work).await?;
    frame::send(&mut to, &reply).await
}

/// Runs `work`, the installation of a snapshot, while sending periodic heartbeats to the leader. The leader sends this
/// member no log entries until the snapshot is installed. Without heartbeats, the leader could not tell a slow
/// installation from a member that has lost power.
async fn with_heartbeats<T>(
    to: &mut (impl AsyncWrite + Unpin),
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(HEARTBEAT_INTERVAL, &mut work).await {
            Ok(done) => return done,
            Err(_) => {
                to.write_all(&frame::wrap(&[])?).await?;
                to.flush().await?;
            }
        }
    }
}

async fn write_pieces(
    from: &mut (impl AsyncRead + Unpin),
    received: &SnapshotFile,
    len: u64,
    (timing, mode): (RaftTiming, WriterMode),
) -> io::Result<()> {
    let mut at = 0;
    while at < len {
        let piece = with_timeout(timing.rpc * 4, frame::read(from, SNAPSHOT_CHUNK_BYTES))
            .await?
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        if piece.is_empty() || piece.len() as u64 > len - at {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let (file, size) = (Arc::clone(&received.file), piece.len() as u64);
        mode.run(move || file.write_at(&piece, at)).await?;
        at += size;
    }
    Ok(())
}
