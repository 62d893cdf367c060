//! The error that makes a node exit.

/// The reason why a node could not start, or had to exit.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StartError(pub String);
