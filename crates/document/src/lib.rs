//! The documents that users write, and the basic types that all other crates use. This crate is pure: it never blocks,
//! reads a clock, opens a socket or draws its own random numbers.
//!
//! Suggested reading order:
//!
//! 1. [`id`], [`token`], [`moment`]: the basic types.
//! 2. [`flow`]: flow documents, their guarantees, and the reasons that a flow reports.
//! 3. [`catalog`]: the document that turns a list of feeds into flows; [`list`]: the rows of such a list.
//! 4. [`features`], [`release`]: which nodes can run a document.
//! 5. [`credentials`]: which texts of a document are sealed without being declared as secrets.
//! 6. [`load`]: parses documents, and reports each error with its location.

pub mod base_url;
pub mod catalog;
pub mod credentials;
pub mod features;
pub mod flow;
pub mod host;
pub mod id;
pub mod list;
pub mod load;
pub mod moment;
pub mod parse_error;
pub mod percent;
pub mod release;
pub mod sharing;
pub mod text;
pub mod token;
mod version;
