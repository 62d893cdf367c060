//! The optional sinks of this build.

use tenure_codec::record::Cell;
use tenure_core::flow::{Reason, reason::Code, spec::Sink};

use crate::optional::OptionalSink;

/// The sinks of this build that need a cargo feature.
const OPTIONAL_SINKS: &[&dyn OptionalSink] = &[
    #[cfg(feature = "mongodb")]
    &crate::mongodb::MongoDbSinks,
    #[cfg(feature = "mysql")]
    &crate::mysql::MySqlSinks,
    #[cfg(feature = "s3")]
    &crate::s3::S3Sinks,
];

pub(crate) fn find(kind: &str) -> Option<&'static dyn OptionalSink> {
    OPTIONAL_SINKS.iter().copied().find(|sink| sink.kind() == kind)
}

/// Returns the keys of the optional sinks that this build has.
pub fn built_kinds() -> impl Iterator<Item = &'static str> {
    OPTIONAL_SINKS.iter().map(|sink| sink.kind())
}

/// Returns the error for using a kind of database that this build lacks.
pub fn not_built(kind: &str) -> Reason {
    let detail = format!(
        "this program was built without support for {kind}; install a Tenure release package, or build Tenure with \
         `--features {kind}`"
    );
    Reason::new(Code::SinkRefuses, detail)
}

/// Checks, without a server, that a column with the declared type `wanted` accepts `cell`. Every value passes unless
/// `sink` is an optional sink that this build has.
///
/// # Errors
/// Returns the reason why the sink would reject the record.
pub fn check_value(sink: &Sink, column: &str, wanted: Option<&str>, cell: Cell<'_>) -> Result<(), String> {
    let empty_as_null = sink.table().is_some_and(|table| table.empty_as_null);
    find(sink.kind()).map_or(Ok(()), |sink| sink.check_value(column, wanted, cell, empty_as_null))
}
