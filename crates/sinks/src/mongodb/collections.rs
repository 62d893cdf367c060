//! Creates collections and reads their unique indexes. A collection is created in advance, because some servers cannot
//! create one inside a transaction.

use mongodb::{
    Database,
    bson::{Bson, Document, doc},
    error::Error,
};

use super::error::{NAMESPACE_EXISTS, UNAUTHORIZED, code};
use crate::repeat_key::{IndexFlaw, UniqueIndex};

/// The fields of a unique index, as paths such as `data.id`.
pub(super) type UniqueKey = Vec<String>;

/// Creates the collection, with `indexes`, if it does not exist, and returns whether it has done so. Fails if an
/// existing collection does not support transactions.
pub(super) async fn ensure(database: &Database, name: &str, indexes: &[Document]) -> Result<bool, Error> {
    let listed = match database.run_command(doc! { "listCollections": 1, "filter": { "name": name } }).await {
        // If the database user has limited privileges, assume that the collection was created in advance. If it was
        // not, the first write reports the problem.
        Err(error) if code(&error) == Some(UNAUTHORIZED) => return Ok(false),
        listed => listed?,
    };
    if let Some(found) = first_batch(&listed).next() {
        let is_capped = found.get_document("options").and_then(|options| options.get_bool("capped")).unwrap_or(false);
        return match if is_capped { "capped collection" } else { found.get_str("type").unwrap_or("collection") } {
            "collection" => Ok(false),
            kind => Err(Error::custom(format!(
                "{name} is a {kind}, which cannot be written in a transaction; use a regular collection"
            ))),
        };
    }
    let create = match indexes {
        [] => doc! { "create": name },
        indexes => doc! { "createIndexes": name, "indexes": indexes },
    };
    match database.run_command(create).await {
        Err(error) if code(&error) != Some(NAMESPACE_EXISTS) => Err(error),
        _ => Ok(true),
    }
}

/// Returns true if the collection does not exist. Like [`ensure`], assumes that it does if the user may not list it.
pub(super) async fn is_missing(database: &Database, name: &str) -> Result<bool, Error> {
    match database.run_command(doc! { "listCollections": 1, "filter": { "name": name } }).await {
        Err(error) if code(&error) == Some(UNAUTHORIZED) => Ok(false),
        listed => listed.map(|listed| first_batch(&listed).count() == 0),
    }
}

/// Returns the unique indexes, starting with `_id`. An index has a flaw if an equality query cannot find its conflicts.
/// Other indexes that include `_id` are left out, because they add no constraint.
pub(super) async fn unique_indexes(database: &Database, name: &str) -> Result<Vec<UniqueIndex>, Error> {
    // A collection has at most 64 indexes, so the first batch has all of them.
    let listed = database.run_command(doc! { "listIndexes": name }).await?;
    let indexes: Vec<_> = first_batch(&listed).filter_map(|it| Some((it, it.get_document("key").ok()?))).collect();
    // Read the collection's collation from the `_id` index, which always uses that collation.
    let of_id = indexes.iter().find(|(_, fields)| fields.keys().eq(["_id"]));
    let collation = of_id.and_then(|(index, _)| index.get("collation"));
    let mut unique = vec![UniqueIndex { columns: vec!["_id".to_owned()], flaw: None }];
    for (index, fields) in &indexes {
        let is_unique = matches!(index.get("unique"), Some(Bson::Boolean(true) | Bson::Int32(1) | Bson::Double(1.0)));
        let flaw = if index.contains_key("partialFilterExpression") {
            Some(IndexFlaw::Partial)
        } else if index.get("collation") != collation {
            Some(IndexFlaw::Unused("has another collation than the collection"))
        } else {
            let is_special = fields.values().any(|direction| direction.as_str().is_some());
            is_special.then_some(IndexFlaw::Unused("is not an ascending or descending index"))
        };
        if is_unique && !fields.contains_key("_id") {
            unique.push(UniqueIndex { columns: fields.keys().cloned().collect(), flaw });
        }
    }
    Ok(unique)
}

/// Returns the keys other than `_id` in which `on_conflict` looks for conflicts.
pub(super) fn unique_keys(indexes: &[UniqueIndex]) -> Vec<UniqueKey> {
    let usable = indexes.iter().filter(|index| index.flaw.is_none() && index.columns != ["_id"]);
    usable.map(|index| index.columns.clone()).collect()
}

/// The documents in the response to a command that opens a cursor.
pub(super) fn first_batch(response: &Document) -> impl Iterator<Item = &Document> {
    let batch = response.get_document("cursor").and_then(|cursor| cursor.get_array("firstBatch"));
    batch.into_iter().flatten().filter_map(Bson::as_document)
}
