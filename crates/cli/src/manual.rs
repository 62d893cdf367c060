//! Generates the manual's reference pages for commands and documents, and checks the manual's links.

pub(crate) mod commands;
pub(crate) mod fields;
mod links;
