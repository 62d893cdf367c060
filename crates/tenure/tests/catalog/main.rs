//! Flows that follow a list in the user's own database, file or web service.

#[path = "../cluster/mod.rs"]
mod cluster;
mod fleet;
mod person;
mod secrets;
mod sources;
