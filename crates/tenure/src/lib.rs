//! Tenure keeps every feed running on exactly one node of a cluster. This crate carries out the decisions of the state
//! machines in `tenure_core`, and contains the user-facing parts: the command line, the settings and the HTTP API.

pub mod api;
pub mod backend;
pub mod calendar;
pub mod changes;
pub mod cli;
pub mod config;
pub mod demo;
pub mod director;
pub mod documents;
pub mod events;
pub mod identity;
#[cfg(test)]
mod manual;
pub mod node;
pub mod status;
pub mod read_model;
pub mod records;
pub mod runtime;
pub mod tails;
pub mod up;
pub mod verify;
