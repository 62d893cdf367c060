//! HTTP error responses from an upstream: how long to back off, and how to describe them in a reason.

use std::time::{Duration, SystemTime};

use tenure_core::id::FlowId;

use super::upstreams::Call;

/// Maximum number of bytes quoted from the body of an error response.
pub(super) const WORDS_MAX: usize = 300;
/// Timeout for reading the body of an error response.
pub(super) const WORDS_WITHIN: Duration = Duration::from_millis(500);

/// Upper limit for a `Retry-After` delay.
const BAN_MAX: Duration = Duration::from_secs(24 * 3600);
/// Upper limit for the `Retry-After` delay of a 503 response. The server may recover sooner than it estimated.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// The status and relevant headers of an error response.
pub(crate) struct Refusal<'a> {
    pub(crate) status: u16,
    pub(crate) phrase: &'a str,
    pub(crate) retry_after: Option<&'a str>,
    pub(crate) location: Option<&'a str>,
}

impl Refusal<'_> {
    /// Slows down new connections to the server if this response asks the client to back off.
    pub(super) fn heed(&self, call: &Call, flow: &FlowId) {
        if let Some(wait) = self.wait() {
            if self.status == 429 { call.had_too_many_of(flow, wait) } else { call.was_refused(wait) }
        }
    }

    /// Returns how long to wait before the next request, if this response asks the client to back off.
    pub(crate) fn wait(&self) -> Option<Duration> {
        let status = self.status;
        let after = self.retry_after.and_then(|after| {
            let seconds = after.parse().ok().map(Duration::from_secs);
            // A date in the past means no delay.
            seconds.or_else(|| {
                Some(httpdate::parse_http_date(after).ok()?.duration_since(SystemTime::now()).unwrap_or_default())
            })
        });
        let longest = if status == 503 { OUTAGE_MAX } else { BAN_MAX };
        match after {
            Some(wait) => Some(wait.min(longest)),
            None => matches!(status, 429 | 503).then_some(Duration::ZERO),
        }
    }

    /// Formats the status and the start of the body for an error message.
    pub(super) fn words(&self, mut said: Vec<u8>) -> String {
        let status = format!("{} {}", self.status, self.phrase);
        said.truncate(WORDS_MAX);
        let said = String::from_utf8_lossy(&said).split_whitespace().collect::<Vec<_>>().join(" ");
        // Strip the query string, which may repeat secret parameters that the flow sent.
        let place = |place: &str| place.split(['?', '#']).next().unwrap_or_default().to_owned();
        let to = self.location.map(|to| format!(" to {}", place(to))).unwrap_or_default();
        let wait = self.retry_after.map(|wait| format!(", Retry-After: {wait}")).unwrap_or_default();
        let said = if said.is_empty() { String::new() } else { format!(" ({said})") };
        format!("{}{to}{wait}{said}", status.trim())
    }
}
