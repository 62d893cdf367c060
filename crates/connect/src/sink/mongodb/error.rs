//! Whose fault an error is, and its words.

use mongodb::{
    bson::Document,
    error::{Error, ErrorKind, IndexedWriteError, TRANSIENT_TRANSACTION_ERROR, WriteFailure},
};

pub(super) const UNAUTHORIZED: i32 = 13;
pub(super) const NAMESPACE_EXISTS: i32 = 48;
pub(super) const DUPLICATE_KEY: i32 = 11000;

/// What follows from an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Consequence {
    /// A document's own fault: which of those that were sent.
    Row(usize),
    /// Nothing goes in before somebody mends the collection, a right or the server. So is every error that is not known:
    /// it sets no row aside.
    Refused,
    /// Another transaction is in the way, or a claim has ended ours.
    Conflict,
    /// No answer, or a server that cannot now.
    Lost,
}

pub(super) fn consequence(error: &Error) -> Consequence {
    match (code(error), refused_document(error)) {
        // A key that is there, a validator; a value, a depth, a name, an `_id`, a shard key or a size that there cannot be.
        (Some(DUPLICATE_KEY | 121 | 2 | 15 | 52 | 53 | 57 | 61 | 10334), Some(first))
        // What an index cannot hold: parallel arrays, shapes and points, a hashed array, a language, a long key.
        | (Some(171 | 13026 | 13027 | 16755 | 16804 | 16766 | 17261 | 17262 | 17280), Some(first)) => Consequence::Row(first.index),
        // LockTimeout, MaxTimeMSExpired, WriteConflict, NoSuchTransaction, a transaction's lifetime, Interrupted.
        (Some(24 | 50 | 112 | 251 | 290 | 11601), _) => Consequence::Conflict,
        // A shard or a majority that is out of reach; a server that shuts down, or is the primary no more.
        (Some(6 | 7 | 64 | 89 | 133 | 134 | 262 | 9001 | 91 | 189 | 10107 | 11600 | 11602 | 13435 | 13436), _) => Consequence::Lost,
        (Some(_), _) if error.contains_label(TRANSIENT_TRANSACTION_ERROR) => Consequence::Conflict,
        (Some(_), _) => Consequence::Refused,
        (None, _) => match *error.kind {
            ErrorKind::Transaction { .. }
            | ErrorKind::IncompatibleServer { .. }
            | ErrorKind::InvalidArgument { .. }
            | ErrorKind::InvalidTlsConfig { .. }
            | ErrorKind::Authentication { .. }
            | ErrorKind::Custom(_) => Consequence::Refused,
            _ => Consequence::Lost,
        },
    }
}

/// A statement that failed within a command that did not.
struct StatementError {
    code: i32,
    message: String,
}

/// Errors of single statements come within an answer that says `ok`.
pub(super) fn statement_errors(answer: &Document) -> impl Iterator<Item = Error> {
    let errors = answer.get_array("writeErrors").into_iter().flatten().filter_map(|error| error.as_document());
    errors.map(|error| {
        let message = error.get_str("errmsg").unwrap_or_default().to_owned();
        Error::custom(StatementError { code: error.get_i32("code").unwrap_or_default(), message })
    })
}

pub(super) fn code(error: &Error) -> Option<i32> {
    of_server(error).map(|(code, _)| code)
}

fn of_server(error: &Error) -> Option<(i32, &str)> {
    match &*error.kind {
        ErrorKind::Command(it) => Some((it.code, &it.message)),
        ErrorKind::Write(WriteFailure::WriteError(it)) => Some((it.code, &it.message)),
        ErrorKind::Write(WriteFailure::WriteConcernError(it)) => Some((it.code, &it.message)),
        ErrorKind::Custom(_) => error.get_custom().map(|it: &StatementError| (it.code, it.message.as_str())),
        _ => refused_document(error).map(|it| (it.code, it.message.as_str())),
    }
}

fn refused_document(error: &Error) -> Option<&IndexedWriteError> {
    if let ErrorKind::InsertMany(many) = &*error.kind { many.write_errors.as_ref()?.first() } else { None }
}

/// The server's or the driver's words, without the commands and topologies that they quote.
pub(crate) fn spoken(error: &Error) -> String {
    let rule = refused_document(error).and_then(|first| first.details.as_ref()?.get("details"));
    match (of_server(error), &*error.kind) {
        (Some((UNAUTHORIZED, words)), _) => {
            let words = words.split(',').next().unwrap_or_default().replace("{ ", "");
            format!("{words}; the url needs a user with the role readWrite on the database")
        }
        (Some((_, words)), _) => rule.map_or_else(|| words.to_owned(), |rule| format!("{words}: {rule}")),
        (None, ErrorKind::ServerSelection { message, .. }) => no_primary(message),
        (None, ErrorKind::Authentication { message, .. }) => {
            format!("{message} Look at the url's user and password, and at authSource, which is often admin")
        }
        (None, ErrorKind::InvalidArgument { message, .. }) => message.clone(),
        (None, kind) => error.get_custom::<String>().cloned().unwrap_or_else(|| kind.to_string()),
    }
}

/// The driver has what it knows of each server in its message only.
fn no_primary(message: &str) -> String {
    let server = |known: &str| {
        let after = |key, end| known.split_once(key).and_then(|(_, rest)| rest.split(end).next());
        let state = after("Error: Kind: ", ", labels").or_else(|| after("Type: ", ",")).unwrap_or_default();
        let state = if state.starts_with("Unknown") { "silent" } else { state };
        format!("{}: {state}", known.split(',').next().unwrap_or_default())
    };
    let servers: Vec<String> = message.split("Address: ").skip(1).map(server).collect();
    if servers.is_empty() {
        return "no server is of the replica set that the url names; look at its replicaSet".to_owned();
    }
    let remedy = if message.contains("RsGhost") { "; a new replica set needs rs.initiate()" } else { "" };
    format!("no primary answers ({}){remedy}", servers.join("; "))
}
