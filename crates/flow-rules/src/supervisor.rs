//! The rules for what happens after a pipeline ends, including all restart and backoff rules. This module only decides;
//! the runtime does the waiting.

use std::time::Duration;

use tenure_document::{
    flow::{
        guarantees::sends_position,
        reason::{Code, Reason},
        spec::{Document, FeedEnd, MIN_REPEAT_INTERVAL},
    },
    moment::Rng,
    token::Token,
};

/// Describes a paged API whose next page cannot be requested.
pub const STUCK_PAGING: &str = "the response announces another page, but the position did not change or has \
    returned to an earlier page, so the same page is requested again; check the source's `has_more` and the codec's \
    `position`, or else the source's `next`";

/// Upper bound of the delay before the first retry. It doubles with each further failure.
pub const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
/// Maximum delay before a retry.
pub const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Initial backoff for operations that a user is waiting for, such as raising a fence. It doubles with each failure.
pub const INITIAL_URGENT_BACKOFF: Duration = Duration::from_millis(300);
/// Maximum backoff for operations that a user is waiting for.
pub const MAX_URGENT_BACKOFF: Duration = Duration::from_secs(3);
/// If a pipeline ran for at least this long before it failed, its backoff is reset to [`INITIAL_BACKOFF`].
pub const HEALTHY_THRESHOLD: Duration = Duration::from_secs(10);
/// How long a node waits to learn of a new holder after it finds a higher fencing token in the sink. If the node is
/// still the holder after this time, it reports that the store has lost data.
pub const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for a stopping pipeline to commit the records that it has read, before it is aborted.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a flow must run before its outage counts as over. Many upstreams accept a connection and close it
/// immediately, so a successful start is not enough.
pub const RECOVERY_PERIOD: Duration = Duration::from_secs(5);

/// How a pipeline ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Exit {
    /// The pipeline stopped on request. The request determined whether the records already read were committed or
    /// discarded.
    Stopped,
    /// A finite feed has ended, and all of its records are committed.
    Finished,
    /// The pipeline failed with an error that a retry may resolve.
    Failed(Reason),
    /// The sink rejected a write because its fencing token differs from the pipeline's. If the sink's token is higher,
    /// another holder has taken over. A takeover is not a failure, and the flow is not retried under the same epoch.
    Fenced {
        /// The token that the sink holds.
        by: Token,
    },
    /// The store has lost data (`COORD_STORE_REGRESSED`). When the pipeline tried to claim the fence, the sink's token
    /// was higher than any token that the store has issued to this holder. The flow does not run again until an
    /// operator restarts it.
    Regressed {
        /// The token that the sink holds.
        stored: Token,
    },
}

impl Exit {
    /// True if the sink is reachable, but has rejected the flow.
    pub fn is_refused_by_sink(&self) -> bool {
        matches!(self, Exit::Failed(reason) if reason.code == Code::SinkRefuses)
    }

    /// Returns the `Exit` for a pipeline whose source has ended and whose records are all committed. For an `exec`
    /// source, `SourceClosed` means that the command exited successfully.
    pub fn of_source(flow: &Document, end: Reason) -> Exit {
        let is_sure = end.code == Code::SourceEnded
            || end.code == Code::SourceClosed && flow.source.capabilities().end == FeedEnd::CleanClose;
        if flow.source.finite && is_sure { Exit::Finished } else { Exit::Failed(end) }
    }
}

/// The facts that the node needs in order to decide what to do after a pipeline has ended.
#[derive(Clone, Copy, Debug)]
pub struct Circumstances {
    /// The fencing token that the pipeline ran under.
    pub token: Token,
    /// Whether the pipeline had been asked to stop.
    pub stop_requested: bool,
    /// Whether the node's session is live.
    pub live: bool,
    /// Whether another node may have taken over the flow without this node knowing.
    pub may_have_successor: bool,
}

