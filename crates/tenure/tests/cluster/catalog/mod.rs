//! Tests of catalogs, which create flows from a list in the user's own database, file or web service.

mod bad_templates;
mod dry_run;
mod dynamodb;
mod fleet;
mod guarantees;
mod history;
mod holds;
pub(crate) mod hosts;
#[cfg(feature = "mongodb")]
mod mongodb;
#[cfg(feature = "mysql")]
mod mysql;
mod on_call;
pub(crate) mod one_node;
mod prune;
mod rollout_control;
mod secrets;
mod sources;
mod split;
mod trial;
