//! The messages exchanged between store clients and servers, and between servers.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tenure_store::{Committed, Entry, Key, LeaseId, Renewal, Revision, Txn, Unavailable};

use crate::{
    raft::{
        format::{LogId, SnapshotMeta, Vote},
        messages::{
            AppendRequest, AppendResponse, SnapshotResponse, TransferError, TransferRequest, VoteRequest, VoteResponse,
        },
    },
    rpc::Body,
    status::EngineStatus,
};

/// A Raft request. Raft traffic uses its own connections.
#[derive(Serialize, Deserialize)]
pub(crate) enum RaftRequest {
    Append(AppendRequest),
    Vote(VoteRequest),
    PreVote(VoteRequest),
    Transfer(TransferRequest),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum RaftResponse {
    Append(AppendResponse),
    Vote(VoteResponse),
    Transfer(Result<(), TransferError>),
    Failed(String),
}

/// Announces a snapshot. The snapshot's bytes follow in frames, and then the receiver responds.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotRequest {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) len: u64,
}

pub(crate) type SnapshotResult = Result<SnapshotResponse, String>;

/// A store request, plus a flag that says whether another server forwarded it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RequestEnvelope {
    /// Whether another server forwarded the request, in which case it must not be forwarded again.
    pub(crate) relayed: bool,
    pub(crate) request: Request,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Read(Vec<Key>),
    Commit(Txn),
    Grant(Duration),
    KeepAlive(LeaseId),
    Revoke(LeaseId),
    /// Requests the Raft read index, which is a log ID. A server that has applied the log up to that ID sees every
    /// commit that was acknowledged before this request.
    ReadIndex,
    Join {
        name: String,
        addr: String,
    },
    Move {
        member: u64,
        name: String,
        addr: String,
    },
    Remove {
        member: u64,
    },
    Status,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// One piece of a large read result. More pieces follow.
    Piece(Vec<Entry>),
    /// A read result, or its last piece.
    Snapshot {
        at: Revision,
        entries: Vec<Entry>,
    },
    Committed(Committed),
    Granted(LeaseId),
    Renewed(Renewal),
    ReadIndex(LogId),
    Joined {
        cluster: u128,
        member: u64,
    },
    Done,
    Status(Box<EngineStatus>),
    /// The request was not executed, because this server is not the leader. `leader` is the leader's address, if known.
    NotLeader {
        leader: Option<String>,
    },
    /// The request was not executed, but a retry may succeed.
    Unavailable(String),
    /// The request was not executed, and a retry will not help.
    Refused(String),
    /// The request may or may not have been executed.
    Unknown(String),
}

/// The request that opens a watch. Each watch has its own connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct WatchRequest {
    pub(crate) prefixes: Vec<Key>,
    pub(crate) from: Option<Revision>,
}

/// The response to a [`WatchRequest`]. Frames of changes follow it, and an empty frame is a heartbeat.
pub(crate) type WatchResponse = Result<(), String>;

/// Maximum number of entries in one piece of a large read result.
const MAX_PIECE_ENTRIES: usize = 4096;
const MAX_PIECE_BYTES: usize = 1024 * 1024;

impl Request {
    /// Whether the request is idempotent, and so safe to retry.
    pub(crate) fn is_idempotent(&self) -> bool {
        match self {
            Request::Read(_) | Request::KeepAlive(_) | Request::ReadIndex | Request::Status => true,
            Request::Commit(_)
            | Request::Grant(_)
            | Request::Revoke(_)
            | Request::Join { .. }
            | Request::Move { .. }
            | Request::Remove { .. } => false,
        }
    }
}

impl Response {
    /// Interprets this as the response to a commit or a revoke.
    pub(crate) fn committed(self) -> Committed {
        match self {
            Response::Committed(committed) => committed,
            Response::Unknown(why) => Committed::Unknown(why),
            Response::Unavailable(why) | Response::Refused(why) => Committed::Unavailable(Unavailable { why }),
            Response::NotLeader { .. } => Committed::Unavailable(Unavailable { why: self.unexpected() }),
            other => Committed::Unknown(other.unexpected()),
        }
    }

    /// Interprets this as the response to a lease grant.
    pub(crate) fn granted(self) -> Result<LeaseId, Unavailable> {
        match self {
            Response::Granted(lease) => Ok(lease),
            other => Err(Unavailable { why: other.unexpected() }),
        }
    }

    /// Interprets this as the response to a lease renewal.
    pub(crate) fn renewed(self) -> Result<Renewal, Unavailable> {
        match self {
            Response::Renewed(renewal) => Ok(renewal),
            other => Err(Unavailable { why: other.unexpected() }),
        }
    }

    /// Returns the error message for a caller that expected a different kind of response.
    pub(crate) fn unexpected(&self) -> String {
        let name = match self {
            Response::Piece(_) | Response::Snapshot { .. } => "a snapshot",
            Response::Committed(_) => "a commit result",
            Response::Granted(_) => "a lease grant",
            Response::Renewed(_) => "a lease renewal",
            Response::ReadIndex(_) => "a read index",
            Response::Joined { .. } => "a join confirmation",
            Response::Done => "done",
            Response::Status(_) => "a status",
            Response::NotLeader { .. } => return "the store has no known leader".to_owned(),
            Response::Unavailable(why) | Response::Refused(why) | Response::Unknown(why) => return why.clone(),
        };
        format!("received a response of the wrong type for the request ({name})")
    }
}

impl Body for Response {
    fn split(self) -> Vec<Response> {
        let Response::Snapshot { at, entries } = self else { return vec![self] };
        let mut pieces = Vec::new();
        let (mut piece, mut bytes) = (Vec::new(), 0);
        for entry in entries {
            bytes += entry.key.len() + entry.value.len();
            piece.push(entry);
            if piece.len() >= MAX_PIECE_ENTRIES || bytes >= MAX_PIECE_BYTES {
                pieces.push(Response::Piece(std::mem::take(&mut piece)));
                bytes = 0;
            }
        }
        pieces.push(Response::Snapshot { at, entries: piece });
        pieces
    }

    fn is_piece(&self) -> bool {
        matches!(self, Response::Piece(_))
    }

    fn join(pieces: Vec<Response>, last: Response) -> Response {
        let Response::Snapshot { at, entries: rest } = last else { return last };
        let mut entries = Vec::new();
        for piece in pieces {
            if let Response::Piece(more) = piece {
                entries.extend(more);
            }
        }
        entries.extend(rest);
        Response::Snapshot { at, entries }
    }
}

impl Body for RaftResponse {}
