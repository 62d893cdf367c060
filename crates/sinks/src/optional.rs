//! The interface of the sinks that need a cargo feature. The rest of Tenure uses them without naming them.

use std::sync::Arc;

use tenure_codec::record::Cell;
use tenure_core::flow::{
    Reason, Spec,
    spec::{Database, DatabaseAddress},
};
use tenure_pipeline::{
    sink::{FlowSink, Hub},
    world::World,
};
use tenure_system::secret;

use crate::{budget::Budgets, rejections::RejectionStreaks};

/// One kind of optional sink.
pub(crate) trait OptionalSink: Sync {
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
        budgets: &Budgets,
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
pub(crate) trait OptionalHub: Hub {
    /// Creates the handle of one flow, whose sink must be of the hub's kind.
    fn handle(self: Arc<Self>, spec: &Spec, rejections: RejectionStreaks) -> Arc<dyn FlowSink>;
}
