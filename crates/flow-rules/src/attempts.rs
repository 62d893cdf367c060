//! Decides when a flow opens its source again without the help of its node. If a reader declines that, its pipeline ends,
//! and the [supervisor](crate::supervisor) decides.

use std::time::Duration;

use tenure_document::{
    flow::{Document, Reason, guarantees::sends_position, reason::Code},
    id::FlowId,
    moment::{Moment, Rng},
    token::Holder,
};

use crate::{
    file_pace::is_brief_interruption,
    supervisor::{
        AfterPage, Exit, MAX_BACKOFF, PageOutcome, after_page, backoff, made_progress, next_request, was_healthy,
    },
    visited_pages::VisitedPages,
};

/// What a source's earlier responses mean for its next request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NextRequest {
    /// The delay that the upstream has asked for before each request.
    pub retry: Duration,
    /// The `ETag` of the previous response, if the next request is the same.
    pub etag: Option<Box<str>>,
    /// Whether the previous response had records. If so, a `304 Not Modified` response counts as activity of the feed.
    pub had_records: bool,
    /// The pages of the current poll.
    pub visited: VisitedPages,
}

impl NextRequest {
    /// Returns the earliest time for the request, if the previous one `ended` at this time. The delay is limited, because
    /// the flow's status does not explain it, and a restart does not end it.
    pub fn not_before(&self, ended: Moment) -> Moment {
        ended.after(self.retry.min(MAX_BACKOFF))
    }
}

/// The history of a flow's connections, as far as it affects the next one.
#[derive(Debug)]
pub struct Attempts {
    /// Absent while it has the default value, which keeps an idle flow small.
    next: Option<Box<NextRequest>>,
    /// When the current attempt began.
    pub since: Moment,
    /// Whether the current attempt has ended with a complete response.
    pub is_complete: bool,
    /// The number of consecutive attempts that have failed without progress.
    failures: u32,
    rng: Rng,
}

/// What a connection has delivered.
#[derive(Clone, Copy, Debug, Default)]
pub struct Delivered {
    /// Whether the feed has advanced.
    pub has_advanced: bool,
    /// The number of lines or messages, if they were counted.
    pub frames: u64,
    /// What the response has said about the next page.
    pub page: PageOutcome,
}

/// What follows a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NextAttempt {
    /// The response was complete, and the next request follows after this delay.
    Request(Duration),
    /// The connection has failed, and may be opened again after this delay.
    Reconnect(Duration),
    /// The response has ended a paged feed.
    End(Exit),
}

impl Attempts {
    /// Starts the history of a reader, with an attempt that began at `since`.
    pub fn new(flow: &FlowId, holder: Holder, next: NextRequest, since: Moment) -> Attempts {
        let rng = Rng::from_seed(holder.0 as u64).fork(flow.as_str());
        let next = (next != NextRequest::default()).then(|| Box::new(next));
        Attempts { next, since, is_complete: false, failures: 0, rng }
    }

    /// Returns what applies to the next connection.
    pub fn request(&self) -> &NextRequest {
        static DEFAULT: NextRequest =
            NextRequest { retry: Duration::ZERO, etag: None, had_records: false, visited: VisitedPages::NONE };
        self.next.as_deref().unwrap_or(&DEFAULT)
    }

    /// Like [`Attempts::request`], but allows changes.
    pub fn request_mut(&mut self) -> &mut NextRequest {
        self.next.get_or_insert_default()
    }

    /// Notes the start of the next attempt.
    pub fn begin(&mut self, now: Moment) {
        (self.since, self.is_complete) = (now, false);
    }

    /// Decides what follows a connection that has ended for the reason `end`.
    pub fn after_end(&mut self, flow: &Document, end: &Reason, delivered: Delivered, now: Moment) -> NextAttempt {
        let (Delivered { has_advanced, frames, page }, lasted) = (delivered, now.since(self.since));
        self.note_advance(flow, has_advanced);
        if was_healthy(flow, lasted) || made_progress(flow, has_advanced, frames, lasted) {
            self.failures = 0;
        }
        let pause = match after_page(flow, page, has_advanced) {
            _ if !self.is_complete || end.code != Code::SourceClosed => None,
            Some(AfterPage::End(exit)) => return NextAttempt::End(exit),
            Some(AfterPage::NextPage(delay)) => Some(delay),
            Some(AfterPage::Poll | AfterPage::Stuck) | None => {
                next_request(flow, self.request().retry, has_advanced, lasted)
            }
        };
        let Some(pause) = pause else { return NextAttempt::Reconnect(self.after_failure()) };
        self.failures = 0;
        NextAttempt::Request(pause)
    }

    /// Forgets the `ETag` if the next request has another position.
    pub fn note_advance(&mut self, flow: &Document, has_advanced: bool) {
        self.request_mut().etag.take_if(|_| has_advanced && sends_position(flow));
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn after_failure(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        backoff(self.failures, &mut self.rng)
    }

    /// True if the current attempt follows a failure, and not a complete response.
    pub fn follows_failure(&self) -> bool {
        self.failures > 0
    }

    /// True if the attempt after the latest failure, which had this `reason`, is expected to work.
    pub fn is_brief(&self, reason: &Reason) -> bool {
        is_brief_interruption(reason, self.failures)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_complete_response_is_followed_by_a_request_and_only_progress_ends_a_series_of_failures() {
        let flow = json!({
            "id": "f", "source": { "http": { "url": "http://h/{position}" } },
            "codec": { "ndjson": { "position": "/n" } }, "sink": { "stdout": {} },
        });
        let flow: Document = serde_json::from_value(flow).unwrap();
        let next = NextRequest { etag: Some("a".into()), ..NextRequest::default() };
        let mut attempts = Attempts::new(&flow.id, Holder(1), next, Moment(0));
        let closed = Reason::new(Code::SourceClosed, "closed");
        let mut end = |is_complete, has_advanced| {
            attempts.is_complete = is_complete;
            let next =
                attempts.after_end(&flow, &closed, Delivered { has_advanced, ..Delivered::default() }, Moment(1));
            (matches!(next, NextAttempt::Request(_)), attempts.failures, attempts.request().etag.is_some())
        };
        assert_eq!([end(false, false), end(true, false)], [(false, 1, true), (false, 2, true)]);
        assert_eq!([end(false, true), end(true, true)], [(false, 1, false), (true, 0, false)]);
    }
}
