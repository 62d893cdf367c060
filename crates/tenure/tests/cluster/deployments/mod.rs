//! Tests of how a cluster copes with deployments, with failing stores, and with bad catalog rows from one customer.
//!
//! These tests use only the command line and the API. To run them against another release, set `TENURE_TEST_PROGRAM` to
//! the path of that release's binary.

mod aws;
mod backup;
mod catalogs;
mod clusters;
mod credentials;
mod files;
mod isolation;
#[cfg(feature = "mongodb")]
mod mongodb;
#[cfg(feature = "kafka")]
mod msk;
mod operator;
mod readiness;
mod rolling;
mod status;
mod store;
