//! Fields that the documents of Tenure's own collections have in common.

use mongodb::bson::{Document, doc};
use tenure_document::token::Token;

/// Reads an unsigned integer. MongoDB has no such type, so each `u64` is stored as an `i64` with the same bits. An
/// `i32` is accepted too, because exporting and importing the database may convert small values to that type.
pub(super) fn number(document: &Document, name: &str) -> Option<u64> {
    document.get_i64(name).or_else(|_| document.get_i32(name).map(i64::from)).ok().map(|n| n as u64)
}

/// Reads the fencing token.
pub(super) fn token(document: &Document) -> Option<Token> {
    let [lineage, epoch, attempt] = ["lineage", "epoch", "attempt"].map(|name| number(document, name));
    Some(Token { lineage: lineage?, epoch: epoch?, attempt: attempt? as u32 })
}

pub(super) fn token_fields(Token { lineage, epoch, attempt }: Token) -> Document {
    doc! { "lineage": lineage as i64, "epoch": epoch as i64, "attempt": i64::from(attempt) }
}

/// Returns a sort order, or the key of an index, that is ascending (1) or descending (-1) in all fields.
pub(super) fn sorted_by(fields: &[&str], direction: i32) -> Document {
    fields.iter().map(|field| ((*field).to_owned(), direction.into())).collect()
}
