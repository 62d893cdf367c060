//! Whose fault an error is, and its words.

use mongodb::{
    bson::{Bson, Document},
    error::{Error, ErrorKind, TRANSIENT_TRANSACTION_ERROR, WriteFailure},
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
        // An update that would change an immutable field, or make the document too large.
        | (Some(66 | 17419 | 17420), Some(first))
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
            ErrorKind::ServerSelection { ref message, .. } if is_incompatible(message) => Consequence::Refused,
            _ => Consequence::Lost,
        },
    }
}

/// A statement that failed within a command that did not.
struct StatementError {
    index: usize,
    code: i32,
    message: String,
    details: Option<Document>,
}

/// The first document that a command failed on.
#[derive(Clone, Copy)]
struct RefusedDocument<'e> {
    index: usize,
    code: i32,
    message: &'e str,
    /// The validation rule that it broke.
    rule: Option<&'e Bson>,
}

/// Errors of single statements come within an answer that says `ok`.
pub(super) fn statement_errors(answer: &Document) -> impl Iterator<Item = Error> {
    let errors = answer.get_array("writeErrors").into_iter().flatten().filter_map(|error| error.as_document());
    errors.map(|error| {
        let message = error.get_str("errmsg").unwrap_or_default().to_owned();
        let [index, code] = ["index", "code"].map(|name| error.get_i32(name).unwrap_or_default());
        let details = error.get_document("errInfo").ok().cloned();
        Error::custom(StatementError { index: index as usize, code, message, details })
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
        _ => refused_document(error).map(|it| (it.code, it.message)),
    }
}

fn refused_document(error: &Error) -> Option<RefusedDocument<'_>> {
    let (index, code, message, details) = if let ErrorKind::InsertMany(many) = &*error.kind {
        many.write_errors.as_ref()?.first().map(|it| (it.index, it.code, &it.message, &it.details))?
    } else {
        error.get_custom().map(|it: &StatementError| (it.index, it.code, &it.message, &it.details))?
    };
    Some(RefusedDocument { index, code, message, rule: details.as_ref().and_then(|it| it.get("details")) })
}

/// The server's or the driver's words, without the commands and topologies that they quote.
pub(crate) fn spoken(error: &Error) -> String {
    let rule = refused_document(error).and_then(|first| first.rule);
    match (of_server(error), &*error.kind) {
        (Some((UNAUTHORIZED, words)), _) => {
            let words = words.split(',').next().unwrap_or_default().replace("{ ", "");
            format!("{words}; the url needs a user with the role readWrite on the database")
        }
        (Some((_, words)), _) => rule.map_or_else(|| words.to_owned(), |rule| format!("{words}: {rule}")),
        (None, ErrorKind::ServerSelection { message, .. }) if is_incompatible(message) => {
            format!("{message} Amazon DocumentDB must be 5.0 or later")
        }
        (None, ErrorKind::ServerSelection { message, .. }) => no_primary(message),
        (None, ErrorKind::Authentication { message, .. }) => {
            format!("{message} Look at the url's user and password, and at authSource, which is often admin")
        }
        (None, ErrorKind::InvalidArgument { message, .. }) => message.clone(),
        (None, kind) => error.get_custom::<String>().cloned().unwrap_or_else(|| kind.to_string()),
    }
}

/// The driver reports a server whose protocol version it does not support as a failure to select a server.
fn is_incompatible(message: &str) -> bool {
    message.starts_with("Server at ") && message.contains("wire version")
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
    let remedy = if message.contains("RsGhost") {
        "; a new replica set needs rs.initiate()"
    } else if message.contains("UnknownIssuer") {
        "; name the certificate authority with tlsCAFile or SSL_CERT_FILE (for Amazon DocumentDB, the RDS bundle)"
    } else {
        ""
    };
    format!("no primary answers ({}){remedy}", servers.join("; "))
}
