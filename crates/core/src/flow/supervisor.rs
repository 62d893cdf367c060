//! The rules for what happens after a pipeline ends, including all restart and backoff rules. This module only decides;
//! the runtime does the waiting.

use std::time::Duration;

use super::{
    guarantees::sends_position,
    reason::{Code, Reason},
    spec::{Document, MIN_REPEAT_INTERVAL},
};
use crate::{moment::Rng, token::Token};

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
/// How long a node that may have been replaced waits to learn of its successor, before it reports that the store has
/// lost data.
pub const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(5);

/// How a pipeline ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Exit {
    /// The pipeline was asked to stop. Everything that it had read is committed, or was dropped if the stop requested
    /// that.
    Stopped,
    /// A finite feed has ended, and all of its records are committed.
    Finished,
    /// The pipeline failed with an error that a retry may resolve.
    Failed(Reason),
    /// The sink holds a higher fencing token. This is not a failure, and is never retried under this epoch.
    Fenced {
        /// The token that the sink holds.
        by: Token,
    },
    /// At the claim, the sink held a fencing token higher than any that the store has issued to this holder. The store
    /// has lost data (`COORD_STORE_REGRESSED`), and the flow is parked.
    Regressed {
        /// The token that the sink holds.
        stored: Token,
    },
    /// The flow was running without a confirmed session, and a fence check found a newer token or timed out.
    OrphanEnded,
}

impl Exit {
    /// Returns the exit for a source that has ended, once all its records are committed. For a command, `SourceClosed`
    /// means that it exited successfully.
    pub fn of_source(flow: &Document, end: Reason) -> Exit {
        let is_sure = end.code == Code::SourceEnded || end.code == Code::SourceClosed && flow.source.exec.is_some();
        if flow.source.finite && is_sure { Exit::Finished } else { Exit::Failed(end) }
    }
}

/// The node's context for a flow whose pipeline has ended.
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
    /// Restart the flow as a new attempt, after [`backoff`].
    Retry(Reason),
    /// Do not restart under this grant, because another holder has claimed the sink or the feed has ended.
    Park(Reason),
    /// Do not restart yet. If no successor appears within [`SUCCESSOR_TIMEOUT`], the store has lost data; see
    /// [`regressed`].
    AwaitSuccessor {
        /// The token that the sink holds.
        stored: Token,
    },
    /// The store has lost data; see [`regressed`]. The flow is parked until an operator restarts it.
    Regressed {
        /// The token that the sink holds.
        stored: Token,
    },
    /// Record in the store that the flow is complete.
    Complete,
    /// Restart the flow when the session is renewed.
    AwaitSession(Reason),
    /// The flow has stopped as requested, possibly with an error.
    Over(Option<Reason>),
}

/// Decides what to do after a pipeline has ended.
pub fn after(exit: Exit, of: &Circumstances) -> Next {
    let ours = of.token;
    match exit {
        // The sink's token is not above ours, so this is not a takeover: the sink has lost data. The next claim reads
        // its current state.
        Exit::Fenced { by } if by <= ours => Next::Retry(went_back(by, ours)),
        Exit::Fenced { by } => Next::Park(fenced(by, ours)),
        // The stored token may belong to a legitimate successor: it has the same lineage and a later epoch.
        Exit::Regressed { stored }
            if of.may_have_successor && stored.lineage == ours.lineage && stored.epoch > ours.epoch =>
        {
            Next::AwaitSuccessor { stored }
        }
        Exit::Regressed { stored } => Next::Regressed { stored },
        Exit::Finished => Next::Complete,
        Exit::Failed(reason) if of.stop_requested => Next::Over(Some(reason)),
        // The pipeline noticed the unconfirmed session before the node did.
        Exit::Failed(reason) if reason.code == Code::LeaseDoubtful => Next::AwaitSession(reason),
        Exit::Failed(reason) if matches!(reason.code, Code::SourceEnded | Code::Incomplete) => Next::Park(reason),
        Exit::Failed(reason) => Next::Retry(reason),
        Exit::Stopped | Exit::OrphanEnded if !of.stop_requested && of.live => {
            Next::Retry(Reason::new(Code::SourceClosed, "the pipeline stopped unexpectedly, without being asked to"))
        }
        Exit::Stopped | Exit::OrphanEnded => Next::Over(None),
    }
}

/// Returns the delay before the next HTTP request of the same attempt, after a response has ended normally. Load
/// balancers end streams, so that alone is not a failure. Returns `None`, meaning a failure, if the response was short,
/// the next request would be identical, and no delay was specified. `retry` is the delay that the upstream requested.
pub fn next_request(flow: &Document, retry: Duration, has_advanced: bool, lasted: Duration) -> Option<Duration> {
    match flow.source.http.as_ref()?.every {
        Some(every) => Some(every.0.max(retry)),
        None if has_advanced && sends_position(flow) || lasted >= HEALTHY_THRESHOLD => Some(retry),
        None => (!retry.is_zero()).then(|| retry.max(MIN_REPEAT_INTERVAL)),
    }
}

