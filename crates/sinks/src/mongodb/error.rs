//! Classifies MongoDB errors and formats their messages.

use mongodb::{
    bson::{Bson, Document},
    error::{Error, ErrorKind, TRANSIENT_TRANSACTION_ERROR, WriteFailure},
};

pub(super) const UNAUTHORIZED: i32 = 13;
pub(super) const NAMESPACE_NOT_FOUND: i32 = 26;
pub(super) const NAMESPACE_EXISTS: i32 = 48;
pub(super) const DUPLICATE_KEY: i32 = 11000;

/// The class of an error, which decides how it is handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ErrorClass {
    /// One document caused the error. Contains its index among the documents that were sent.
    Row(usize),
    /// Nothing can be written until an operator fixes the collection, the privileges or the server. Unknown errors are
    /// in this class too, so that they never cause a row to be rejected.
    Permanent,
    /// Another transaction is blocking ours, or a claim has aborted ours.
    Conflict,
    /// The server did not respond, or is temporarily unavailable.
    Unavailable,
}

pub(super) fn error_class(error: &Error) -> ErrorClass {
    match (code(error), rejected_document(error)) {
        // A duplicate key, a failed validation, or an invalid value, depth, field name, `_id`, shard key or size.
        (Some(DUPLICATE_KEY | 121 | 2 | 15 | 52 | 53 | 57 | 61 | 10334), Some(first))
        // An update that would change an immutable field, or make the document too large.
        | (Some(66 | 17419 | 17420), Some(first))
        // Values that cannot be indexed: parallel arrays, invalid geometry, an array in a hashed index, an unsupported
        // language, or a key that is too long.
        | (Some(171 | 13026 | 13027 | 16755 | 16804 | 16766 | 17261 | 17262 | 17280), Some(first)) => ErrorClass::Row(first.index),
        // LockTimeout, MaxTimeMSExpired, WriteConflict, NoSuchTransaction, TransactionExceededLifetimeLimitSeconds and
        // Interrupted.
        (Some(24 | 50 | 112 | 251 | 290 | 11601), _) => ErrorClass::Conflict,
        // A shard or a majority is unreachable, or the server is shutting down or is no longer the primary.
        (Some(6 | 7 | 64 | 89 | 133 | 134 | 262 | 9001 | 91 | 189 | 10107 | 11600 | 11602 | 13435 | 13436), _) => ErrorClass::Unavailable,
        (Some(_), _) if error.contains_label(TRANSIENT_TRANSACTION_ERROR) => ErrorClass::Conflict,
        (Some(_), _) => ErrorClass::Permanent,
        (None, _) => match *error.kind {
            ErrorKind::Transaction { .. }
            | ErrorKind::IncompatibleServer { .. }
            | ErrorKind::InvalidArgument { .. }
            | ErrorKind::InvalidTlsConfig { .. }
            | ErrorKind::Authentication { .. }
            | ErrorKind::Custom(_) => ErrorClass::Permanent,
            ErrorKind::ServerSelection { ref message, .. } if is_incompatible(message) => ErrorClass::Permanent,
            _ => ErrorClass::Unavailable,
        },
    }
}

/// The error of one statement in a command that succeeded as a whole.
struct StatementError {
    index: usize,
    code: i32,
    message: String,
    details: Option<Document>,
}

/// The first document that a command failed on.
#[derive(Clone, Copy)]
struct RejectedDocument<'e> {
    index: usize,
    code: i32,
    message: &'e str,
    /// The validation rule that the document violated.
    rule: Option<&'e Bson>,
}

/// Returns the errors of individual statements, which the server reports inside a response that has `ok: 1`.
pub(super) fn statement_errors(response: &Document) -> impl Iterator<Item = Error> {
    let errors = response.get_array("writeErrors").into_iter().flatten().filter_map(|error| error.as_document());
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
        _ => rejected_document(error).map(|it| (it.code, it.message)),
    }
}

fn rejected_document(error: &Error) -> Option<RejectedDocument<'_>> {
    let (index, code, message, details) = if let ErrorKind::InsertMany(many) = &*error.kind {
        many.write_errors.as_ref()?.first().map(|it| (it.index, it.code, &it.message, &it.details))?
    } else {
        error.get_custom().map(|it: &StatementError| (it.index, it.code, &it.message, &it.details))?
    };
    Some(RejectedDocument { index, code, message, rule: details.as_ref().and_then(|it| it.get("details")) })
}

/// Returns the server's or the driver's error message, without the commands and topology dumps that they include.
pub fn error_message(error: &Error) -> String {
    let rule = rejected_document(error).and_then(|first| first.rule);
    match (of_server(error), &*error.kind) {
        (Some((UNAUTHORIZED, message)), _) => {
            let message = message.split(',').next().unwrap_or_default().replace("{ ", "");
            format!("{message}; the user in the URL needs the readWrite role on the database")
        }
        (Some((_, message)), _) => rule.map_or_else(|| message.to_owned(), |rule| format!("{message}: {rule}")),
        (None, ErrorKind::ServerSelection { message, .. }) if is_incompatible(message) => {
            format!("{message} Amazon DocumentDB must be 5.0 or later")
        }
        (None, ErrorKind::ServerSelection { message, .. }) => no_primary(message),
        (None, ErrorKind::Authentication { message, .. }) => {
            format!("{message} Check the user and password in the URL, and authSource, which is often admin")
        }
        (None, ErrorKind::InvalidArgument { message, .. }) => message.clone(),
        (None, kind) => error.get_custom::<String>().cloned().unwrap_or_else(|| kind.to_string()),
    }
}

/// Returns true if a server selection error means that the driver does not support the server's protocol version.
fn is_incompatible(message: &str) -> bool {
    message.starts_with("Server at ") && message.contains("wire version")
}

/// Summarises a server selection error. The driver exposes the state of each server only in the message text, so this
/// parses the message.
fn no_primary(message: &str) -> String {
    let server = |known: &str| {
        let after = |key, end| known.split_once(key).and_then(|(_, rest)| rest.split(end).next());
        let state = after("Error: Kind: ", ", labels").or_else(|| after("Type: ", ",")).unwrap_or_default();
        let state = if state.starts_with("Unknown") { "no response" } else { state };
        format!("{}: {state}", known.split(',').next().unwrap_or_default())
    };
    let servers: Vec<String> = message.split("Address: ").skip(1).map(server).collect();
    if servers.is_empty() {
        return "no server belongs to the replica set named in the URL; check the replicaSet option".to_owned();
    }
    let remedy = if message.contains("RsGhost") {
        "; a new replica set needs rs.initiate()"
    } else if message.contains("UnknownIssuer") {
        "; set the certificate authority with tlsCAFile or SSL_CERT_FILE (for Amazon DocumentDB, use the RDS \
         bundle)"
    } else {
        ""
    };
    format!("no primary is reachable ({}){remedy}", servers.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_selection_error_is_summarised_by_server() {
        let message = "Servers: [ { Address: a:1, Type: RsGhost, Average RTT: 1ms }, { Address: b:2, Type: Unknown } ]";
        assert_eq!(
            no_primary(message),
            "no primary is reachable (a:1: RsGhost; b:2: no response); a new replica set needs rs.initiate()"
        );
    }
}
