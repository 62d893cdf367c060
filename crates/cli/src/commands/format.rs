//! The output format for results and errors.

use clap::ValueEnum;

/// The output format of a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(super) enum Format {
    /// Human-readable text and tables.
    Table,
    /// A single JSON document.
    Json,
    /// One JSON document per line.
    Ndjson,
}
