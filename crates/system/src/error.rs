//! The errors of a process's settings and of its start.

/// The reason why a node could not start, or had to exit.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StartError(pub String);

/// The value of a setting is invalid, or the secret that it refers to cannot be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSetting(pub String);
