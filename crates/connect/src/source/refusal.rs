//! An answer of HTTP that brings no feed: how long its server is left alone, and what people are told.

use std::time::{Duration, SystemTime};

use tenure_core::id::FlowId;

use super::upstreams::Call;

/// So much of what a server says about it is shown, ...
pub(super) const WORDS_MAX: usize = 300;
/// ... as far as it comes within this time.
pub(super) const WORDS_WITHIN: Duration = Duration::from_millis(500);

/// Nobody is left alone for longer, ...
const BAN_MAX: Duration = Duration::from_secs(24 * 3600);
/// ... and a server that is out of order is asked again after this long at the latest: it may be back sooner than it
/// thought.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// The head of such an answer.
pub(crate) struct Refusal<'a> {
    pub(crate) status: u16,
    pub(crate) phrase: &'a str,
    pub(crate) retry_after: Option<&'a str>,
    pub(crate) location: Option<&'a str>,
}

impl Refusal<'_> {
    /// Slows the calls of a server that has enough of us.
    pub(super) fn heed(&self, call: &Call, flow: &FlowId) {
        if let Some(wait) = self.wait() {
            if self.status == 429 { call.had_too_many_of(flow, wait) } else { call.was_refused(wait) }
        }
    }

    /// For how long the server wants to be left alone, if it has enough of us.
    pub(crate) fn wait(&self) -> Option<Duration> {
        let status = self.status;
        let after = self.retry_after.and_then(|after| {
            let seconds = after.parse().ok().map(Duration::from_secs);
            // A date that has passed is no wait.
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

    /// The status, and what the server says about it.
    pub(super) fn words(&self, mut said: Vec<u8>) -> String {
        let status = format!("{} {}", self.status, self.phrase);
        said.truncate(WORDS_MAX);
        let said = String::from_utf8_lossy(&said).split_whitespace().collect::<Vec<_>>().join(" ");
        // Its parameters may be those that the flow sent.
        let place = |place: &str| place.split(['?', '#']).next().unwrap_or_default().to_owned();
        let to = self.location.map(|to| format!(" to {}", place(to))).unwrap_or_default();
        let wait = self.retry_after.map(|wait| format!(", to be asked again after {wait}")).unwrap_or_default();
        let said = if said.is_empty() { String::new() } else { format!(" ({said})") };
        format!("{}{to}{wait}{said}", status.trim())
    }
}
