//! Reads gaps and rejected records, outside the writer's MongoDB session.
//!
//! Rejected records are ordered by fencing token and batch. Their IDs alone would not do, because each node generates
//! them from its own clock.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures_util::{TryStreamExt as _, future::BoxFuture};
use mongodb::{
    Collection,
    bson::{Bson, Document, doc, oid::ObjectId},
    error::Error,
    options::ReadConcern,
};
use tenure_codec::{
    record::{Rejected, RejectedId, RejectionStage, StoredDetails},
    stored_error::NOT_WAITING_PREFIXES,
};
use tenure_connector::sink::{
    archive::{Archive, MAX_REJECTED_READ_BYTES, RejectedOrder, StoredGaps, StoredRejected},
    ledger::LedgerError,
};
use tenure_document::{
    flow::{Reason, Spec, reason::Code, spec::Column},
    id::FlowId,
    token::Token,
};

use super::{
    fields::{number, sorted_by, token, token_fields},
    gaps::{self, COMMAND_TIMEOUT},
    rejected::{REJECTED, TOKEN_ORDER},
    shared::Shared,
};
use crate::flow_rows::param_columns;

/// Read access to Tenure's collections in one database.
pub(super) struct MongoDbArchive(pub(super) Arc<Shared>);

impl MongoDbArchive {
    fn read_rejected<T: 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &self,
        read: impl FnOnce(Collection<Document>) -> F + Send + 'static,
    ) -> BoxFuture<'static, Result<T, Reason>> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let client = &shared.connected().await?.client;
            let result = shared.in_time(client, read(client.database.collection(REJECTED))).await?;
            result.map_err(|error| client.error_reason(&error))
        })
    }
}

impl Archive for MongoDbArchive {
    fn gaps(
        &self,
        flows: Vec<FlowId>,
        window_ms: u64,
        limit: usize,
    ) -> BoxFuture<'static, Result<StoredGaps, LedgerError>> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let client = &shared.connected().await.map_err(LedgerError::Failed)?.client;
            let stored = shared.in_time(client, gaps::recent(&client.database, &flows, window_ms, limit)).await;
            stored.map_err(LedgerError::Failed)?.map_err(|error| gaps::ledger_error(client, &error))
        })
    }

    fn rejected(
        &self,
        flow: &FlowId,
        order: RejectedOrder,
        limit: usize,
    ) -> BoxFuture<'static, Result<Vec<StoredRejected>, Reason>> {
        let (before, direction) = match order {
            RejectedOrder::OldestFirst => (None, 1),
            RejectedOrder::NewestFirst { before: None } => (None, -1),
            RejectedOrder::NewestFirst { before: Some(RejectedId(id)) } => match ObjectId::parse_str(&*id) {
                Ok(id) => (Some(id), -1),
                Err(_) => {
                    let detail = format!(
                        "{id:?} is not the ID of a rejected record; an ID in MongoDB has 24 hexadecimal digits"
                    );
                    return Box::pin(std::future::ready(Err(Reason::new(Code::SinkRefuses, detail))));
                }
            },
        };
        let mut filter = doc! { "flow": flow.as_str() };
        self.read_rejected(move |collection| async move {
            if let Some(before) = before {
                filter.extend(older_than(&collection, before).await?);
            }
            page(&collection, filter, direction, limit).await
        })
    }

    fn count_rejected(&self, flow: &FlowId, through: Option<Token>) -> BoxFuture<'static, Result<u64, Reason>> {
        let mut filter = doc! { "flow": flow.as_str() };
        filter.extend(through.into_iter().flat_map(|through| below(&token_fields(through), "$lte")));
        self.read_rejected(move |collection| async move { Ok(count_by_flow(collection, filter).await?.values().sum()) })
    }

    fn rejected_counts(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, u64>, Reason>> {
        let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
        let lacks_prefix = |prefix: &&str| {
            doc! { "$or": [{ "error": { "$lt": *prefix } }, { "error": { "$gt": format!("{prefix}{}", char::MAX) } }] }
        };
        let lacks_prefixes = Vec::from_iter(NOT_WAITING_PREFIXES.iter().map(lacks_prefix));
        let stages = RejectionStage::WAITING.map(RejectionStage::as_str).to_vec();
        let waiting =
            vec![doc! { "stage": { "$in": stages } }, doc! { "stage": { "$exists": false }, "$and": lacks_prefixes }];
        let filter = doc! { "flow": { "$in": ids }, "$or": waiting };
        self.read_rejected(move |collection| count_by_flow(collection, filter))
    }

    fn has_rows(&self, flow: Arc<Spec>) -> BoxFuture<'static, Result<bool, Reason>> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let client = &shared.connected().await?.client;
            for name in flow.sink.table_names() {
                let collection = client.database.collection::<Document>(name);
                let search = collection.find_one(flow_filter(&flow, name)).max_time(COMMAND_TIMEOUT).into_future();
                if shared.in_time(client, search).await?.map_err(|error| client.error_reason(&error))?.is_some() {
                    return Ok(true);
                }
            }
            Ok(false)
        })
    }
}

