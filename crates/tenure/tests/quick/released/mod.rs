//! What users built on an earlier release keeps working: its stored data, its HTTP API, its documents and its metrics.

mod data;
mod growth;
mod interfaces;
