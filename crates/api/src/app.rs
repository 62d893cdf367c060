//! The state that the handlers share.

use std::sync::Arc;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};
use tenure_node::backend::Backend;
use tenure_system::keyring::Keyring;

use crate::settings::ApiSettings;

/// The state shared by all handlers.
pub(crate) struct App {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) settings: ApiSettings,
    pub(crate) request_counters: RequestCounters,
    /// Identifies this process in the `mark` field of a flow listing. The mark is a cursor: a client sends it back to
    /// get only later changes. Marks with another process's prefix are ignored.
    pub(crate) mark_prefix: String,
    /// Encrypts the event IDs for tokens with labels.
    pub(crate) event_keys: Keyring,
}

pub(crate) type Shared = Arc<App>;

/// Counts handled requests by method, route and response status.
#[derive(Default)]
pub(crate) struct RequestCounters(pub(crate) Family<RequestLabels, Counter>);

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
pub(crate) struct RequestLabels {
    pub(crate) method: &'static str,
    pub(crate) path: String,
    pub(crate) status: u16,
}
