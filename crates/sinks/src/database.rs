//! The interface of the sinks that store a fence. The rest of Tenure uses them without naming them.

use std::sync::Arc;

use tenure_codec::record::Cell;
use tenure_connector::{
    sink::{FlowSink, Hub},
    world::World,
};
use tenure_document::flow::{
    Reason, Spec,
    spec::{Column, Database, DatabaseAddress},
};
use tenure_net::reach::Reach;
use tenure_system::secret;

use crate::{budget::Budgets, rejections::RejectionStreaks};

/// One kind of database.
pub(crate) trait DatabaseKind: Sync {
    /// Returns the sink's key in a flow document, which is also the name of its cargo feature, if it has one.
    fn kind(&self) -> &'static str;

    /// Returns the address of `database` with the values of its secrets. Flows with the same address share a hub. May
    /// block.
    fn address(&self, database: &Database) -> Result<String, Reason> {
        match database.address() {
            DatabaseAddress::Plain(address) => Ok(address.to_owned()),
            DatabaseAddress::Secret(url) => secret::resolve(url),
        }
    }

    /// Creates a hub, without connecting yet. May block, and must be called inside a Tokio runtime.
    fn start(&self, settings: HubSettings<'_>) -> Result<Arc<dyn DatabaseHub>, Reason>;

    /// Checks, without a server, that a column with its declared type accepts `cell`.
    fn check_value(&self, name: &str, column: &Column, cell: Cell<'_>, empty_as_null: bool) -> Result<(), String>;
}

/// What a new hub needs to know.
pub(crate) struct HubSettings<'s> {
    pub(crate) database: &'s Database,
    /// The result of [`DatabaseKind::address`].
    pub(crate) address: &'s str,
    /// What the hosts in that address may resolve to.
    pub(crate) reach: Reach,
    /// The label of this process's connections.
    pub(crate) application_name: &'s str,
    pub(crate) budgets: &'s Budgets,
    pub(crate) world: Arc<dyn World>,
}

/// The connections and tasks that all flows with one address share.
pub(crate) trait DatabaseHub: Hub {
    /// Creates the handle of one flow, whose sink must be of the hub's kind.
    fn handle(self: Arc<Self>, spec: &Spec, rejections: RejectionStreaks) -> Arc<dyn FlowSink>;
}
