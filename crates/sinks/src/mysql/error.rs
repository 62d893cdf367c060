//! Classifies the errors of the server and of the driver by their cause.

use mysql_async::{DriverError, Error, IoError, ServerError};

pub(super) const NULL_NOT_ALLOWED: u16 = 1048;
pub(super) const DUPLICATE_KEY: u16 = 1062;
pub(super) const NO_SUCH_CONNECTION: u16 = 1094;
pub(super) const NO_SUCH_DATABASE: u16 = 1049;
pub(super) const TABLE_ACCESS_DENIED: u16 = 1142;
pub(super) const NO_SUCH_TABLE: u16 = 1146;
/// MariaDB refuses to describe a table while another connection alters it.
pub(super) const TABLE_BEING_ALTERED: u16 = 1684;
/// The table has no partition for a row.
pub(super) const NO_PARTITION: [u16; 2] = [1526, 1748];
/// A transaction has exceeded the server's memory, its binary log cache or its lock table.
pub(super) const TOO_LARGE: [u16; 5] = [1037, 1041, 1197, 1206, 1705];
/// The errors of MySQL's `sql_require_primary_key` and of MariaDB's `innodb_force_primary_key`.
pub(super) const PRIMARY_KEY_REQUIRED: [u16; 2] = [3750, 1173];
pub(super) const TOO_MANY_CONNECTIONS: [u16; 3] = [1040, 1203, 1226];

/// A failed statement or login.
#[derive(Clone, Debug)]
pub(super) struct SqlError {
    pub(super) class: ErrorClass,
    /// The server's error number, or 0.
    pub(super) code: u16,
    pub(super) message: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ErrorClass {
    /// One row has an invalid value, or violates a constraint.
    Row,
    /// No row can be written until an operator changes a table, a privilege or a setting.
    Refused,
    /// Another transaction holds a lock.
    Locked,
    /// The connection is lost, or the server does not accept writes now.
    Unavailable,
    /// The error may affect only some flows, as a missing partition does, but is not the fault of their rows.
    Other,
}

impl SqlError {
    pub(super) fn refused(message: impl Into<String>) -> SqlError {
        SqlError { class: ErrorClass::Refused, code: 0, message: message.into() }
    }

    pub(super) fn unavailable(message: impl Into<String>) -> SqlError {
        SqlError { class: ErrorClass::Unavailable, code: 0, message: message.into() }
    }

    pub(super) fn is_transient(&self) -> bool {
        matches!(self.class, ErrorClass::Locked | ErrorClass::Unavailable)
    }

    pub(super) fn within(self, context: &str) -> SqlError {
        SqlError { message: format!("{context}: {}", self.message), ..self }
    }
}

/// Treats a table that does not exist as an empty one.
pub(super) fn or_empty<T: Default>(result: Result<T, SqlError>) -> Result<T, SqlError> {
    result.or_else(|error| if error.code == NO_SUCH_TABLE { Ok(T::default()) } else { Err(error) })
}

impl From<Error> for SqlError {
    fn from(error: Error) -> SqlError {
        match error {
            Error::Server(ServerError { code, message, state }) => {
                SqlError { class: class(code, &state), code, message: format!("{message} (error {code})") }
            }
            Error::Io(IoError::Io(error)) => match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(rustls::Error::InvalidCertificate(_)) => SqlError::refused(format!(
                    "TLS: {error}; set ssl-ca to the file with the server's certificate authority, and connect with a \
                     name that the certificate lists, or with ssl-mode=VERIFY_CA"
                )),
                _ => SqlError::unavailable(error.to_string()),
            },
            Error::Driver(DriverError::NoClientSslFlagFromServer) => {
                SqlError::refused("the connection string requires TLS, but the server does not offer it")
            }
            Error::Driver(DriverError::PacketTooLarge) => SqlError {
                class: ErrorClass::Other,
                ..SqlError::refused("a statement is too large; raise the server's max_allowed_packet")
            },
            Error::Driver(error @ (DriverError::UnknownAuthPlugin { .. } | DriverError::CleartextPluginDisabled)) => {
                SqlError::refused(format!("{error} Use caching_sha2_password or mysql_native_password for this user"))
            }
            Error::Io(IoError::Tls(error)) => SqlError::refused(format!("TLS: {error}")),
            error => SqlError::unavailable(error.to_string()),
        }
    }
}

fn class(code: u16, state: &str) -> ErrorClass {
    match (code, state.get(..2).unwrap_or_default()) {
        // A lock timeout, a deadlock, or a table that was altered during the transaction or is being altered now.
        (1205 | 1213 | 1412 | TABLE_BEING_ALTERED, _) => ErrorClass::Locked,
        // A trigger's SIGNAL, which can have any SQLSTATE.
        (1644, _) => ErrorClass::Row,
        // The server is read-only, or the connection was killed or has timed out.
        (1290 | 1792 | 1836 | 3100 | 3101 | 1317 | 1927 | 4031, _) | (_, "08") => ErrorClass::Unavailable,
        _ if TOO_MANY_CONNECTIONS.contains(&code) => ErrorClass::Unavailable,
        // An ambiguous column in a trigger, a full disk or table, a column without a default, or a generated column.
        (1052 | 1021 | 1114 | 1364 | 1906 | 3105, _) => ErrorClass::Refused,
        // The AUTO_INCREMENT counter is exhausted.
        (167 | 1467, _) => ErrorClass::Refused,
        // A row that is too large, an invalid value, or a check constraint.
        (1118 | 1265 | 1366 | 3819, _) | (_, "22" | "23" | "45") => ErrorClass::Row,
        (_, "28" | "42") => ErrorClass::Refused,
        _ => ErrorClass::Other,
    }
}
