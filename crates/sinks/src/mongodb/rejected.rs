//! Stores rejected records and deletes replayed ones, in the same transaction as the batch that they came with.

use std::sync::atomic::Ordering;

use mongodb::{
    ClientSession, Collection, Database,
    bson::{Binary, Bson, DateTime, Document, doc, oid::ObjectId, spec::BinarySubtype},
    error::Error,
};
use tenure_codec::record::{
    MAX_REJECTED_BYTES, MAX_REJECTED_BYTES_PER_FLOW, MAX_REJECTED_PER_FLOW, MAX_VALID_REJECTED_BYTES, Rejected,
};
use tenure_connector::committer::{Member, Submission};
use tenure_document::token::Token;
use tracing::warn;

use super::{
    archive::parsed,
    collections,
    encoded::Encoded,
    error::error_message,
    fields::{number, sorted_by},
    shared::Shared,
};
use crate::{cleanup::Cleanup, retention::MAX_CLEANUP_BYTES};

/// The name of the collection that holds rejected records.
pub const REJECTED: &str = "tenure_rejected";
/// Maximum length of a stored error message, in bytes. The limit is needed because a validation error quotes the
/// rejected document, which may already be as large as MongoDB allows.
const MAX_ERROR_BYTES: usize = 4096;
/// Number of documents that a cleanup reads at once.
const CLEANUP_PAGE_ROWS: u32 = 2_000;
/// The fields that order a flow's rejected records, from the oldest to the newest.
pub(super) const TOKEN_ORDER: [&str; 6] = ["flow", "lineage", "epoch", "attempt", "seq", "_id"];

pub(super) async fn make_collection(database: &Database) -> Result<(), Error> {
    let by_id = doc! { "name": REJECTED, "key": { "flow": 1, "_id": 1 } };
    collections::ensure(database, REJECTED, &[by_id, token_index()]).await.map(drop)
}

fn token_index() -> Document {
    doc! { "name": "tenure_rejected_token", "key": sorted_by(&TOKEN_ORDER, 1) }
}

/// Creates the index that a replay reads through, in a background task, after the first replayed batch. A collection
/// that release 0.1.0 or 0.2.0 created does not have that index.
pub(super) fn index_for_replay(shared: &Shared, database: &Database, members: &[Member<Encoded>]) {
    let has_replay = members.iter().any(|member| !member.submission.load.batch.replayed.is_empty());
    if has_replay && !shared.has_requested_index.swap(true, Ordering::Relaxed) {
        let (database, create) = (database.clone(), doc! { "createIndexes": REJECTED, "indexes": [token_index()] });
        shared.world.spawn(Box::pin(async move {
            if let Err(error) = database.run_command(create).await {
                warn!(
                    error = error_message(&error),
                    "cannot create an index on {REJECTED}; the replay continues more slowly"
                );
            }
        }));
    }
}

/// Deletes the records that the batches replay or reject again, and then stores their rejected records.
pub(super) async fn store(
    shared: &Shared,
    database: &Database,
    session: &mut ClientSession,
    members: &[Member<Encoded>],
) -> Result<(), Error> {
    let (collection, mut all) = (database.collection::<Document>(REJECTED), Vec::new());
    let mut writes = Vec::from_iter(members.iter().map(|member| shared.rejected.prepare(member, &[], true)));
    for write in &mut writes {
        for index in std::mem::take(&mut write.seen_before) {
            let same = doc! { "flow": write.flow(), "raw": content(&write.records[index].raw) };
            let found = collection.find_one(same).sort(doc! { "_id": -1 }).session(&mut *session).await?;
            write.include(index, found.as_ref().and_then(parsed));
        }
        if !write.replaced.is_empty() {
            let ids = Vec::from_iter(write.replaced.iter().filter_map(|id| ObjectId::parse_str(&*id.0).ok()));
            collection.delete_many(doc! { "flow": write.flow(), "_id": { "$in": ids } }).session(&mut *session).await?;
        }
        all.extend(write.records.iter().map(|record| document(write.submission, write.token_of(record), record)));
    }
    if !all.is_empty() {
        collection.insert_many(all).session(&mut *session).await?;
    }
    for write in &writes {
        if let Some(cleanup) = write.cleanup {
            write.note_deleted(delete_oldest(&collection, session, write.flow(), cleanup).await?);
        }
    }
    Ok(())
}

