//! Reads catalog rows from a MongoDB collection.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures_util::TryStreamExt as _;
use mongodb::{
    Client,
    bson::{Bson, Document, doc},
    error::Error,
};
use serde_json::Value;
use tenure_document::{
    catalog::{ListError, MongoDbRows},
    list::RowList,
};
use tenure_sinks::mongodb::{error_message, parse_url};

use crate::offload::resolved;

/// Default server selection timeout. The driver's default of 30 s would use up half of the time allowed for a read.
const SERVER_SELECTION_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn read(from: &MongoDbRows) -> Result<RowList, ListError> {
    let mut options = parse_url(&resolved(&from.url).await?).await.map_err(|reason| reason.detail)?;
    options.server_selection_timeout.get_or_insert(SERVER_SELECTION_TIMEOUT);
    options.app_name.get_or_insert_with(|| "tenure catalog".to_owned());
    let of_url = options.default_database.clone();
    let named = from.collection.split_once('.').or(of_url.as_deref().map(|database| (database, &*from.collection)));
    let (database, name) = named.ok_or("`url` does not name a database; write `collection: DATABASE.COLLECTION`")?;
    let failed = |error: Error| format!("mongodb {database}.{name}: {}", error_message(&error));
    let database = Client::with_options(options).map_err(failed)?.database(database);

    let mut found = database.collection::<Document>(name).find(doc! {}).await.map_err(failed)?;
    let (mut rows, mut is_empty) = (RowList::default(), true);
    while let Some(document) = found.try_next().await.map_err(failed)? {
        rows.push(&plain(document.into()))?;
        is_empty = false;
    }
    // A query on a missing collection also returns no documents, so check that the collection exists.
    let names = database.list_collection_names().authorized_collections(true);
    if is_empty && !names.await.map_err(failed)?.iter().any(|known| known == name) {
        return Err(ListError(format!("the database {} has no collection {name:?}", database.name())));
    }
    Ok(rows)
}

/// Converts BSON to plain JSON. IDs, decimals and timestamps become their usual string forms.
fn plain(value: Bson) -> Value {
    match value {
        Bson::Document(members) => members.into_iter().map(|(name, value)| (name, plain(value))).collect(),
        Bson::Array(items) => items.into_iter().map(plain).collect(),
        Bson::String(text) => text.into(),
        Bson::Boolean(truth) => truth.into(),
        Bson::Int32(number) => number.into(),
        Bson::Int64(number) => number.into(),
        // JavaScript stores every number as a double, and a port number must not turn into 9001.0.
        Bson::Double(number) if number.fract() == 0.0 && number.abs() < 2_f64.powi(53) => (number as i64).into(),
        Bson::Double(number) => number.into(),
        Bson::Decimal128(number) => number.to_string().into(),
        Bson::ObjectId(id) => id.to_hex().into(),
        Bson::DateTime(time) => time.try_to_rfc3339_string().ok().into(),
        Bson::Binary(it) => it.to_uuid().map_or_else(|_| BASE64_STANDARD.encode(&it.bytes), |id| id.to_string()).into(),
        _ => Value::Null,
    }
}
