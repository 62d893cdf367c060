//! The documents of the collection `tenure_gaps`, and the queries that read them.

use std::time::Duration;

use futures_util::TryStreamExt as _;
use mongodb::{
    Database,
    bson::{DateTime, Document, doc},
    error::Error,
};
use tenure_connector::sink::{archive::StoredGaps, ledger::LedgerError};
use tenure_document::id::FlowId;
use tenure_flow_rules::gap::{Gap, GapKey, GapKind, GapRecords, SinkTime};

use super::{
    address::MongoDbClient,
    error::{ErrorClass, UNAUTHORIZED, code, error_class, error_message},
    fields::{number, sorted_by, token, token_fields},
};

pub(super) const GAPS: &str = "tenure_gaps";
/// The fields of the collection's unique index.
pub(super) const KEY: [&str; 6] = ["flow", "lineage", "epoch", "attempt", "seq", "part"];
/// Maximum time that the server may spend on one command for the gap ledger or for a read of rejected records.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the server's clock, which also stamps the fences.
pub(super) async fn now(database: &Database) -> Result<SinkTime, Error> {
    let server = database.run_command(doc! { "isMaster": 1 }).await?;
    // A MongoDB-compatible server may not report its time.
    Ok(server.get_datetime("localTime").copied().unwrap_or_else(|_| DateTime::now()).timestamp_millis())
}

/// Fails if the collection belongs to the user, which shows in its first document.
pub(super) async fn check_owner(database: &Database) -> Result<(), Error> {
    match database.collection::<Document>(GAPS).find_one(doc! {}).max_time(COMMAND_TIMEOUT).await? {
        Some(first) if !KEY.iter().all(|field| first.contains_key(field)) => {
            Err(Error::custom("it contains documents that are not gaps".to_owned()))
        }
        _ => Ok(()),
    }
}

/// Reads the first document of each flow, in ascending (1) or descending (-1) order of the key. MongoDB finds each one
/// with a single step in the index.
pub(super) async fn first_of_each(database: &Database, flows: &[&str], direction: i32) -> Result<Vec<Document>, Error> {
    if flows.is_empty() {
        return Ok(Vec::new());
    }
    let pipeline = [
        doc! { "$match": { "flow": { "$in": flows } } },
        doc! { "$sort": sorted_by(&KEY, direction) },
        doc! { "$group": { "_id": "$flow", "gap": { "$first": "$$ROOT" } } },
    ];
    let groups = database.collection::<Document>(GAPS).aggregate(pipeline).max_time(COMMAND_TIMEOUT).await?;
    let groups: Vec<Document> = groups.try_collect().await?;
    Ok(groups.iter().filter_map(|group| group.get_document("gap").ok().cloned()).collect())
}

/// Reads the gaps for [`Archive::gaps`](tenure_connector::sink::archive::Archive::gaps).
pub(super) async fn recent(
    database: &Database,
    flows: &[FlowId],
    window_ms: u64,
    limit: usize,
) -> Result<StoredGaps, Error> {
    check_owner(database).await?;
    let ids: Vec<&str> = flows.iter().map(FlowId::as_str).collect();
    let mut stored = StoredGaps { now: now(database).await?, ..StoredGaps::default() };
    // For MongoDB, a limit of 0 means no limit.
    if limit > 0 {
        let from = DateTime::from_millis(stored.now.saturating_sub_unsigned(window_ms).max(0));
        let filter = doc! { "flow": { "$in": &ids }, "$or": [{ "ended_at": null }, { "ended_at": { "$gte": from } }] };
        let mut order = doc! { "started_at": -1 };
        order.extend(sorted_by(&KEY, -1));
        let collection = database.collection::<Document>(GAPS);
        let query = collection.find(filter).sort(order).limit(limit.min(i32::MAX as usize) as i64);
        let mut found = query.max_time(COMMAND_TIMEOUT).await?;
        while let Some(document) = found.try_next().await? {
            stored.gaps.extend(parsed(&document));
        }
        stored.gaps.sort_by(|a, b| (&a.flow, a.key).cmp(&(&b.flow, b.key)));
    }
    let oldest = first_of_each(database, &ids, 1).await?;
    stored.recorded_since = oldest.iter().filter_map(parsed).map(|gap| (gap.flow, gap.started_at)).collect();
    Ok(stored)
}

/// Returns the fields of [`KEY`].
pub(super) fn key(gap: &Gap) -> Document {
    let mut key = doc! { "flow": gap.flow.as_str() };
    key.extend(token_fields(gap.key.token));
    key.extend(doc! { "seq": gap.key.seq as i64, "part": i64::from(gap.key.part) });
    key
}

pub(super) fn document(gap: &Gap) -> Document {
    let mut document = key(gap);
    document.extend(doc! {
        "kind": gap.kind.as_str(), "reason": &gap.reason, "detail": &*gap.stored_detail(),
        "last_error": gap.last_error.as_deref(),
        "started_at": DateTime::from_millis(gap.started_at), "is_start_exact": gap.is_start_exact,
        "ended_at": gap.ended_at.map(DateTime::from_millis),
        "last_commit_at": gap.last_commit_at.map(DateTime::from_millis),
        "position_before": gap.position_before.as_deref(), "position_after": gap.position_after.as_deref(),
        "records": gap.records.map(GapRecords::as_str),
        "missing": gap.missing.map(|missing| i64::try_from(missing).unwrap_or(i64::MAX)),
    });
    document
}

/// Returns `None` for a document that a user has made unreadable, so that it cannot stop the ledger of other flows.
pub(super) fn parsed(document: &Document) -> Option<Gap> {
    let text = |name| document.get_str(name).ok().map(str::to_owned);
    let time = |name| document.get_datetime(name).ok().map(|time| time.timestamp_millis());
    let (seq, part) = (number(document, "seq")?, number(document, "part")? as u32);
    let gap = Gap {
        flow: FlowId::new(&text("flow")?).ok()?,
        key: GapKey { token: token(document)?, seq, part },
        kind: GapKind::parse(&text("kind")?),
        reason: text("reason")?,
        detail: text("detail")?,
        last_error: text("last_error"),
        started_at: time("started_at")?,
        is_start_exact: document.get_bool("is_start_exact").ok()?,
        ended_at: time("ended_at"),
        last_commit_at: time("last_commit_at"),
        position_before: text("position_before"),
        position_after: text("position_after"),
        records: text("records").as_deref().map(GapRecords::parse),
        missing: number(document, "missing"),
        backfill: None,
    };
    Some(gap.with_stored_progress())
}

/// Classifies the error of a command on the collection.
pub(super) fn ledger_error(client: &MongoDbClient, error: &Error) -> LedgerError {
    if matches!(error_class(error), ErrorClass::Conflict | ErrorClass::Unavailable) {
        return LedgerError::Failed(client.error_reason(error));
    }
    // The message for a missing privilege already names its remedy.
    let remedy = match code(error) {
        Some(UNAUTHORIZED) => "",
        _ => "; if a collection or view of yours has that name, rename it, so that Tenure can create its own",
    };
    LedgerError::Unavailable(format!("{client}: cannot use the collection {GAPS}: {}{remedy}", error_message(error)))
}
