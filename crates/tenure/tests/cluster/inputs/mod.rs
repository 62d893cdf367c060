//! Tests of how a single node handles awkward feeds, files and documents. No data may be silently lost, changed or
//! duplicated, and no input may crash the node.
//!
//! These tests use only the command line and the API. To run them against another release, set `TENURE_TEST_PROGRAM` to
//! its binary.

mod documents;
mod guards;
mod http;
mod ingest;
mod limits;
mod outgoing;
mod positions;
mod postgres;
mod rows;
mod symptoms;

use crate::support::node;
