//! HTTP error responses from an upstream: how long to back off, and how to describe them in a reason.

use std::time::{Duration, SystemTime};

use tenure_document::id::FlowId;

use crate::upstreams::ConnectionAttempt;

/// Maximum number of bytes quoted from the body of an error response.
pub const MAX_ERROR_BODY_BYTES: usize = 300;
/// Timeout for reading the body of an error response.
pub const ERROR_BODY_TIMEOUT: Duration = Duration::from_millis(500);

/// Upper limit for a `Retry-After` delay.
const MAX_RETRY_AFTER_DELAY: Duration = Duration::from_secs(24 * 3600);
/// Upper limit for the `Retry-After` delay of a 503 response. The server may recover sooner than it estimated.
const MAX_OUTAGE_DELAY: Duration = Duration::from_secs(60);
/// Upper limit for the time that other flows wait. A refusal may apply only to the customer whose flows received it.
const MAX_SHARED_DELAY: Duration = Duration::from_secs(60);

/// The status and relevant headers of an error response.
pub struct HttpErrorResponse<'a> {
    /// The status code.
    pub status: u16,
    /// The reason phrase that follows the status code.
    pub phrase: &'a str,
    /// The value of the `Retry-After` header.
    pub retry_after: Option<&'a str>,
    /// The value of the `Location` header.
    pub location: Option<&'a str>,
}

impl HttpErrorResponse<'_> {
    /// Slows down new connections to the server if this response asks the client to back off.
    pub fn apply_backoff(&self, call: &ConnectionAttempt, flow: &FlowId) {
        crate::unauthorized::report_status(self.status);
        if let Some(wait) = self.wait() {
            call.was_told_to_wait(flow, wait, wait.min(MAX_SHARED_DELAY));
            // Exchanges ban a client's address with status 418.
            if self.status == 418 {
                call.was_banned(flow, wait);
            }
        }
    }

    /// Returns how long to wait before the next request, if this response asks the client to back off.
    pub fn wait(&self) -> Option<Duration> {
        let status = self.status;
        let after = self.retry_after.and_then(|after| {
            let seconds = after.parse().ok().map(Duration::from_secs);
            // A date in the past means no delay.
            seconds.or_else(|| {
                Some(httpdate::parse_http_date(after).ok()?.duration_since(SystemTime::now()).unwrap_or_default())
            })
        });
        let longest = if status == 503 { MAX_OUTAGE_DELAY } else { MAX_RETRY_AFTER_DELAY };
        match after {
            Some(wait) => Some(wait.min(longest)),
            None => matches!(status, 429 | 503).then_some(Duration::ZERO),
        }
    }

    /// Formats the status and the start of the body for an error message.
    pub fn describe(&self, mut body: Vec<u8>) -> String {
        let status = format!("{} {}", self.status, self.phrase);
        body.truncate(MAX_ERROR_BODY_BYTES);
        let body = String::from_utf8_lossy(&body).split_whitespace().collect::<Vec<_>>().join(" ");
        // Strip the query string, which may repeat secret parameters that the flow sent.
        let place = |place: &str| place.split(['?', '#']).next().unwrap_or_default().to_owned();
        let to = self.location.map(|to| format!(" to {}", place(to))).unwrap_or_default();
        let wait = self.retry_after.map(|wait| format!(", Retry-After: {wait}")).unwrap_or_default();
        let body = if body.is_empty() { String::new() } else { format!(" ({body})") };
        format!("{}{to}{wait}{body}", status.trim())
    }
}
