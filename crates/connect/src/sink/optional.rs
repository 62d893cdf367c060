//! The interface of the sinks that need a cargo feature. The rest of Tenure uses them without naming them.

use std::sync::Arc;

use tenure_core::flow::{
    Reason, Spec,
    reason::Code,
    spec::{Database, DatabaseAddress, Sink},
};

use super::{FlowSink, Hub, OPTIONAL_SINKS, rejections::RejectionStreaks};
use crate::{record::Cell, secret, world::World};

/// One kind of optional sink.
pub(super) trait OptionalSink: Sync {
    /// Returns the sink's key in a flow document, which is also the name of its cargo feature.
    fn kind(&self) -> &'static str;

    /// Returns the address of `database` with the values of its secrets. Flows with the same address share a hub. May
    /// block.
    fn address(&self, database: &Database) -> Result<String, Reason> {
        match database.address() {
            DatabaseAddress::Plain(address) => Ok(address.to_owned()),
            DatabaseAddress::Secret(url) => secret::resolve(url),
        }
    }

    /// Creates the hub for a result of [`OptionalSink::address`], without connecting yet. May block.
    fn start(
        &self,
        address: &str,
        application_name: &str,
        world: Arc<dyn World>,
    ) -> Result<Arc<dyn OptionalHub>, Reason>;

    /// Checks, without a server, that a column with the declared type `wanted` accepts `cell`.
    fn check_value(
        &self,
        column: &str,
        wanted: Option<&str>,
        cell: Cell<'_>,
        empty_as_null: bool,
    ) -> Result<(), String>;
}

/// The hub of an optional sink.
pub(super) trait OptionalHub: Hub {
    /// Creates the handle of one flow, whose sink must be of the hub's kind.
    fn handle(self: Arc<Self>, spec: &Spec, rejections: RejectionStreaks) -> Arc<dyn FlowSink>;
}

pub(super) fn find(kind: &str) -> Option<&'static dyn OptionalSink> {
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
