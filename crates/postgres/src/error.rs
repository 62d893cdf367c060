//! Describes the errors of the PostgreSQL driver.

use std::fmt::Write as _;

use crate::sqlstate::{has_no_partition, remedy};

/// Formats an error with its SQLSTATE and any hint or remedy. For a client-side error, the text includes the error's
/// `source()`, because `tokio_postgres` puts the useful details there.
pub fn error_message(error: &tokio_postgres::Error) -> String {
    use std::error::Error as _;
    let Some(db) = error.as_db_error() else {
        return error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {source}"));
    };
    let mut message = format!("{} ({})", db.message(), db.code().code());
    // For a missing partition, the detail shows the row's partition key.
    for more in db.detail().filter(|_| has_no_partition(db)).into_iter().chain(db.hint().or_else(|| remedy(db))) {
        // Writing to a `String` cannot fail.
        let _infallible = write!(message, "; {}", more.trim_end_matches('.'));
    }
    message
}