/// The action to take after a pipeline has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// Restart the flow after a [`backoff`], with the next attempt number in its fencing token.
    Retry(Reason),
    /// Do not restart the flow under the current assignment, because another holder has claimed the sink or the feed
    /// has ended.
    Park(Reason),
    /// Do not restart yet, because another node may have taken over. If no new holder appears within
    /// [`SUCCESSOR_TIMEOUT`], the node concludes that the store has lost data; see [`regressed`].
    AwaitSuccessor {
        /// The token that the sink holds.
        stored: Token,
    },
    /// The store has lost data; see [`regressed`]. The flow does not run again until an operator restarts it.
    Regressed {
        /// The token that the sink holds.
        stored: Token,
    },
    /// Record in the store that the flow is complete.
    Complete,
    /// Restart the flow when the session is renewed.
    AwaitSession(Reason),
    /// Do nothing more, because the flow has stopped as requested. Contains the error, if the flow stopped with one.
    Over(Option<Reason>),
}

/// Decides what to do after a pipeline has ended.
pub fn after(exit: Exit, of: &Circumstances) -> Next {
    let ours = of.token;
    match exit {
        // The sink's token is not higher than ours, so no other node has taken over. The write was rejected because the
        // sink has lost recent commits. The retry claims the fence again, and stores the lost records again.
        Exit::Fenced { by } if by <= ours => Next::Retry(went_back(by, ours)),
        Exit::Fenced { by } => Next::Park(fenced(by, ours)),
        // The sink's token has a higher epoch than ours, so it may belong to a legitimate new holder. That is possible
        // only if both tokens have the same lineage, the part that changes when the store is restored.
        Exit::Regressed { stored }
            if of.may_have_successor && stored.lineage == ours.lineage && stored.epoch > ours.epoch =>
        {
            Next::AwaitSuccessor { stored }
        }
        Exit::Regressed { stored } => Next::Regressed { stored },
        Exit::Finished => Next::Complete,
        Exit::Failed(reason) if of.stop_requested => Next::Over(Some(reason)),
        // The node's session is unconfirmed. The pipeline noticed this before the node's state machine did.
        Exit::Failed(reason) if reason.code == Code::LeaseDoubtful => Next::AwaitSession(reason),
        Exit::Failed(reason) if matches!(reason.code, Code::SourceEnded | Code::Incomplete) => Next::Park(reason),
        // A retry could succeed once the broker has reused the position for other messages, and would then skip some.
        Exit::Failed(reason) if reason.code == Code::PositionLost => Next::Park(reason),
        Exit::Failed(reason) => Next::Retry(reason),
        Exit::Stopped if !of.stop_requested && of.live => {
            Next::Retry(Reason::new(Code::SourceClosed, "the pipeline stopped unexpectedly, without being asked to"))
        }
        Exit::Stopped => Next::Over(None),
    }
}

/// Returns the delay before an `http` source sends its next request, after a response has ended normally. `retry` is
/// the delay that the upstream requested.
///
/// Load balancers routinely close long streams, so the end of a response is usually not a failure. Returns `None`,
/// which means a failure, only if all of these are true:
/// - The response was short-lived.
/// - The next request would be identical.
/// - Neither the flow nor the upstream specified a delay.
pub fn next_request(flow: &Document, retry: Duration, has_advanced: bool, lasted: Duration) -> Option<Duration> {
    let source = flow.source.capabilities();
    match source.repeats_requests.then_some(source.poll_interval)? {
        Some(every) => Some(every.max(retry)),
        None if has_advanced && sends_position(flow) || lasted >= HEALTHY_THRESHOLD => Some(retry),
        None => (!retry.is_zero()).then(|| retry.max(MIN_REPEAT_INTERVAL)),
    }
}

/// The number of consecutive empty pages that are followed without a delay. Some APIs return a new cursor with every
/// response, even when they have no more records.
const MAX_PROMPT_EMPTY_PAGES: u32 = 20;
/// The delay after the next empty page. It doubles with each further one, up to the source's poll interval.
const EMPTY_PAGE_DELAY: Duration = Duration::from_millis(50);

