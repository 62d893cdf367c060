//! Tests that Raft's values and messages have the bytes of releases 0.1.0 to 0.4.0, which serialised the types of
//! openraft 0.10.0-alpha.37. The expected bytes are what those types produce. Never change them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

use openraft::{
    EntryPayload,
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse, TransferLeaderError,
        TransferLeaderRequest, VoteRequest, VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};
use tenure_store::{
    LeaseId, Txn,
    state::{Command, StoreState},
};

use crate::{
    checksum::seal_payload,
    log::disk::{seal_entry, unseal_entry},
    raft::{Entry, Leadership, LogId, Member, Membership, Proposal, SnapshotMeta, Types, Vote, format, messages},
    snapshot::{self, Content},
    wire::{RaftRequest, RaftResponse, Response, SnapshotRequest, SnapshotResult},
};

/// The bytes of [`leader`], [`candidate`], [`id`] with the indexes 200 and 7, and [`joint`].
const LEADER: &str = "ac02 02 01";
const CANDIDATE: &str = "ad02 05 00";
const ID_200: &str = "03 01 c801";
const ID_7: &str = "03 01 07";
const JOINT: &str = "02 0101 020102  03 01 0161 03683a31 02 0162 03683a32 04 0163 03683a34";

fn leader() -> Vote {
    Vote::new_committed(300, 2)
}

fn candidate() -> Vote {
    Vote::new(301, 5)
}

fn id(index: u64) -> LogId {
    LogId::new(Leadership { term: 3, node_id: 1 }, index)
}

/// Returns a membership that changes from one voter to two, and has a learner.
fn joint() -> openraft::Membership<u64, Member> {
    let member = |(id, name): (u64, &str)| (id, Member { name: name.to_owned(), addr: format!("h:{id}") });
    let members = BTreeMap::from([(1, "a"), (2, "b"), (4, "c")].map(member));
    openraft::Membership::new(vec![BTreeSet::from([1]), BTreeSet::from([1, 2])], members).unwrap()
}

fn meta() -> SnapshotMeta {
    SnapshotMeta { last_log_id: Some(id(200)), last_membership: Membership::new(Some(id(7)), joint()) }
}

/// Returns an entry of each kind, with its bytes.
fn entries() -> Vec<(Entry, String)> {
    let expiry = Proposal { command: Command::Revoke(LeaseId(9)), measured_by: Some(leader().leader_id) };
    let payloads = [
        (EntryPayload::Blank, "00".to_owned()),
        (EntryPayload::Normal(Command::Txn(Txn::new()).into()), "01 00 00 00 00".to_owned()),
        (EntryPayload::Normal(Command::Grant { ttl_ms: 5000 }.into()), "01 01 8827 00".to_owned()),
        (EntryPayload::Normal(expiry), "01 02 09 01 ac02 02".to_owned()),
        (EntryPayload::Normal(Command::AllocateId.into()), "01 03 00".to_owned()),
        (EntryPayload::Membership(joint()), format!("02 {JOINT}")),
    ];
    payloads.map(|(payload, hex)| (Entry { log_id: id(200), payload }, format!("{ID_200} {hex}"))).into()
}

