//! The kinds of database that this build can write to.

use tenure_codec::record::{Cell, Row};
use tenure_document::flow::{Reason, reason::Code, spec::Sink};

use crate::{
    database::DatabaseKind, invalid_row::InvalidRow, postgres::PostgresSinks, required::RequiredColumns,
    sqlite::SqliteSinks,
};

const ALWAYS_BUILT: &[&dyn DatabaseKind] = &[&PostgresSinks, &SqliteSinks];
/// The kinds that need a cargo feature.
const OPTIONAL: &[&dyn DatabaseKind] = &[
    #[cfg(feature = "mongodb")]
    &crate::mongodb::MongoDbSinks,
    #[cfg(feature = "mysql")]
    &crate::mysql::MySqlSinks,
    #[cfg(feature = "s3")]
    &crate::s3::S3Sinks,
];

pub(crate) fn find(kind: &str) -> Option<&'static dyn DatabaseKind> {
    ALWAYS_BUILT.iter().chain(OPTIONAL).copied().find(|sink| sink.kind() == kind)
}

/// Returns the keys of the optional sinks that this build has.
pub fn built_kinds() -> impl Iterator<Item = &'static str> {
    OPTIONAL.iter().map(|sink| sink.kind())
}

/// Returns the error for using a kind of database that this build lacks.
pub fn not_built(kind: &str) -> Reason {
    let detail = format!(
        "this program was built without support for {kind}; install a Tenure release package, or build Tenure with \
         `--features {kind}`"
    );
    Reason::new(Code::SinkRefuses, detail)
}

/// Checks, without a server, that a row has its key, and fits the column types that the document declares.
/// Every row passes unless `sink` is a database that this build has, and has a single table.
///
/// # Errors
/// Returns the reason why the sink would reject the record.
pub fn check_row(sink: &Sink, row: Row<'_>) -> Result<(), InvalidRow> {
    let Some((kind, table)) = find(sink.kind()).zip(sink.table()) else { return Ok(()) };
    RequiredColumns::of(sink.settings()).check_cells(|cell| row.cell(cell) == Cell::Null).map_err(InvalidRow)?;
    let mut cells = table.columns.iter().zip(row.iter());
    cells
        .try_for_each(|((name, column), cell)| kind.check_value(name, column, cell, table.empty_as_null))
        .map_err(InvalidRow)
}