/// Returns a filter for the flow's documents in a collection. It ignores a parameter that is stored as a date, or as a
/// number with a fraction.
fn flow_filter(flow: &Spec, collection: &str) -> Document {
    let condition = |(name, column, text): (&str, &Column, &str)| {
        let number = text.parse::<i64>().ok();
        let values = Vec::from_iter([Bson::from(text)].into_iter().chain(number.map(Bson::from)));
        let is_comparable =
            number.is_some() && column.sql_type() != Some("date") || matches!(column.sql_type(), None | Some("string"));
        is_comparable.then(|| (name.to_owned(), doc! { "$in": values }.into()))
    };
    param_columns(flow, collection).filter_map(condition).collect()
}

async fn count_by_flow(collection: Collection<Document>, filter: Document) -> Result<BTreeMap<FlowId, u64>, Error> {
    let sums = doc! { "$group": { "_id": "$flow", "rows": { "$sum": 1 }, "repeats": { "$sum": "$repeats" } } };
    let groups = collection.aggregate([doc! { "$match": filter }, sums]).max_time(COMMAND_TIMEOUT).await?;
    let groups: Vec<Document> = groups.try_collect().await?;
    let count = |group: &Document| {
        Some((FlowId::new(group.get_str("_id").ok()?).ok()?, number(group, "rows")? + number(group, "repeats")?))
    };
    Ok(groups.iter().filter_map(count).collect())
}

async fn page(
    collection: &Collection<Document>,
    filter: Document,
    direction: i32,
    limit: usize,
) -> Result<Vec<StoredRejected>, Error> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    // For MongoDB, a limit of 0 means no limit.
    if limit == 0 {
        return Ok(records);
    }
    // Just after an election, a majority read can be older than the last commit. A replay would then see records that
    // it has already deleted, and would store them twice.
    let query = collection.find(filter).read_concern(ReadConcern::local()).sort(sorted_by(&TOKEN_ORDER, direction));
    let mut found = query.limit(limit.min(i32::MAX as usize) as i64).max_time(COMMAND_TIMEOUT).await?;
    while bytes < MAX_REJECTED_READ_BYTES
        && let Some(document) = found.try_next().await?
    {
        let stored = parsed(&document).ok_or_else(|| {
            let id = document.get("_id").unwrap_or(&Bson::Null);
            Error::custom(format!("the document {id} in {REJECTED} is not a rejected record; correct or delete it"))
        })?;
        bytes += stored.record.stored_size();
        records.push(stored);
    }
    Ok(records)
}

/// Returns the filter for the records that precede the record `id`. If that record has been deleted, only the IDs can
/// be compared.
async fn older_than(collection: &Collection<Document>, id: ObjectId) -> Result<Document, Error> {
    let query = collection.find_one(doc! { "_id": id }).projection(sorted_by(&TOKEN_ORDER, 1));
    let found = query.max_time(COMMAND_TIMEOUT).await?.unwrap_or_else(|| doc! { "_id": id });
    let field = |name: &&str| Some(((*name).to_owned(), found.get(name)?.clone()));
    Ok(below(&TOKEN_ORDER[1..].iter().filter_map(field).collect(), "$lt"))
}

/// Returns the filter for the documents that sort before `limit`, when its fields are compared in order. The last field
/// is compared with the operator `last`.
fn below(limit: &Document, last: &str) -> Document {
    let (mut equal, mut cases) = (Document::new(), Vec::new());
    for (name, value) in limit {
        let operator = if cases.len() + 1 == limit.len() { last } else { "$lt" };
        let mut case = equal.clone();
        case.insert(name, doc! { operator: value });
        cases.push(case);
        equal.insert(name, doc! { "$eq": value });
    }
    doc! { "$or": cases }
}

pub(super) fn parsed(document: &Document) -> Option<StoredRejected> {
    let raw = match document.get("raw")? {
        Bson::String(text) => Bytes::copy_from_slice(text.as_bytes()),
        Bson::Binary(binary) => Bytes::copy_from_slice(&binary.bytes),
        _ => return None,
    };
    let details = StoredDetails {
        stage: document.get_str("stage").ok(),
        original: document.get_str("original").ok().map(str::as_bytes),
        context: document.get_str("context").ok().map(Cow::Borrowed),
    };
    Some(StoredRejected {
        id: RejectedId(document.get_object_id("_id").ok()?.to_hex().into()),
        token: token(document)?,
        at: document.get_datetime("at").map_or(0, |at| at.timestamp_millis()),
        record: Rejected::from_stored(document.get_str("error").ok()?, raw, number(document, "length")?, details),
    })
}