fn bytes(hex: &str) -> Vec<u8> {
    let hex = hex.replace(' ', "");
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

fn decoded<T: DeserializeOwned>(hex: &str) -> T {
    let bytes = bytes(hex);
    let (value, rest) = postcard::take_from_bytes(&bytes).unwrap();
    assert!(rest.is_empty(), "{hex} has {} further bytes", rest.len());
    value
}

#[track_caller]
fn assert_bytes(value: &impl Serialize, hex: &str) {
    assert_eq!(postcard::to_vec(value).unwrap(), bytes(hex));
}

/// Checks that openraft's `value` is written as `hex` through Tenure's type `F`, and that `hex` is read as `value`.
#[track_caller]
fn assert_format<F, V>(value: V, hex: &str)
where
    F: From<V> + Serialize + DeserializeOwned,
    V: TryFrom<F, Error: Debug> + Debug,
{
    // Some of openraft's types cannot be compared directly.
    assert_eq!(format!("{:?}", V::try_from(decoded::<F>(hex)).unwrap()), format!("{value:?}"));
    assert_bytes(&F::from(value), hex);
}

#[test]
fn votes_and_log_ids_have_the_released_bytes() {
    assert_format::<format::Vote, _>(leader(), LEADER);
    assert_format::<format::Vote, _>(candidate(), CANDIDATE);
    assert_format::<format::LogId, _>(id(200), ID_200);
    assert_format::<format::LogId, _>(id(u64::MAX), "03 01 ffffffffffffffffff01");
}

#[test]
fn log_entries_have_the_released_bytes() {
    for (entry, hex) in entries() {
        let record = seal_payload(&200_u64.to_le_bytes(), &bytes(&hex));
        assert_eq!(seal_entry(&entry), record);
        assert_eq!(unseal_entry(200, &record).as_ref(), Ok(&entry));
        assert_format::<format::Entry, _>(entry, &hex);
    }
}

#[test]
fn a_log_entry_is_rejected_if_a_voter_is_not_a_member() {
    let record = seal_payload(&200_u64.to_le_bytes(), &bytes(&format!("{ID_200} 02 01 0101 00")));
    let error = unseal_entry(200, &record).unwrap_err().to_string();
    assert!(error.contains("the membership is invalid"), "{error}");
}

#[test]
fn memberships_and_snapshot_metadata_have_the_released_bytes() {
    assert_format::<format::StoredMembership, _>(Membership::default(), "00 00 00");
    assert_format::<format::StoredMembership, _>(meta().last_membership, &format!("01 {ID_7} {JOINT}"));
    assert_format::<format::SnapshotMeta, _>(SnapshotMeta::default(), "00 00 00 00 00");
    assert_format::<format::SnapshotMeta, _>(meta(), &format!("01 {ID_200} 01 {ID_7} {JOINT} 00"));
}

#[test]
fn a_snapshot_header_starts_with_the_released_bytes() {
    let content = Content { last: id(200), membership: meta().last_membership, state: StoreState::new() };
    let file = snapshot::encode(&content).unwrap().concat();
    // The header follows the magic number, the format version and the header's length.
    assert!(file[13..].starts_with(&bytes(&format!("{ID_200} 01 {ID_7} {JOINT}"))), "{file:02x?}");
    assert_eq!(snapshot::decode(&file).unwrap().meta(), meta());
}

#[test]
fn append_requests_have_the_released_bytes() {
    let heartbeat =
        AppendEntriesRequest::<Types> { vote: leader(), prev_log_id: None, entries: Vec::new(), leader_commit: None };
    assert_format::<messages::AppendRequest, _>(heartbeat.clone(), &format!("{LEADER} 00 00 00"));
    let (entries, hex): (Vec<Entry>, String) = entries().into_iter().unzip();
    let request = AppendEntriesRequest { prev_log_id: Some(id(200)), entries, leader_commit: Some(id(7)), ..heartbeat };
    assert_format::<messages::AppendRequest, _>(request, &format!("{LEADER} 01 {ID_200} 06 {hex} 01 {ID_7}"));
}

/// Reads the response to a request for the entries after `previous`, up to index 200.
fn append_result(hex: &str, previous: Option<LogId>) -> Option<AppendResult<Types>> {
    decoded::<messages::AppendResponse>(hex).into_result(previous, Some(id(200)))
}

#[test]
fn append_responses_have_the_released_bytes() {
    let conflict = |hint| Err(AppendError::Conflict { log_id: id(7), hint });
    let cases: [(AppendResult<Types>, &str); 3] = [
        (Ok(Some(id(200))), "00"),
        (conflict(None), "02"),
        (Err(AppendError::HigherVote(candidate())), &format!("03 {CANDIDATE}")),
    ];
    for (result, hex) in cases {
        assert_eq!(append_result(hex, Some(id(7))).as_ref(), Some(&result));
        assert_bytes(&messages::AppendResponse::from(result), hex);
    }
    assert_bytes(&messages::AppendResponse::from(conflict(Some(ConflictHint::new(vec![id(5)])))), "02");
}

#[test]
fn a_partial_success_acknowledges_only_the_entries_that_it_names() {
    assert_eq!(append_result("01 00", None), Some(Ok(None)));
    assert_eq!(append_result(&format!("01 01 {ID_7}"), Some(id(5))), Some(Ok(Some(id(7)))));
}

#[test]
fn an_append_response_is_rejected_if_it_contradicts_its_request() {
    assert_eq!(append_result(&format!("01 01 {ID_7}"), Some(id(8))), None, "an entry before the request");
    assert_eq!(append_result("01 01 03 01 c901", Some(id(8))), None, "an entry after the request");
    assert_eq!(append_result("02", None), None, "a conflict at the start of the log");
}

#[test]
fn vote_requests_have_the_released_bytes() {
    let transfer =
        VoteRequest { vote: candidate(), last_log_id: Some(id(200)), leadership_transfer_from: Some(leader()) };
    let cases: [(VoteRequest<Types>, String); 2] = [
        (VoteRequest::new(candidate(), None), format!("{CANDIDATE} 00 00")),
        (transfer, format!("{CANDIDATE} 01 {ID_200} 01")),
    ];
    for (request, hex) in cases {
        assert_eq!(decoded::<messages::VoteRequest>(&hex).received_by(leader()), request);
        assert_bytes(&messages::VoteRequest::from(request), &hex);
    }
}

#[test]
fn responses_to_votes_and_snapshots_have_the_released_bytes() {
    let check = assert_format::<messages::VoteResponse, VoteResponse<Types>>;
    check(VoteResponse::new(candidate(), None, true), &format!("{CANDIDATE} 01 00"));
    check(VoteResponse::new(leader(), Some(id(200)), false), &format!("{LEADER} 00 01 {ID_200}"));
    assert_format::<messages::SnapshotResponse, _>(SnapshotResponse::<Types>::new(leader()), LEADER);
}

#[test]
fn leader_transfers_have_the_released_bytes() {
    let check = assert_format::<messages::TransferRequest, TransferLeaderRequest<Types>>;
    check(TransferLeaderRequest::new(leader(), 5, None), &format!("{LEADER} 05 00"));
    check(TransferLeaderRequest::new(leader(), 5, Some(id(200))), &format!("{LEADER} 05 01 {ID_200}"));
    let check = assert_format::<messages::TransferError, TransferLeaderError<Types>>;
    let changed = TransferLeaderError::VoteChanged { expected: leader(), actual: candidate() };
    check(changed, &format!("00 {LEADER} {CANDIDATE}"));
    let behind = TransferLeaderError::LogNotFlushed { expected: Some(id(200)), actual: None };
    check(behind, &format!("01 01 {ID_200} 00"));
}

#[test]
fn each_kind_of_message_has_the_released_tag() {
    let (append, vote) = (format!("{LEADER} 00 00 00"), format!("{CANDIDATE} 00 00"));
    let (transfer, granted) = (format!("{LEADER} 05 00"), format!("{CANDIDATE} 01 00"));
    assert_bytes(&RaftRequest::Append(decoded(&append)), &format!("00 {append}"));
    assert_bytes(&RaftRequest::Vote(decoded(&vote)), &format!("01 {vote}"));
    assert_bytes(&RaftRequest::PreVote(decoded(&vote)), &format!("02 {vote}"));
    assert_bytes(&RaftRequest::Transfer(decoded(&transfer)), &format!("03 {transfer}"));

    assert_bytes(&RaftResponse::Append(decoded("02")), "00 02");
    assert_bytes(&RaftResponse::Vote(decoded(&granted)), &format!("01 {granted}"));
    assert_bytes(&RaftResponse::Transfer(Ok(())), "02 00");
    assert_bytes(&RaftResponse::Transfer(Err(decoded("01 00 00"))), "02 01 01 00 00");
    assert_bytes(&RaftResponse::Failed("no".to_owned()), "03 026e6f");

    let snapshot = SnapshotRequest { vote: leader().into(), meta: SnapshotMeta::default().into(), len: 9 };
    assert_bytes(&snapshot, &format!("{LEADER} 00 00 00 00 00 09"));
    assert_bytes(&SnapshotResult::Ok(decoded(LEADER)), &format!("00 {LEADER}"));
    assert_bytes(&SnapshotResult::Err("no".to_owned()), "01 026e6f");
    assert_bytes(&Response::ReadIndex(id(200).into()), &format!("05 {ID_200}"));
}
