//! The hook through which `tenure flow tail` sees the records of a running flow.

use std::{fmt, sync::Arc};

use tenure_core::flow::Spec;

use super::{Batch, Rejected};

/// Hides a source's secrets in a text.
pub type Redactor = Arc<dyn Fn(String) -> String + Send + Sync>;

/// Receives a flow's records. The methods are called by the pipeline and the sink, so they must not block.
pub trait TapListener: Send + Sync {
    /// Receives a batch just before it is passed to the sink. Its rows may contain the source's secrets, which
    /// `redactor` hides.
    fn batch(&self, batch: &Batch, spec: &Arc<Spec>, redactor: Option<&Redactor>);

    /// Receives the row at index `row` of the latest batch, which the table rejected. If the sink retries the
    /// transaction, it reports the row again.
    fn rejected_row(&self, row: usize, rejected: &Rejected);
}

/// An optional [`TapListener`]. The listener is boxed so that a tap takes one word, because every flow has a batch.
#[derive(Clone, Default)]
pub struct Tap(Option<Arc<Box<dyn TapListener>>>);

impl Tap {
    /// Creates a tap that reports to `listener`.
    pub fn new(listener: impl TapListener + 'static) -> Tap {
        Tap(Some(Arc::new(Box::new(listener))))
    }

    /// Returns the listener, if the flow has a viewer.
    pub fn listener(&self) -> Option<&dyn TapListener> {
        self.0.as_ref().map(|listener| listener.as_ref().as_ref())
    }
}

/// A tap is not part of a batch's contents, so comparing batches ignores it.
impl PartialEq for Tap {
    fn eq(&self, _: &Tap) -> bool {
        true
    }
}

impl fmt::Debug for Tap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "attached" } else { "none" })
    }
}
