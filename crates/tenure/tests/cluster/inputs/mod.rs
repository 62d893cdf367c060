//! What one node does with awkward feeds, files and documents: nothing is lost, changed or doubled in silence, and
//! nothing crashes it.
//!
//! These tests use only the command line and the API. To run them against another release, set `TENURE_TEST_PROGRAM`
//! to its binary.

mod documents;
mod guards;
mod http;
mod ingest;
mod limits;
mod positions;
mod postgres;
mod rows;
mod symptoms;
mod websocket;

use crate::support::{node, upstream};
