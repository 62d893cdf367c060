//! The sinks, which store records and check the fence as they do so. [`registry`] opens the sink that a flow names.

mod blocking;
mod budget;
pub mod built;
mod check_login;
mod column_adder;
mod conflict_key;
mod convert;
mod cleanup;
mod database;
mod flow_rows;
mod handle;
mod http;
pub mod invalid_row;
mod load;
#[cfg(feature = "mongodb")]
pub mod mongodb;
#[cfg(feature = "mysql")]
pub mod mysql;
pub mod postgres;
pub mod registry;
mod own_tables;
mod rejected_file;
mod rejections;
mod repeat_key;
mod required;
mod retention;
mod retry;
#[cfg(feature = "s3")]
pub mod s3;
pub mod serve;
mod skipped;
mod sqlite;
pub mod stdout;
mod table_checks;
mod usage_log;
mod wanted_table;
