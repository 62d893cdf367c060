//! The released format of Raft's requests and responses, with conversions from and to openraft's types. As in
//! [`format`](mod@super::format), the order of the fields and variants is the format.
//!
//! The conversions name every field of openraft's types, so that a field that a later version adds is a compile error.

use openraft::raft as library;
use serde::{Deserialize, Serialize};

use super::{
    Types,
    format::{Entry, InvalidMembership, LogId, Vote},
};

/// Replicates log entries. A request without entries is a heartbeat.
#[derive(Serialize, Deserialize)]
pub(crate) struct AppendRequest {
    vote: Vote,
    /// The entry before the first of `entries`, which the follower must already have.
    previous: Option<LogId>,
    entries: Vec<Entry>,
    committed: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// The follower has stored all entries of the request.
    Success,
    /// The follower has stored the entries up to this one. No release sends this variant, but every release accepts it.
    PartialSuccess(Option<LogId>),
    /// The follower does not have the request's `previous` entry.
    Conflict,
    HigherVote(Vote),
}

/// Requests a vote or a pre-vote.
#[derive(Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    vote: Vote,
    last: Option<LogId>,
    /// Whether the candidate takes over from the leader, so that voters need not wait for the leader's lease to expire.
    is_transfer: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct VoteResponse {
    vote: Vote,
    is_granted: bool,
    last: Option<LogId>,
}

/// Announces that the leader hands over to the member `to`, which must have the log up to `last`.
#[derive(Serialize, Deserialize)]
pub(crate) struct TransferRequest {
    from: Vote,
    to: u64,
    last: Option<LogId>,
}

/// The reason why the successor does not take over.
#[derive(Serialize, Deserialize)]
pub(crate) enum TransferError {
    VoteChanged { expected: Vote, actual: Vote },
    LogNotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotResponse {
    vote: Vote,
}

impl From<library::AppendEntriesRequest<Types>> for AppendRequest {
    fn from(request: library::AppendEntriesRequest<Types>) -> AppendRequest {
        let library::AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = request;
        AppendRequest {
            vote: vote.into(),
            previous: prev_log_id.map(Into::into),
            entries: entries.into_iter().map(Into::into).collect(),
            committed: leader_commit.map(Into::into),
        }
    }
}

impl TryFrom<AppendRequest> for library::AppendEntriesRequest<Types> {
    type Error = InvalidMembership;

    fn try_from(AppendRequest { vote, previous, entries, committed }: AppendRequest) -> Result<Self, Self::Error> {
        Ok(Self {
            vote: vote.into(),
            prev_log_id: previous.map(Into::into),
            entries: entries.into_iter().map(super::Entry::try_from).collect::<Result<_, _>>()?,
            leader_commit: committed.map(Into::into),
        })
    }
}

impl From<library::AppendResult<Types>> for AppendResponse {
    fn from(result: library::AppendResult<Types>) -> AppendResponse {
        match result {
            // A follower accepts either all entries of a request or none.
            Ok(_) => AppendResponse::Success,
            // The format has no room for the hint, so the leader finds the common entries by binary search.
            Err(library::AppendError::Conflict { log_id: _, hint: _ }) => AppendResponse::Conflict,
            Err(library::AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote.into()),
        }
    }
}

impl AppendResponse {
    /// Interprets this as the response to a request whose entries come after `previous` and end with `last`. Returns
    /// `None` if that request cannot have this response.
    pub(crate) fn into_result(
        self,
        previous: Option<super::LogId>,
        last: Option<super::LogId>,
    ) -> Option<library::AppendResult<Types>> {
        match self {
            AppendResponse::Success => Some(Ok(last)),
            AppendResponse::PartialSuccess(stored) => {
                let stored = stored.map(super::LogId::from);
                (previous..=last).contains(&stored).then_some(Ok(stored))
            }
            AppendResponse::Conflict => Some(Err(library::AppendError::Conflict { log_id: previous?, hint: None })),
            AppendResponse::HigherVote(vote) => Some(Err(library::AppendError::HigherVote(vote.into()))),
        }
    }
}

impl From<library::VoteRequest<Types>> for VoteRequest {
    fn from(request: library::VoteRequest<Types>) -> VoteRequest {
        let library::VoteRequest { vote, last_log_id, leadership_transfer_from: from } = request;
        VoteRequest { vote: vote.into(), last: last_log_id.map(Into::into), is_transfer: from.is_some() }
    }
}

impl VoteRequest {
    /// Converts the request for a voter whose own vote is `own_vote`.
    ///
    /// openraft ignores a leader's lease only if that same leader has started the transfer. The format does not name
    /// the leader, so every transfer counts as one from the leader that the voter follows. A delayed request can then
    /// cause an unnecessary election, but no stale read, because reads never rely on the leader's lease.
    pub(crate) fn received_by(self, own_vote: super::Vote) -> library::VoteRequest<Types> {
        library::VoteRequest {
            vote: self.vote.into(),
            last_log_id: self.last.map(Into::into),
            leadership_transfer_from: self.is_transfer.then_some(own_vote),
        }
    }
}

impl From<library::VoteResponse<Types>> for VoteResponse {
    fn from(library::VoteResponse { vote, vote_granted, last_log_id }: library::VoteResponse<Types>) -> VoteResponse {
        VoteResponse { vote: vote.into(), is_granted: vote_granted, last: last_log_id.map(Into::into) }
    }
}

impl From<VoteResponse> for library::VoteResponse<Types> {
    fn from(VoteResponse { vote, is_granted, last }: VoteResponse) -> Self {
        Self { vote: vote.into(), vote_granted: is_granted, last_log_id: last.map(Into::into) }
    }
}

impl From<library::TransferLeaderRequest<Types>> for TransferRequest {
    fn from(request: library::TransferLeaderRequest<Types>) -> TransferRequest {
        let last = request.last_log_id().copied().map(Into::into);
        TransferRequest { from: (*request.from_leader()).into(), to: *request.to_node_id(), last }
    }
}

impl From<TransferRequest> for library::TransferLeaderRequest<Types> {
    fn from(TransferRequest { from, to, last }: TransferRequest) -> Self {
        Self::new(from.into(), to, last.map(Into::into))
    }
}

impl From<library::TransferLeaderError<Types>> for TransferError {
    fn from(error: library::TransferLeaderError<Types>) -> TransferError {
        match error {
            library::TransferLeaderError::VoteChanged { expected, actual } => {
                TransferError::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            library::TransferLeaderError::LogNotFlushed { expected, actual } => {
                TransferError::LogNotFlushed { expected: expected.map(Into::into), actual: actual.map(Into::into) }
            }
        }
    }
}

impl From<TransferError> for library::TransferLeaderError<Types> {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::VoteChanged { expected, actual } => {
                Self::VoteChanged { expected: expected.into(), actual: actual.into() }
            }
            TransferError::LogNotFlushed { expected, actual } => {
                Self::LogNotFlushed { expected: expected.map(Into::into), actual: actual.map(Into::into) }
            }
        }
    }
}

impl From<library::SnapshotResponse<Types>> for SnapshotResponse {
    fn from(library::SnapshotResponse { vote }: library::SnapshotResponse<Types>) -> SnapshotResponse {
        SnapshotResponse { vote: vote.into() }
    }
}

impl From<SnapshotResponse> for library::SnapshotResponse<Types> {
    fn from(SnapshotResponse { vote }: SnapshotResponse) -> Self {
        Self { vote: vote.into() }
    }
}
