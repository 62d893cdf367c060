//! Tests of how a cluster copes with deployments, failing stores, and a single customer's bad catalog rows.
//!
//! These tests use only the command line and the API. To run them against another release, set `TENURE_TEST_PROGRAM` to
//! its binary.

mod aws;
mod backup;
mod catalogs;
mod clusters;
mod credentials;
mod files;
#[cfg(feature = "mongodb")]
mod mongodb;
mod operator;
mod readiness;
mod rolling;
mod status;
mod store;