/// What a response says about the next page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PageOutcome {
    /// Whether the response met the source's condition, or `None` if the response was not a page.
    pub has_more: Option<bool>,
    /// The number of consecutive pages without records, up to and including this one.
    pub empty_pages: u32,
}

/// The action to take after a complete response, for an `http` source that reads pages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AfterPage {
    /// Request the next page after this delay, which is zero unless many pages in a row were empty.
    NextPage(Duration),
    /// Wait for the delay that [`next_request`] returns, because the last page has been read.
    Poll,
    /// Wait for the delay that [`next_request`] returns, and warn that the next page cannot be requested.
    Stuck,
    /// End the pipeline.
    End(Exit),
}

/// Decides what follows a complete response. Returns `None` if the source reads no pages.
///
/// A page that announces another page without advancing the position is never requested again immediately, and never
/// completes the flow.
pub fn after_page(flow: &Document, page: PageOutcome, has_advanced: bool) -> Option<AfterPage> {
    let source = Some(flow.source.capabilities()).filter(|source| source.has_pages)?;
    let delay = page.empty_pages.checked_sub(MAX_PROMPT_EMPTY_PAGES + 1).map_or(Duration::ZERO, |doublings| {
        let longest = source.poll_interval.unwrap_or(MIN_REPEAT_INTERVAL);
        tenure_backoff::delay(EMPTY_PAGE_DELAY, longest, doublings)
    });
    let failed = |detail| AfterPage::End(Exit::Failed(Reason::new(Code::SourceFailed, detail)));
    Some(match (page.has_more, flow.source.finite) {
        (Some(true), _) if has_advanced => AfterPage::NextPage(delay),
        (Some(true), false) => AfterPage::Stuck,
        (Some(false) | None, false) => AfterPage::Poll,
        (Some(true), true) => failed(STUCK_PAGING),
        (Some(false), true) => AfterPage::End(Exit::Finished),
        (None, true) => failed("the response is not a page of records, so the feed may be incomplete"),
    })
}

/// True if a pipeline whose source was open for `lasted` before it ended counts as healthy, which resets the backoff.
///
/// The duration says nothing about an upload with the `bytes` codec, because the receiver may refuse a large body after
/// it has read all of it.
pub fn was_healthy(flow: &Document, lasted: Duration) -> bool {
    lasted >= HEALTHY_THRESHOLD && !flow.is_upload()
}

/// True if a run of the pipeline made progress. Progress resets the backoff from earlier failures.
///
/// A flow with positions made progress if its position moved. Any other flow must have stored more than a few rows and
/// stayed connected for a minimum time. A few rows may be just an error message, or a snapshot that the upstream sends
/// on every connection.
pub fn made_progress(flow: &Document, position_moved: bool, stored: u64, lasted: Duration) -> bool {
    if flow.has_position() {
        position_moved
    } else {
        stored > crate::symptom::MAX_GREETING_RECORDS && lasted >= MIN_REPEAT_INTERVAL
    }
}

/// Returns a retry delay using exponential backoff with full jitter. The delay is random, between zero and
/// [`backoff_span`], so that a thousand flows that lost the same upstream do not all reconnect at once.
pub fn backoff(failures: u32, rng: &mut Rng) -> Duration {
    rng.jitter(backoff_span(failures))
}

/// Returns the upper bound of the delay after the nth consecutive failure, counted from 1.
pub fn backoff_span(failures: u32) -> Duration {
    tenure_backoff::delay(INITIAL_BACKOFF, MAX_BACKOFF, failures.saturating_sub(1))
}

/// Returns the delay before retrying a failed fence operation or commit. The delay is a random 50–100% of a limit that
/// doubles with each failure. It is short because a user is waiting. It is random so that ten thousand flows do not
/// retry at once.
pub fn urgent_backoff(before: u32, rng: &mut Rng) -> Duration {
    let span = tenure_backoff::delay(INITIAL_URGENT_BACKOFF, MAX_URGENT_BACKOFF, before);
    span / 2 + rng.jitter(span / 2)
}

