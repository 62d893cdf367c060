//! Tests of catalogs, which create flows from a list in the user's own database, file or web service.

mod dynamodb;
mod fleet;
#[cfg(feature = "mongodb")]
mod mongodb;
#[cfg(feature = "mysql")]
mod mysql;
mod on_call;
mod prune;
mod secrets;
mod sources;
