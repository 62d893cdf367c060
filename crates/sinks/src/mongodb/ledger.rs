//! Writes the gap ledger. Its commands run outside the writer's MongoDB session, and take no part in any transaction.

use std::sync::Arc;

use futures_util::{TryStreamExt as _, future::BoxFuture};
use mongodb::{
    Database,
    bson::{Bson, Document, doc},
    error::Error,
};
use tenure_connector::sink::ledger::{GapTable, LedgerError};
use tenure_document::id::FlowId;
use tenure_flow_rules::gap::{Gap, MAX_GAPS_PER_FLOW, SinkTime};

use super::{
    collections::first_batch,
    error::{NAMESPACE_NOT_FOUND, UNAUTHORIZED, code, statement_errors},
    fields::{number, sorted_by},
    gaps::{self, COMMAND_TIMEOUT, GAPS, KEY},
    shared::Shared,
};

/// Maximum number of gaps that one command writes. This keeps the command well below the server's limit of 16 MiB.
const MAX_GAPS_PER_COMMAND: usize = 250;
/// Maximum number of documents that one command deletes by their IDs.
const MAX_IDS_PER_COMMAND: usize = 10_000;

/// The collection `tenure_gaps` of one database. It keeps the client open after the hub has been dropped.
pub(super) struct MongoDbGaps(pub(super) Arc<Shared>);

impl GapTable for MongoDbGaps {
    fn latest(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<(SinkTime, Vec<Gap>), LedgerError>> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let client = &shared.connected().await.map_err(LedgerError::Failed)?.client;
            let latest = shared.in_time(client, latest(&client.database, &flows)).await.map_err(LedgerError::Failed)?;
            latest.map_err(|error| gaps::ledger_error(client, &error))
        })
    }

    fn write(&self, gaps: Vec<Gap>) -> BoxFuture<'static, Result<(), LedgerError>> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let client = &shared.connected().await.map_err(LedgerError::Failed)?.client;
            let written = shared.in_time(client, write(&client.database, &gaps)).await.map_err(LedgerError::Failed)?;
            written.map_err(|error| gaps::ledger_error(client, &error))
        })
    }
}

async fn latest(database: &Database, flows: &[FlowId]) -> Result<(SinkTime, Vec<Gap>), Error> {
    ensure(database).await?;
    let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
    let latest = gaps::first_of_each(database, &ids, -1).await?.iter().filter_map(gaps::parsed).collect();
    // Read the clock last, because the ledger compares it with the node's clock when the result arrives.
    Ok((gaps::now(database).await?, latest))
}

/// Creates the collection and its index if either is missing. A collection that belongs to the user is left unchanged.
async fn ensure(database: &Database) -> Result<(), Error> {
    let is_key = |index: &Document| index.get_document("key").is_ok_and(|fields| fields.keys().eq(KEY));
    match database.run_command(doc! { "listIndexes": GAPS }).await {
        Ok(listed) if first_batch(&listed).any(is_key) => return Ok(()),
        Ok(_) => gaps::check_owner(database).await?,
        Err(error) if code(&error) == Some(NAMESPACE_NOT_FOUND) => (),
        // For a user with limited privileges, assume that the collection and its index were created in advance.
        Err(error) if code(&error) == Some(UNAUTHORIZED) => return gaps::check_owner(database).await,
        Err(error) => return Err(error),
    }
    let index = doc! { "name": GAPS, "key": sorted_by(&KEY, 1), "unique": true };
    database.run_command(doc! { "createIndexes": GAPS, "indexes": [index] }).await.map(drop)
}

async fn write(database: &Database, all: &[Gap]) -> Result<(), Error> {
    let mut grown = Vec::new();
    for part in all.chunks(MAX_GAPS_PER_COMMAND) {
        let upsert = |gap| doc! { "q": gaps::key(gap), "u": gaps::document(gap), "upsert": true };
        // The time limit keeps a command that was given up from overwriting the result of a later one.
        let update = doc! {
            "update": GAPS, "updates": part.iter().map(upsert).collect::<Vec<_>>(),
            "writeConcern": { "w": "majority" }, "maxTimeMS": COMMAND_TIMEOUT.as_millis() as i32,
        };
        let response = database.run_command(update).await?;
        statement_errors(&response).next().map_or(Ok(()), Err)?;
        let inserted = response.get_array("upserted").into_iter().flatten().filter_map(Bson::as_document);
        grown.extend(inserted.filter_map(|it| part.get(number(it, "index")? as usize)).map(|gap| gap.flow.as_str()));
    }
    if grown.is_empty() { Ok(()) } else { delete_oldest(database, &grown).await }
}

/// Deletes the oldest gaps of the flows that have more than [`MAX_GAPS_PER_FLOW`].
async fn delete_oldest(database: &Database, flows: &[&str]) -> Result<(), Error> {
    let collection = database.collection::<Document>(GAPS);
    let pipeline = [
        doc! { "$match": { "flow": { "$in": flows } } },
        doc! { "$group": { "_id": "$flow", "gaps": { "$sum": 1 } } },
        doc! { "$match": { "gaps": { "$gt": MAX_GAPS_PER_FLOW as i64 } } },
    ];
    let full: Vec<Document> = collection.aggregate(pipeline).max_time(COMMAND_TIMEOUT).await?.try_collect().await?;
    let (mut oldest, mut one_too_many) = (Vec::new(), Vec::new());
    for group in &full {
        let (Ok(flow), Some(count)) = (group.get_str("_id"), number(group, "gaps")) else { continue };
        match count - MAX_GAPS_PER_FLOW as u64 {
            // This is the usual case, which needs only one query for all flows.
            1 => one_too_many.push(flow),
            excess => {
                let query = collection.find(doc! { "flow": flow }).projection(doc! { "_id": 1 });
                let found = query.sort(sorted_by(&KEY, 1)).limit(excess as i64).max_time(COMMAND_TIMEOUT).await?;
                oldest.extend(found.try_collect::<Vec<Document>>().await?);
            }
        }
    }
    oldest.extend(gaps::first_of_each(database, &one_too_many, 1).await?);
    for part in oldest.chunks(MAX_IDS_PER_COMMAND) {
        let ids: Vec<Bson> = part.iter().filter_map(|gap| gap.get("_id").cloned()).collect();
        collection.delete_many(doc! { "_id": { "$in": ids } }).await?;
    }
    Ok(())
}