/// True if an attempt made progress, so that the backoff from earlier failures is reset. Without positions, a few rows
/// or a short connection do not count: the rows may be an error message, or the same snapshot sent on every connection.
pub fn made_progress(flow: &Document, position_moved: bool, stored: u64, lasted: Duration) -> bool {
    match flow.codec.position() {
        Some(_) => position_moved,
        None => stored > super::symptom::MAX_GREETING_RECORDS && lasted >= MIN_REPEAT_INTERVAL,
    }
}

/// Exponential backoff with full jitter. The delay is random between zero and the doubled bound, so that a thousand
/// flows that lost the same upstream do not all reconnect at once.
pub fn backoff(failures: u32, rng: &mut Rng) -> Duration {
    rng.jitter(backoff_span(failures))
}

/// Returns the upper bound of the delay after the nth consecutive failure, counted from 1.
pub fn backoff_span(failures: u32) -> Duration {
    let doublings = failures.saturating_sub(1).min(16);
    INITIAL_BACKOFF.saturating_mul(1 << doublings).min(MAX_BACKOFF)
}

/// Returns the delay before retrying a failed fence operation or commit: between half and all of a bound that doubles.
/// It is short because a user is waiting, and jittered so that ten thousand flows do not retry at once.
pub fn urgent_backoff(before: u32, rng: &mut Rng) -> Duration {
    let span = INITIAL_URGENT_BACKOFF.saturating_mul(1 << before.min(8)).min(MAX_URGENT_BACKOFF);
    span / 2 + rng.jitter(span / 2)
}

/// Returns the reason for a flow whose sink has been claimed by another holder.
pub fn fenced(by: Token, ours: Token) -> Reason {
    Reason::new(Code::Fenced, format!("the sink holds fencing token {by}, and this node's was {ours}"))
}

/// Returns the reason for a flow whose node, while its session was unconfirmed, found another holder's token in the
/// fence.
pub fn taken_over(by: Token, ours: Token) -> Reason {
    Reason::new(Code::Fenced, format!("{}: another node has taken over", fenced(by, ours).detail))
}

fn went_back(by: Token, ours: Token) -> Reason {
    Reason::new(
        Code::SinkRefuses,
        format!(
            "the sink refuses fencing token {ours} although it holds {by}, which is not higher: it has gone \
             back in time (a database failover that lost its last commits, or a restore); the flow resumes \
             from the position that the sink has now"
        ),
    )
}

/// Returns the reason for a flow whose sink holds a fencing token that the store never issued.
pub fn regressed(stored: Token, ours: Token) -> Reason {
    Reason::new(
        Code::CoordStoreRegressed,
        format!(
            "the sink holds fencing token {stored}{}, but the latest that the store issued to this node is \
             {ours}: either the store has gone back in time, or another cluster runs this flow into the same \
             sink; the flow is parked until you restart it",
            if stored == ours { " of another holder" } else { "" }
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
    fn being_fenced_is_not_a_failure_and_is_never_retried() {
        let (ours, by) = (Token::first(1, 3), Token::first(1, 9));
        let of = Circumstances { token: ours, stop_requested: false, live: true, may_have_successor: false };
        assert_eq!(after(Exit::Fenced { by }, &of), Next::Park(fenced(by, ours)));
        assert_eq!(after(Exit::Regressed { stored: by }, &of), Next::Regressed { stored: by });
        let told = Circumstances { stop_requested: true, ..of };
        assert_eq!(after(Exit::Stopped, &told), Next::Over(None));
        assert_eq!(after(Exit::OrphanEnded, &told), Next::Over(None));
    }

    #[test]
    fn a_failure_is_retried_unless_the_flow_was_told_to_end() {
        let of =
            Circumstances { token: Token::first(1, 3), stop_requested: false, live: true, may_have_successor: false };
        let failed = Reason::new(Code::SourceClosed, "x");
        assert_eq!(after(Exit::Failed(failed.clone()), &of), Next::Retry(failed.clone()));
        let told = Circumstances { stop_requested: true, ..of };
        assert_eq!(after(Exit::Failed(failed.clone()), &told), Next::Over(Some(failed)));
        assert!(backoff(3, &mut Rng::from_seed(1)) <= backoff_span(3));
    }

    #[test]
    fn the_same_request_is_never_repeated_without_a_pause() {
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
    fn an_error_or_a_snapshot_on_each_connect_is_no_progress() {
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
