//! Errors that prevent a server from starting, with their remedies.

use std::{fmt, io, path::PathBuf};

/// An error that prevents a server from starting. Nothing was changed on disk unless the message says so.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// Another process has the data directory open.
    #[error("{dir} is in use by another process; stop that process, or use a different data directory")]
    InUse {
        /// The data directory.
        dir: PathBuf,
    },
    /// A file is corrupt, or a required file is missing. The server never attempts a repair.
    #[error(
        "{file}: {what}. Nothing was repaired or truncated, because that could lose acknowledged commits. If the \
         cluster has other servers, empty this server's data directory and restart it; it joins as a new member. If \
         this is the only server, restore the directory from a backup"
    )]
    Damaged {
        /// The affected file.
        file: PathBuf,
        /// A description of the problem.
        what: String,
    },
    /// An I/O operation failed.
    #[error("{at}: {source}")]
    Io {
        /// The file or address on which the operation failed.
        at: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The cluster could not be joined.
    #[error("cannot join the cluster: {why}")]
    Join {
        /// The error from each address that was tried.
        why: String,
    },
    /// A setting conflicts with another setting or with the contents of the data directory.
    #[error("{why}")]
    Config {
        /// A description of the conflict and how to fix it.
        why: String,
    },
    /// Raft failed to start.
    #[error("cannot start Raft: {why}")]
    Raft {
        /// The error that openraft reported.
        why: String,
    },
}

impl EngineError {
    pub(crate) fn damaged(file: impl Into<PathBuf>, what: impl Into<String>) -> EngineError {
        EngineError::Damaged { file: file.into(), what: what.into() }
    }

    pub(crate) fn io(at: impl fmt::Display, source: io::Error) -> EngineError {
        EngineError::Io { at: at.to_string(), source }
    }
}
