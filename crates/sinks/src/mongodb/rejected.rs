//! Stores rejected records and deletes replayed ones, in the same transaction as the batch that they came with.

use std::sync::atomic::Ordering;

use mongodb::{
    ClientSession, Collection, Database,
    bson::{Binary, Bson, DateTime, Document, doc, oid::ObjectId, spec::BinarySubtype},
    error::Error,
};
use tenure_codec::record::{MAX_REJECTED_PER_FLOW, MAX_VALID_REJECTED_BYTES, Rejected};
use tenure_document::{id::FlowId, token::Token};
use tenure_pipeline::committer::{Member, Submission};
use tracing::warn;

use super::{collections, encoded::Encoded, error::error_message, fields::sorted_by, shared::Shared};

/// The name of the collection that holds rejected records.
pub const REJECTED: &str = "tenure_rejected";
/// Maximum length of a stored error message, in bytes. The limit is needed because a validation error quotes the
/// rejected document, which may already be as large as MongoDB allows.
const MAX_ERROR_BYTES: usize = 4096;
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

/// Deletes the records that the batches replay, and then stores their rejected records.
pub(super) async fn store(
    database: &Database,
    session: &mut ClientSession,
    members: &[Member<Encoded>],
) -> Result<(), Error> {
    let mut all = Vec::new();
    for Member { submission, rejected_rows, .. } in members {
        let batch = &submission.load.batch;
        if !batch.replayed.is_empty() {
            let ids: Vec<ObjectId> = batch.replayed.iter().filter_map(|id| ObjectId::parse_str(&*id.0).ok()).collect();
            let replayed = doc! { "flow": submission.flow.as_str(), "_id": { "$in": ids } };
            database.collection::<Document>(REJECTED).delete_many(replayed).session(&mut *session).await?;
        }
        let refused = rejected_rows.iter().map(|it| submission.load.rejected_record(it));
        all.extend(batch.rejected.iter().cloned().chain(refused).map(|rejected| document(submission, &rejected)));
    }
    if !all.is_empty() {
        database.collection::<Document>(REJECTED).insert_many(all).session(session).await?;
    }
    Ok(())
}

fn document(batch: &Submission<Encoded>, record: &Rejected) -> Document {
    let (Rejected { error, raw, length, stage, .. }, Token { lineage, epoch, attempt }) = (record, batch.token);
    let mut document = doc! {
        "flow": batch.flow.as_str(), "lineage": lineage as i64, "epoch": epoch as i64, "attempt": i64::from(attempt),
        "seq": batch.seq as i64, "at": DateTime::now(), "error": &error[..error.floor_char_boundary(MAX_ERROR_BYTES)],
        "raw": content(raw), "length": *length as i64, "stage": stage.as_str(),
    };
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

/// Occasionally deletes the oldest rejected records of these flows, in a background task.
pub(super) fn prune(shared: &Shared, database: &Database, members: &[Member<Encoded>]) {
    let each = members.iter().flat_map(|it| {
        std::iter::repeat_n(&it.submission.flow, it.rejected_rows.len() + it.submission.load.batch.rejected.len())
    });
    let mut flows: Vec<FlowId> =
        each.filter(|flow| shared.rejected_counts.count_and_check(flow.as_str())).cloned().collect();
    flows.dedup();
    if !flows.is_empty() {
        let collection = database.collection(REJECTED);
        shared.world.spawn(Box::pin(async move {
            if let Err(error) = trim(&collection, &flows).await {
                warn!(
                    error = error_message(&error),
                    "cannot delete the oldest records from {REJECTED}; will retry at the next cleanup"
                );
            }
        }));
    }
}

async fn trim(collection: &Collection<Document>, flows: &[FlowId]) -> Result<(), Error> {
    for flow in flows.iter().map(FlowId::as_str) {
        let newest = collection.find_one(doc! { "flow": flow }).projection(doc! { "_id": 1 }).sort(doc! { "_id": -1 });
        if let Some(old) = newest.skip(MAX_REJECTED_PER_FLOW as u64).await? {
            collection.delete_many(doc! { "flow": flow, "_id": { "$lte": old.get("_id") } }).await?;
        }
    }
    Ok(())
}
