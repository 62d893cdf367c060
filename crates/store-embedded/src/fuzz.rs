//! Entry points for fuzzing only. They expose the decoders for disk and network data as plain functions over bytes. The
//! decoded types are private, so the functions return the values re-encoded.

use std::io;

use futures_util::FutureExt;
use openraft::entry::RaftEntry;
use serde::{Serialize, de::DeserializeOwned};
use tenure_store::state::{Command, StoreState};

use crate::{
    checksum::{seal, seal_payload, unseal},
    data_dir::Stamp,
    frame,
    handshake::{Handshake, Host, Welcome},
    log::disk::{COMMITTED, PURGED, VOTE, seal_entry, seal_meta, unseal_entry},
    raft::{Entry, LogId, Proposal, Types, Vote, format},
    rpc::{Body, Numbered},
    snapshot::{self, Content},
    wire::{
        RaftRequest, RaftResponse, Request, RequestEnvelope, Response, SnapshotRequest, SnapshotResult, WatchRequest,
        WatchResponse,
    },
};

/// Reads frames from `wire` until its end or the first error.
pub fn frames(mut wire: &[u8], max: usize) -> (Vec<Vec<u8>>, io::Result<()>) {
    let mut frames = Vec::new();
    loop {
        // Reading from a slice never blocks, so the future completes on the first poll.
        match frame::read(&mut wire, max).now_or_never() {
            Some(Ok(Some(frame))) => frames.push(frame),
            Some(Ok(None)) => return (frames, Ok(())),
            Some(Err(error)) => return (frames, Err(error)),
            None => return (frames, Err(io::ErrorKind::WouldBlock.into())),
        }
    }
}

/// Wraps bytes in a frame.
///
/// # Errors
/// Fails if the bytes exceed the maximum frame size.
pub fn frame(bytes: &[u8]) -> io::Result<Vec<u8>> {
    frame::wrap(bytes)
}

/// Returns the reason why a server would reject the handshake frame `first`, or `None` if the server would accept it.
/// `cluster` and `member` are the server's cluster ID and member ID.
///
/// # Errors
/// Fails if the frame is not a handshake.
pub fn rejection_reason(first: &[u8], cluster: u128, member: u64) -> io::Result<Option<String>> {
    frame::decode::<Handshake>(first).map(|hello| hello.rejection_reason(cluster, Host::Member(member)))
}

/// Decodes a handshake and encodes it again. Returns `None` if the frame is not a handshake.
pub fn reencode_handshake(first: &[u8]) -> Option<Vec<u8>> {
    frame::decode::<Handshake>(first).ok().map(|hello| encoded(&hello))
}

/// Returns an encoded handshake for each kind of connection.
pub fn hellos(cluster: Option<u128>, member: u64) -> Vec<Vec<u8>> {
    Handshake::all(cluster, member).iter().map(encoded).collect()
}

/// Number of message kinds that [`message`] can decode.
pub const MESSAGE_KINDS: usize = 10;

/// Decodes a message of one of the [`MESSAGE_KINDS`], or returns `None` if it is invalid. Returns the encodings after one and
/// after two round trips, which must be equal.
pub fn message(kind: usize, bytes: &[u8]) -> Option<[Vec<u8>; 2]> {
    match kind {
        0 => twice::<Numbered<RaftRequest>>(bytes),
        1 => twice::<Numbered<RaftResponse>>(bytes),
        2 => twice::<SnapshotRequest>(bytes),
        3 => twice::<SnapshotResult>(bytes),
        4 => twice::<Numbered<RequestEnvelope>>(bytes),
        5 => twice::<Numbered<Response>>(bytes),
        6 => twice::<WatchRequest>(bytes),
        7 => twice::<WatchResponse>(bytes),
        8 => twice::<Vec<tenure_store::Change>>(bytes),
        _ => twice::<Welcome>(bytes),
    }
}

/// Splits a store response into messages and joins them again. Returns the encodings of the original and of the result.
pub fn response_in_pieces(bytes: &[u8]) -> Option<[Vec<u8>; 2]> {
    let response = postcard::from_bytes::<Response>(bytes).ok()?;
    let original = encoded(&response);
    if response.is_piece() {
        return None;
    }
    let mut pieces = response.split();
    let last = pieces.pop()?;
    Some([original, encoded(&Response::join(pieces, last))])
}

