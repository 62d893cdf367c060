//! Opens the source for a message broker, if this build has it.

use futures_util::future::BoxFuture;
use tenure_document::flow::{Reason, reason::Code};

use crate::broker::{BrokerOpening, BrokerSource, failed};

impl BrokerOpening {
    /// Connects within the timeout.
    pub(crate) fn open(self) -> BoxFuture<'static, Result<Box<dyn BrokerSource>, Reason>> {
        let (kind, timeout) = (self.spec.source.kind(), self.timeout);
        let late = format!(
            "{} did not respond within {timeout:?}; the {kind} broker may be overloaded or electing a leader, or the \
             address or the TLS setting may be wrong",
            self.call.address()
        );
        let opening: BoxFuture<'static, _> = match kind {
            #[cfg(feature = "kafka")]
            "kafka" => Box::pin(crate::kafka::open(self)),
            #[cfg(feature = "mqtt")]
            "mqtt" => Box::pin(crate::mqtt::open(self)),
            #[cfg(feature = "nats")]
            "nats" => Box::pin(crate::nats::open(self)),
            _ => Box::pin(std::future::ready(Err(failed(format!(
                "this build of Tenure has no {kind} source; use a release package, or build with `--features {kind}`"
            ))))),
        };
        Box::pin(async move {
            tokio::time::timeout(timeout, opening).await.map_err(|_| Reason::new(Code::SourceUnreachable, late))?
        })
    }
}
