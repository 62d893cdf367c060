//! The error of the checks that need no database server.

/// A sink would reject a row, because a value is missing or does not fit its column.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidRow(pub String);
