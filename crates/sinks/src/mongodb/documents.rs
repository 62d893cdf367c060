//! Sends the documents of one collection in a transaction, in order and in as few commands as possible.

use mongodb::{
    ClientSession, Database,
    bson::{Bson, Document, RawArrayBuf, RawBsonRef, RawDocumentBuf, rawdoc},
    error::Error,
};
use tenure_codec::record::Cell;
use tenure_document::flow::spec::OnConflict;

use super::{
    collections::first_batch,
    conflict::{DocumentWrite, version_text},
    error::statement_errors,
};

/// Maximum size of the statements in one command. The server's limit is 16 MiB; this leaves room for the array's keys
/// and the command's other fields.
const MAX_COMMAND_BYTES: usize = 15 * 1024 * 1024;
/// Maximum number of statements in one command. The server's limit is 100,000.
const MAX_STATEMENTS: usize = 20_000;

/// A command that failed.
pub(super) struct FailedCommand {
    /// The index in `writes` of the first write that the failed command contained.
    pub(super) offset: usize,
    pub(super) error: Error,
}

/// Writes to one collection inside the session's open transaction.
pub(super) struct CollectionWriter<'w> {
    pub(super) database: &'w Database,
    pub(super) collection: &'w str,
    pub(super) session: &'w mut ClientSession,
}

impl CollectionWriter<'_> {
    /// Returns, for each write, whether it added a document. If it did not, its key was already stored. With
    /// `newer_by`, returns whether the write was applied.
    pub(super) async fn write(&mut self, writes: &[&DocumentWrite]) -> Result<Vec<bool>, FailedCommand> {
        let mut added = Vec::new();
        while added.len() < writes.len() {
            let offset = added.len();
            added.extend(self.write_some(&writes[offset..]).await.map_err(|error| FailedCommand { offset, error })?);
        }
        Ok(added)
    }

    /// Sends as many writes from the start of `writes` as fit into one command, and at least one. Returns, for each
    /// write that was sent, whether it added a document.
    async fn write_some(&mut self, writes: &[&DocumentWrite]) -> Result<Vec<bool>, Error> {
        match writes[0] {
            DocumentWrite::Insert(_) => {
                let documents = leading_inserts(writes);
                self.insert(&documents).await?;
                Ok(vec![true; documents.len()])
            }
            DocumentWrite::Upsert(_) => {
                let statements = leading_upserts(writes);
                let updates: RawArrayBuf = statements.iter().copied().collect();
                let response = self.run(rawdoc! { "update": self.collection, "updates": updates }).await?;
                Ok(upserted(&response, statements.len()))
            }
            DocumentWrite::AfterQuery { filter, document, on_conflict } => {
                let stored = self.stored(filter).await?;
                let is_new = stored.is_none();
                match (stored, on_conflict) {
                    (None, _) => self.insert(&[document]).await?,
                    (Some(_), OnConflict::Skip) => (),
                    (Some(stored), _) => self.replace(&stored, document, *on_conflict == OnConflict::Merge).await?,
                }
                Ok(vec![is_new])
            }
            DocumentWrite::UnlessOlder { filter, path, version, write } => {
                let stored = self.stored(filter).await?.and_then(|stored| version_text(&stored, path));
                let is_older = stored.is_some_and(|stored| version.is_older_than(Cell::Text(&stored)));
                if !is_older {
                    Box::pin(self.write_some(&[write])).await?;
                }
                Ok(vec![!is_older])
            }
        }
    }

    /// Inserts the documents. The driver splits them into several commands if necessary.
    async fn insert(&mut self, documents: &[&RawDocumentBuf]) -> Result<(), Error> {
        let collection = self.database.collection::<RawDocumentBuf>(self.collection);
        collection.insert_many(documents.to_vec()).session(&mut *self.session).await.map(drop)
    }

    /// Returns a stored document that matches `filter`. The query leaves no cursor open, because Amazon DocumentDB does
    /// not support cursors in transactions.
    async fn stored(&mut self, filter: &RawDocumentBuf) -> Result<Option<RawDocumentBuf>, Error> {
        let find = rawdoc! { "find": self.collection, "filter": filter.clone(), "limit": 1, "singleBatch": true };
        let found = self.database.run_raw_command(find).session(&mut *self.session).await?;
        Ok(first_batch(&found).next().map(RawDocumentBuf::try_from).transpose()?)
    }

    /// Deletes the stored document, and inserts the new one with the same `_id`. If it `merges`, the new one also gets
    /// the stored fields that it lacks.
    async fn replace(&mut self, stored: &RawDocumentBuf, document: &RawDocumentBuf, merges: bool) -> Result<(), Error> {
        let id = stored.get("_id")?.unwrap_or(RawBsonRef::Null);
        let delete = rawdoc! { "q": { "_id": { "$eq": id } }, "limit": 1 };
        self.run(rawdoc! { "delete": self.collection, "deletes": [delete] }).await?;
        let mut replacement = rawdoc! { "_id": id };
        let kept =
            stored.iter().flatten().filter(|(name, _)| merges && matches!(document.get(name.as_str()), Ok(None)));
        for (name, value) in kept.chain(document.iter().flatten()).filter(|(name, _)| name.as_str() != "_id") {
            replacement.append(name, value);
        }
        self.insert(&[&replacement]).await
    }

    async fn run(&mut self, command: RawDocumentBuf) -> Result<Document, Error> {
        let response = self.database.run_raw_command(command).session(&mut *self.session).await?;
        let error = statement_errors(&response).next();
        error.map_or(Ok(response), Err)
    }
}

/// Returns, for each statement of an `update` command, whether it inserted a document.
fn upserted(response: &Document, statements: usize) -> Vec<bool> {
    let mut inserted = vec![false; statements];
    for upsert in response.get_array("upserted").into_iter().flatten().filter_map(Bson::as_document) {
        let index = upsert.get_i32("index").map(i64::from).or_else(|_| upsert.get_i64("index"));
        if let Some(is_inserted) = index.ok().and_then(|index| inserted.get_mut(index as usize)) {
            *is_inserted = true;
        }
    }
    inserted
}

fn leading_inserts<'w>(writes: &[&'w DocumentWrite]) -> Vec<&'w RawDocumentBuf> {
    let document = |write: &'w DocumentWrite| if let DocumentWrite::Insert(it) = write { Some(it) } else { None };
    writes.iter().copied().map_while(document).collect()
}

/// Returns as many leading upserts as fit into one command, and at least one.
fn leading_upserts<'w>(writes: &[&'w DocumentWrite]) -> Vec<&'w RawDocumentBuf> {
    let (mut statements, mut bytes) = (Vec::new(), 0);
    for write in writes.iter().copied().take(MAX_STATEMENTS) {
        bytes += write.size();
        match write {
            DocumentWrite::Upsert(it) if bytes <= MAX_COMMAND_BYTES || statements.is_empty() => statements.push(it),
            _ => break,
        }
    }
    statements
}
