//! Stores rejected records, in the same transaction as the batch that they came with.

use mongodb::{
    ClientSession, Collection, Database,
    bson::{Binary, Bson, DateTime, Document, doc, spec::BinarySubtype},
    error::Error,
};
use tenure_core::{id::FlowId, token::Token};
use tracing::warn;

use super::{collections, encoded::Encoded, error::error_message, shared::Shared};
use crate::{
    record::Rejected,
    sink::{
        committer::{Member, Submission},
        rejected::{MAX_REJECTED_PER_FLOW, rejected_record},
    },
};

/// The name of the collection that holds rejected records.
pub const REJECTED: &str = "tenure_rejected";
/// Maximum length of a stored error message, in bytes. The limit is needed because a validation error quotes the
/// rejected document, which may already be as large as MongoDB allows.
const MAX_ERROR_BYTES: usize = 4096;

pub(super) async fn make_collection(database: &Database) -> Result<(), Error> {
    collections::ensure(database, REJECTED, Some(doc! { "flow": 1, "_id": 1 })).await
}

pub(super) async fn store(
    database: &Database,
    session: &mut ClientSession,
    members: &[Member<Encoded>],
) -> Result<(), Error> {
    let mut all = Vec::new();
    for Member { submission, rejected_rows, .. } in members {
        let Encoded { batch, shape, .. } = &*submission.load;
        let refused = rejected_rows.iter().map(|it| rejected_record(&shape.fields, &batch.rows, it, &batch.tap));
        all.extend(batch.rejected.iter().cloned().chain(refused).map(|rejected| document(submission, &rejected)));
    }
    if !all.is_empty() {
        database.collection::<Document>(REJECTED).insert_many(all).session(session).await?;
    }
    Ok(())
}

fn document(batch: &Submission<Encoded>, Rejected { error, raw, length }: &Rejected) -> Document {
    let binary = |_| Binary { subtype: BinarySubtype::Generic, bytes: raw.to_vec() }.into();
    let Token { lineage, epoch, attempt } = batch.token;
    doc! {
        "flow": batch.flow.as_str(), "lineage": lineage as i64, "epoch": epoch as i64, "attempt": i64::from(attempt),
        "seq": batch.seq as i64, "at": DateTime::now(), "error": &error[..error.floor_char_boundary(MAX_ERROR_BYTES)],
        "raw": std::str::from_utf8(raw).map_or_else(binary, Bson::from), "length": *length as i64,
    }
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
