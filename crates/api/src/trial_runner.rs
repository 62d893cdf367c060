//! The function with which a node's host lets the API try flows.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use serde_json::Value;
use tenure_document::flow::Spec;
use tokio::sync::Semaphore;

/// Maximum number of rows that one server tries at a time. Each trial holds connections and records.
pub(crate) const MAX_CONCURRENT_TRIALS: usize = 8;

/// When a trial stops reading.
#[derive(Clone, Copy, Debug)]
pub struct TrialLimits {
    /// The number of records.
    pub records: usize,
    /// The time.
    pub timeout: Duration,
}

/// Why a flow cannot be tried. A flow that fails during its trial has a report instead.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct TrialError(pub String);

/// Runs a flow without its sink. Returns the report of `tenure try`.
pub type TryFlow = Box<dyn Fn(Spec, TrialLimits) -> BoxFuture<'static, Result<Value, TrialError>> + Send + Sync>;

/// This node's means of trying flows. Clones share the same state.
#[derive(Clone, Default)]
pub struct Trials(pub(crate) Arc<OnceLock<(TryFlow, Semaphore)>>);

impl Trials {
    /// Provides the function that runs a trial. Until then, every request fails.
    pub fn connect(&self, try_flow: TryFlow) {
        self.0.get_or_init(|| (try_flow, Semaphore::new(MAX_CONCURRENT_TRIALS)));
    }
}

impl fmt::Debug for Trials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trials").finish_non_exhaustive()
    }
}