/// Returns sample messages, each with its kind, for the kinds that are easy to construct.
pub fn messages() -> Vec<(usize, Vec<u8>)> {
    let entry = tenure_store::Entry {
        key: "flow/a".into(),
        value: b"1 {}".to_vec().into(),
        created: tenure_store::Revision(3),
        modified: tenure_store::Revision(7),
        lease: Some(tenure_store::LeaseId(1)),
    };
    let encode_request = |request| encoded(&Numbered { number: 7, body: RequestEnvelope { relayed: false, request } });
    let response = |body| encoded(&Numbered { number: 7, body });
    let txn = tenure_store::Txn::new().guard(tenure_store::Guard::Absent("a".into())).put("a", vec![1_u8]).delete("b");
    let at = tenure_store::Revision(7);
    let vote = openraft::raft::VoteRequest::<Types>::new(Vote::new(3, 1), Some(log_id(9)));
    let append = openraft::raft::AppendEntriesRequest::<Types> {
        vote: Vote::new_committed(3, 1),
        prev_log_id: Some(log_id(8)),
        entries: vec![entry_of(9, Command::Txn(txn.clone())), entry_of(10, Command::Grant { ttl_ms: 5000 })],
        leader_commit: Some(log_id(8)),
    };
    vec![
        (0, encoded(&Numbered { number: 1, body: RaftRequest::Vote(vote.into()) })),
        (0, encoded(&Numbered { number: 2, body: RaftRequest::Append(append.into()) })),
        (1, encoded(&Numbered { number: 2, body: RaftResponse::Failed("full".to_owned()) })),
        (3, encoded::<SnapshotResult>(&Err("no".to_owned()))),
        (4, encode_request(Request::Commit(txn))),
        (4, encode_request(Request::Read(vec!["flow/".into()]))),
        (4, encode_request(Request::Join { name: "n1".to_owned(), addr: "h:1".to_owned() })),
        (5, response(Response::Snapshot { at, entries: vec![entry.clone(), entry.clone()] })),
        (5, response(Response::NotLeader { leader: Some("h:1".to_owned()) })),
        (6, encoded(&WatchRequest { prefixes: vec!["inbox/n1/".into()], from: Some(at) })),
        (7, encoded::<WatchResponse>(&Ok(()))),
        (8, encoded(&vec![tenure_store::Change::Put(entry), tenure_store::Change::Gone("a".into(), at)])),
        (9, encoded(&Welcome { cluster: 7, refused: Some("no".to_owned()) })),
    ]
}

/// A record or a snapshot is corrupt, or cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct CorruptData(String);

/// Decodes the log record stored at `index`, and encodes it again.
///
/// # Errors
/// Fails if the record is corrupt or cannot be decoded.
pub fn log_record(index: u64, record: &[u8]) -> Result<Vec<u8>, CorruptData> {
    unseal_entry(index, record).map(|entry| seal(&index.to_le_bytes(), &format::Entry::from(entry))).map_err(corrupt)
}

/// Decodes a record from the log's metadata table, and encodes it again. `key_index` selects the record's key from
/// [`META_KEYS`].
///
/// # Errors
/// Fails if the record is corrupt or cannot be decoded.
pub fn meta_record(key_index: usize, record: &[u8]) -> Result<Vec<u8>, CorruptData> {
    let place = META_KEYS[key_index % META_KEYS.len()];
    let again = match key_index % META_KEYS.len() {
        0 => unseal::<format::Vote>(place.as_bytes(), record).map(|value| seal_meta(place, &value)),
        1 => unseal::<format::LogId>(place.as_bytes(), record).map(|value| seal_meta(place, &value)),
        2 => unseal::<Option<format::LogId>>(place.as_bytes(), record).map(|value| seal_meta(place, &value)),
        _ => unseal::<Stamp>(place.as_bytes(), record).map(|value| seal_meta(place, &value)),
    };
    again.map_err(corrupt)
}

/// The keys of the log's metadata table.
pub const META_KEYS: [&str; 4] = [VOTE, PURGED, COMMITTED, "stamp"];

/// Encodes a command as the log record for `index`.
pub fn sealed(index: u64, command: Command) -> Vec<u8> {
    seal_entry(&entry_of(index, command))
}

/// Adds a valid checksum to an arbitrary payload, so that fuzzed input passes the checksum test and reaches the
/// decoder. `place` identifies where the record will be stored.
pub fn with_valid_checksum(place: &[u8], payload: &[u8]) -> Vec<u8> {
    seal_payload(place, payload)
}

/// Encodes a state as a snapshot file.
pub fn snapshot(index: u64, state: StoreState) -> Vec<u8> {
    let content = Content { last: log_id(index), membership: snapshot::no_membership(), state };
    snapshot::encode(&content).unwrap_or_default().concat()
}

/// Decodes a snapshot. Returns its state and the re-encoded snapshot.
///
/// # Errors
/// Fails if the snapshot is corrupt or cannot be decoded.
pub fn read_snapshot(bytes: &[u8]) -> Result<(StoreState, Vec<u8>), CorruptData> {
    let content = snapshot::decode(bytes).map_err(corrupt)?;
    let again = snapshot::encode(&content).map_err(corrupt)?.concat();
    Ok((content.state, again))
}

fn log_id(index: u64) -> LogId {
    LogId::new(*Vote::new_committed(3, 1).leader_id(), index)
}

fn entry_of(index: u64, command: Command) -> Entry {
    Entry::new(log_id(index), openraft::EntryPayload::Normal(Proposal::from(command)))
}

fn encoded<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).unwrap_or_default()
}

fn twice<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<[Vec<u8>; 2]> {
    let once = encoded(&frame::decode::<T>(bytes).ok()?);
    let again = frame::decode::<T>(&once).map(|value| encoded(&value)).unwrap_or_default();
    Some([once, again])
}

fn corrupt(why: impl ToString) -> CorruptData {
    CorruptData(why.to_string())
}