/// Returns the reason to report when another holder has claimed a flow's sink.
pub fn fenced(by: Token, ours: Token) -> Reason {
    Reason::new(
        Code::Fenced,
        format!("the sink holds fencing token {by} from another holder, and this node's token is {ours}"),
    )
}

/// Returns the reason to report when another node took over a flow while this node's session was unconfirmed. This node
/// detects the takeover by finding the new holder's token in the fence.
pub fn taken_over(by: Token, ours: Token) -> Reason {
    Reason::new(Code::Fenced, format!("{}: another node has taken over", fenced(by, ours).detail))
}

fn went_back(by: Token, ours: Token) -> Reason {
    Reason::new(
        Code::SinkRefuses,
        format!(
            "the sink has lost recent commits, probably in a database failover or restore; the flow stores \
             their records again if it can (this node's fencing token: {ours}; the sink's: {by})"
        ),
    )
}

/// Returns the reason to report when a flow's sink holds a fencing token that the store never issued.
pub fn regressed(stored: Token, ours: Token) -> Reason {
    Reason::new(
        Code::CoordStoreRegressed,
        format!(
            "the flow will not run until you restart it. Either the store was rolled back, or another \
             cluster writes this flow to the same sink (this node's fencing token: {ours}; the sink's: \
             {stored}{})",
            if stored == ours { ", written by another holder" } else { "" }
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_and_is_bounded() {
        let spans: Vec<u64> = (1..=9).map(|n| backoff_span(n).as_millis() as u64).collect();
        assert_eq!(spans, [500, 1000, 2000, 4000, 8000, 16_000, 30_000, 30_000, 30_000]);
        assert_eq!(backoff_span(u32::MAX), MAX_BACKOFF);
    }

    #[test]
    fn a_pipeline_that_is_fenced_out_is_not_restarted() {
        let (ours, by) = (Token::first(1, 3), Token::first(1, 9));
        let of = Circumstances { token: ours, stop_requested: false, live: true, may_have_successor: false };
        assert_eq!(after(Exit::Fenced { by }, &of), Next::Park(fenced(by, ours)));
        assert_eq!(after(Exit::Regressed { stored: by }, &of), Next::Regressed { stored: by });
        let told = Circumstances { stop_requested: true, ..of };
        assert_eq!(after(Exit::Stopped, &told), Next::Over(None));
    }

    #[test]
    fn a_failed_pipeline_is_restarted_unless_a_stop_was_requested() {
        let of =
            Circumstances { token: Token::first(1, 3), stop_requested: false, live: true, may_have_successor: false };
        let failed = Reason::new(Code::SourceClosed, "x");
        assert_eq!(after(Exit::Failed(failed.clone()), &of), Next::Retry(failed.clone()));
        let told = Circumstances { stop_requested: true, ..of };
        assert_eq!(after(Exit::Failed(failed.clone()), &told), Next::Over(Some(failed)));
        assert!(backoff(3, &mut Rng::from_seed(1)) <= backoff_span(3));
    }

    #[test]
    fn an_http_source_pauses_before_it_repeats_an_identical_request() {
        let pause = |http: &str, retry, has_advanced, lasted| {
            let flow =
                format!(r#"{{"id":"a","source":{{"http":{http}}},"codec":{{"lines":{{}}}},"sink":{{"stdout":{{}}}}}}"#);
            let [retry, lasted] = [retry, lasted].map(Duration::from_millis);
            next_request(&serde_json::from_str(&flow).unwrap(), retry, has_advanced, lasted).map(|it| it.as_millis())
        };
        let (told, untold) = (r#"{"url":"http://h/{position}"}"#, r#"{"url":"http://h/"}"#);
        assert_eq!(
            [pause(told, 0, true, 5), pause(told, 0, false, 5), pause(untold, 0, true, 5)],
            [Some(0), None, None]
        );
        assert_eq!([pause(told, 1, false, 5), pause(untold, 0, false, 10_000)], [Some(1000), Some(0)]);
        assert_eq!(pause(r#"{"url":"http://h/","every":"5s"}"#, 0, true, 5), Some(5000));
    }

    #[test]
    fn the_next_page_is_fetched_immediately_only_if_the_position_advanced() {
        let next = |finite: bool, has_more, has_advanced| {
            let http = r#"{"url":"http://h/{position}","has_more":{"at":"/more"}}"#;
            let flow = format!(
                r#"{{"id":"a","source":{{"http":{http},"finite":{finite}}},"codec":{{"ndjson":{{}}}},"sink":{{"stdout":{{}}}}}}"#
            );
            after_page(&serde_json::from_str(&flow).unwrap(), PageOutcome { has_more, empty_pages: 0 }, has_advanced)
                .unwrap()
        };
        assert_eq!(
            [next(false, Some(true), true), next(true, Some(true), true)],
            [AfterPage::NextPage(Duration::ZERO), AfterPage::NextPage(Duration::ZERO)]
        );
        assert_eq!([next(false, Some(false), true), next(false, None, true)], [AfterPage::Poll, AfterPage::Poll]);
        assert_eq!(next(false, Some(true), false), AfterPage::Stuck);
        assert_eq!(next(true, Some(false), false), AfterPage::End(Exit::Finished));
        for outcome in [next(true, Some(true), false), next(true, None, true)] {
            assert!(matches!(outcome, AfterPage::End(Exit::Failed(_))), "{outcome:?}");
        }
    }

    #[test]
    fn paging_slows_down_to_the_poll_interval_after_many_empty_pages() {
        let flow = r#"{"id":"a","source":{"http":{"url":"http://h/{position}","every":"1m","has_more":{"at":"/next"}}},
                       "codec":{"ndjson":{}},"sink":{"stdout":{}}}"#;
        for (empty_pages, millis) in [(20, 0), (21, 50), (23, 200), (40, 60_000), (u32::MAX, 60_000)] {
            let next = after_page(
                &serde_json::from_str(flow).unwrap(),
                PageOutcome { has_more: Some(true), empty_pages },
                true,
            );
            assert_eq!(next, Some(AfterPage::NextPage(Duration::from_millis(millis))), "{empty_pages}");
        }
    }

    #[test]
    fn a_long_upload_that_fails_does_not_reset_the_backoff() {
        let is_healthy = |codec: &str| {
            let http = r#"{"http":{"url":"http://h/"}}"#;
            let flow = format!(r#"{{"id":"a","source":{http},"codec":{{"{codec}":{{}}}},"sink":{http}}}"#);
            was_healthy(&serde_json::from_str(&flow).unwrap(), HEALTHY_THRESHOLD)
        };
        assert!(is_healthy("lines") && !is_healthy("bytes"));
    }

    #[test]
    fn a_run_that_stores_only_a_few_rows_does_not_count_as_progress() {
        let is_progress = |codec: &str, moved, stored, millis| {
            let flow = format!(
                r#"{{"id":"a","source":{{"tcp":{{"address":"h:1"}}}},"codec":{codec},"sink":{{"stdout":{{}}}}}}"#
            );
            made_progress(&serde_json::from_str(&flow).unwrap(), moved, stored, Duration::from_millis(millis))
        };
        let (positioned, plain) = (r#"{"ndjson":{"position":"/n"}}"#, r#"{"lines":{}}"#);
        assert!(is_progress(positioned, true, 0, 5) && !is_progress(positioned, false, 20, 2000));
        assert!(is_progress(plain, false, 20, 2000));
        assert!(!is_progress(plain, false, 1, 2000) && !is_progress(plain, false, 20, 5));
    }
}