fn document(batch: &Submission<Encoded>, token: Token, record: &Rejected) -> Document {
    let (Rejected { error, raw, length, stage, .. }, Token { lineage, epoch, attempt }) = (record, token);
    let mut document = doc! {
        "flow": batch.flow.as_str(), "lineage": lineage as i64, "epoch": epoch as i64, "attempt": i64::from(attempt),
        "seq": batch.seq as i64, "at": DateTime::now(), "error": &error[..error.floor_char_boundary(MAX_ERROR_BYTES)],
        "raw": content(raw), "length": *length as i64, "stage": stage.as_str(),
        "size": record.stored_size().min(MAX_VALID_REJECTED_BYTES) as i64,
    };
    if record.count() > 1 {
        document.insert("repeats", record.count() as i64 - 1);
    }
    let details = record.details(MAX_VALID_REJECTED_BYTES);
    if let Some(original) = details.original {
        document.insert("original", content(original));
    }
    if let Some(context) = details.context {
        document.insert("context", context.into_owned());
    }
    document
}

/// Returns `bytes` as a string if they are UTF-8, and as binary data otherwise.
fn content(bytes: &[u8]) -> Bson {
    let binary = |_| Binary { subtype: BinarySubtype::Generic, bytes: bytes.to_vec() }.into();
    std::str::from_utf8(bytes).map_or_else(binary, Bson::from)
}

/// Deletes the flow's oldest records while it exceeds a limit. Returns the number of records that they stood for.
async fn delete_oldest(
    collection: &Collection<Document>,
    session: &mut ClientSession,
    flow: &str,
    cleanup: Cleanup,
) -> Result<u64, Error> {
    // The documents of release 0.4.0 have no `size`.
    let most = MAX_REJECTED_BYTES as i64;
    let estimate = doc! { "$cond": [{ "$lt": ["$length", most] }, "$length", most] };
    let size = doc! { "$cond": [{ "$gt": ["$size", 0] }, "$size", estimate] };
    let of_flow = doc! { "$match": { "flow": flow } };
    let counted = if cleanup == Cleanup::NumberAndSize { Bson::from(&size) } else { Bson::Int32(0) };
    let totals = doc! { "$group": { "_id": null, "rows": { "$sum": 1 }, "bytes": { "$sum": counted } } };
    let totals = collection.aggregate([of_flow.clone(), totals]).session(&mut *session).await?.next(session).await;
    let totals = totals.transpose()?.unwrap_or_default();
    let [mut rows, mut bytes] = ["rows", "bytes"].map(|name| number(&totals, name).unwrap_or(0) as usize);
    let is_over = |rows, bytes| rows > MAX_REJECTED_PER_FLOW || bytes > MAX_REJECTED_BYTES_PER_FLOW;
    if !is_over(rows, bytes) {
        return Ok(0);
    }
    let oldest = [of_flow, doc! { "$sort": { "_id": 1 } }, doc! { "$project": { "size": size, "repeats": 1 } }];
    let mut oldest = collection.aggregate(oldest).batch_size(CLEANUP_PAGE_ROWS).session(&mut *session).await?;
    let (mut last, mut records, all_bytes) = (None, 0, bytes);
    while is_over(rows, bytes)
        && all_bytes - bytes < MAX_CLEANUP_BYTES
        && let Some(mut old) = oldest.next(session).await.transpose()?
    {
        (rows, bytes) = (rows - 1, bytes.saturating_sub(number(&old, "size").unwrap_or(0) as usize));
        records += 1 + number(&old, "repeats").unwrap_or(0);
        last = old.remove("_id");
    }
    collection.delete_many(doc! { "flow": flow, "_id": { "$lte": last } }).session(session).await?;
    Ok(records)
}
