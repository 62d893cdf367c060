//! The timeout that all steps of a `hello` share.

use std::time::Duration;

use tenure_document::flow::{Reason, reason::Code, spec::Span};
use tokio::time::{Instant, timeout_at};

#[derive(Clone, Copy)]
pub(super) struct HelloDeadline {
    at: Instant,
    pub(super) timeout: Duration,
}

impl HelloDeadline {
    pub(super) fn after(timeout: Duration) -> HelloDeadline {
        HelloDeadline { at: Instant::now() + timeout, timeout }
    }

    /// Awaits a step until the deadline. `failure` says what has not happened by then.
    pub(super) async fn limit<T>(
        self,
        failure: &str,
        step: impl Future<Output = Result<T, Reason>>,
    ) -> Result<T, Reason> {
        // A step's own timeout can expire in the same instant.
        let in_time = timeout_at(self.at, step).await.ok().filter(|result| result.is_ok() || Instant::now() < self.at);
        in_time.unwrap_or_else(|| {
            Err(Reason::new(
                Code::SourceFailed,
                format!("{failure} within the `hello_timeout` of {}", Span(self.timeout)),
            ))
        })
    }
}
