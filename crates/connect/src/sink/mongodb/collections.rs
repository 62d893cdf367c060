//! Collections are made before their first transaction, which on some servers can make none.

use mongodb::{
    Database,
    bson::{Document, doc},
    error::Error,
};

use super::error::{NAMESPACE_EXISTS, UNAUTHORIZED, code};

/// Makes the collection, with that index, if it is missing; refuses one that takes no transactions.
pub(super) async fn ensure(database: &Database, name: &str, index: Option<Document>) -> Result<(), Error> {
    let listed = match database.run_command(doc! { "listCollections": 1, "filter": { "name": name } }).await {
        // A user with few rights has been given its collections, or the first write says what is missing.
        Err(error) if code(&error) == Some(UNAUTHORIZED) => return Ok(()),
        listed => listed?,
    };
    if let Some(found) = first(&listed) {
        let is_capped = found.get_document("options").and_then(|options| options.get_bool("capped")).unwrap_or(false);
        return match if is_capped { "capped collection" } else { found.get_str("type").unwrap_or("collection") } {
            "collection" => Ok(()),
            kind => Err(Error::custom(format!(
                "{name} is a {kind}, which no transaction can write to; name a plain collection"
            ))),
        };
    }
    let create = match index {
        Some(key) => doc! { "createIndexes": name, "indexes": [{ "name": name, "key": key }] },
        None => doc! { "create": name },
    };
    match database.run_command(create).await {
        Err(error) if code(&error) != Some(NAMESPACE_EXISTS) => Err(error),
        _ => Ok(()),
    }
}

fn first(listed: &Document) -> Option<&Document> {
    listed.get_document("cursor").ok()?.get_array("firstBatch").ok()?.first()?.as_document()
}
