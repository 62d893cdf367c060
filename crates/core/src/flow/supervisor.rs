//! How a pipeline ended, and what happens next: every rule about restarts, each with its reason. The supervisor decides;
//! the shell sleeps.

use std::time::Duration;

use super::{
    promise::is_told_position,
    reason::{Code, Reason},
    spec::{Document, EVERY_MIN},
};
use crate::{moment::Dice, token::Token};

/// The first retry comes within this span; each further failure doubles it.
pub const BACKOFF_FIRST: Duration = Duration::from_millis(500);
/// No retry waits longer than this.
pub const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// What a person waits for is tried again within this span; it doubles, too.
pub const ASK_AGAIN_FIRST: Duration = Duration::from_millis(300);
/// And no longer than this.
pub const ASK_AGAIN_MAX: Duration = Duration::from_secs(3);
/// A pipeline that ran this long starts over with [`BACKOFF_FIRST`] when it fails.
pub const HEALTHY_AFTER: Duration = Duration::from_secs(10);
/// How long a node that may have missed its successor waits to hear of it before it says that the
/// store has gone back.
pub const SUCCESSOR_IS_HEARD_OF: Duration = Duration::from_secs(5);

/// How a pipeline ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Exit {
    /// It was told to stop; everything it had read is settled (or was dropped, if told so).
    Stopped,
    /// A finite feed has ended, and all of it is settled.
    Finished,
    /// Something went wrong that may go right later.
    Failed(Reason),
    /// The sink knows a greater token. Not a failure, and never retried under this epoch.
    Fenced {
        /// The token that the sink holds.
        by: Token,
    },
    /// The sink knows a token greater than any that the coordination store ever issued to this
    /// owner at its claim: the store went back in time (`COORD_STORE_REGRESSED`). The flow is parked.
    Regressed {
        /// The token that the sink holds.
        stored: Token,
    },
    /// The orphan looked, and either its token has moved on or the sink did not answer in time.
    OrphanEnded,
}

impl Exit {
    /// What the end of a source means, once everything before it is settled. A command that is closed has ended well.
    pub fn of_source(flow: &Document, end: Reason) -> Exit {
        let is_sure = end.code == Code::SourceEnded || end.code == Code::SourceClosed && flow.source.exec.is_some();
        if flow.source.finite && is_sure { Exit::Finished } else { Exit::Failed(end) }
    }
}

/// What a node knows of a flow whose pipeline has ended.
#[derive(Clone, Copy, Debug)]
pub struct Circumstances {
    /// The token that it ran under.
    pub token: Token,
    /// It had been told to end.
    pub told: bool,
    /// The node's session is live.
    pub live: bool,
    /// Another node may have the flow by now, and this one would not know.
    pub may_have_successor: bool,
}

/// What comes after an exit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// It starts again under the next attempt, after [`backoff`].
    Retry(Reason),
    /// It rests under this grant: somebody else has the sink, or the feed is over.
    Rest(Reason),
    /// It rests, too. If [`SUCCESSOR_IS_HEARD_OF`] passes without one, the store has gone back: [`regressed`].
    AwaitSuccessor {
        /// The token that the sink holds.
        stored: Token,
    },
    /// The store has gone back: [`regressed`]. It rests until a person restarts it.
    Regressed {
        /// The token that the sink holds.
        stored: Token,
    },
    /// The holder writes that the flow is complete.
    Complete,
    /// It goes on when the session is renewed.
    AwaitSession(Reason),
    /// It is over, as ordered, perhaps with an error on the way.
    Over(Option<Reason>),
}

/// Decides what comes after an exit.
pub fn after(exit: Exit, of: &Circumstances) -> Next {
    let ours = of.token;
    match exit {
        // Nobody has claimed above us: it is the sink that has forgotten. The next claim tells what it knows.
        Exit::Fenced { by } if by <= ours => Next::Retry(went_back(by, ours)),
        Exit::Fenced { by } => Next::Rest(fenced(by, ours)),
        // An owner that the same history of the store may have issued after ours.
        Exit::Regressed { stored }
            if of.may_have_successor && stored.lineage == ours.lineage && stored.epoch > ours.epoch =>
        {
            Next::AwaitSuccessor { stored }
        }
        Exit::Regressed { stored } => Next::Regressed { stored },
        Exit::Finished => Next::Complete,
        Exit::Failed(reason) if of.told => Next::Over(Some(reason)),
        // It noticed before the node did.
        Exit::Failed(reason) if reason.code == Code::LeaseDoubtful => Next::AwaitSession(reason),
        Exit::Failed(reason) if matches!(reason.code, Code::SourceEnded | Code::Incomplete) => Next::Rest(reason),
        Exit::Failed(reason) => Next::Retry(reason),
        Exit::Stopped | Exit::OrphanEnded if !of.told && of.live => {
            Next::Retry(Reason::new(Code::SourceClosed, "the pipeline ended although nobody had told it to"))
        }
        Exit::Stopped | Exit::OrphanEnded => Next::Over(None),
    }
}

/// How soon a source whose answer has ended as it should is asked again, within the same attempt. Load balancers end
/// streams, so that is no failure; but a short answer is one if the next request would be the same, and nobody has
/// named a pause. `retry` is the upstream's.
pub fn next_request(flow: &Document, retry: Duration, went_on: bool, lasted: Duration) -> Option<Duration> {
    match flow.source.http.as_ref()?.every {
        Some(every) => Some(every.0.max(retry)),
        None if went_on && is_told_position(flow) || lasted >= HEALTHY_AFTER => Some(retry),
        None => (!retry.is_zero()).then(|| retry.max(EVERY_MIN)),
    }
}

/// True if an attempt got its feed further, so that the next one starts without the backoff of earlier failures. Without
/// positions, a few rows may be an error message, and a short connection may repeat the same snapshot each time.
pub fn made_progress(flow: &Document, position_moved: bool, stored: u64, lasted: Duration) -> bool {
    match flow.codec.position() {
        Some(_) => position_moved,
        None => stored > super::symptom::GREETING_RECORDS && lasted >= EVERY_MIN,
    }
}

/// Exponential backoff with full jitter: anything from zero to the doubled span, so that a
/// thousand flows that lost the same upstream do not come back in step.
pub fn backoff(failures: u32, dice: &mut Dice) -> Duration {
    dice.jitter(backoff_span(failures))
}

/// The span that the nth failure in a row (counted from 1) draws its delay from.
pub fn backoff_span(failures: u32) -> Duration {
    let doublings = failures.saturating_sub(1).min(16);
    BACKOFF_FIRST.saturating_mul(1 << doublings).min(BACKOFF_MAX)
}

/// How long until a fence or a commit that failed is tried again: between half and all of a span that doubles. A person
/// waits for these, and what ten thousand flows wait for must not be asked by all of them at once.
pub fn ask_again_in(before: u32, dice: &mut Dice) -> Duration {
    let span = ASK_AGAIN_FIRST.saturating_mul(1 << before.min(8)).min(ASK_AGAIN_MAX);
    span / 2 + dice.jitter(span / 2)
}

/// Another owner has the sink.
pub fn fenced(by: Token, ours: Token) -> Reason {
    Reason::new(Code::Fenced, format!("the sink holds token {by}, ours was {ours}"))
}

/// A node in doubt has looked at the fence, and found another owner's token.
pub fn taken_over(by: Token, ours: Token) -> Reason {
    Reason::new(Code::Fenced, format!("{}: another node has taken over", fenced(by, ours).detail))
}

fn went_back(by: Token, ours: Token) -> Reason {
    Reason::new(
        Code::SinkRefuses,
        format!(
            "the sink refuses token {ours} and holds {by}, which is not above it: it has gone back in time (a failover that lost \
             its last commits, or a restore); the flow goes on from what the sink knows now"
        ),
    )
}

/// The sink knows more than the coordination store has ever said.
pub fn regressed(stored: Token, ours: Token) -> Reason {
    Reason::new(
        Code::CoordStoreRegressed,
        format!(
            "the sink holds token {stored}{}, and {ours} is the latest that the coordination store issued here: the store has \
             gone back in time or another cluster runs this flow into the same sink; the flow is parked",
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
        assert_eq!(backoff_span(u32::MAX), BACKOFF_MAX);
    }

    #[test]
    fn being_fenced_is_not_a_failure_and_is_never_retried() {
        let (ours, by) = (Token::first(1, 3), Token::first(1, 9));
        let of = Circumstances { token: ours, told: false, live: true, may_have_successor: false };
        assert_eq!(after(Exit::Fenced { by }, &of), Next::Rest(fenced(by, ours)));
        assert_eq!(after(Exit::Regressed { stored: by }, &of), Next::Regressed { stored: by });
        let told = Circumstances { told: true, ..of };
        assert_eq!(after(Exit::Stopped, &told), Next::Over(None));
        assert_eq!(after(Exit::OrphanEnded, &told), Next::Over(None));
    }

    #[test]
    fn a_failure_is_retried_unless_the_flow_was_told_to_end() {
        let of = Circumstances { token: Token::first(1, 3), told: false, live: true, may_have_successor: false };
        let failed = Reason::new(Code::SourceClosed, "x");
        assert_eq!(after(Exit::Failed(failed.clone()), &of), Next::Retry(failed.clone()));
        let told = Circumstances { told: true, ..of };
        assert_eq!(after(Exit::Failed(failed.clone()), &told), Next::Over(Some(failed)));
        assert!(backoff(3, &mut Dice::from_seed(1)) <= backoff_span(3));
    }

    #[test]
    fn the_same_request_is_never_repeated_without_a_pause() {
        let pause = |http: &str, retry, went_on, lasted| {
            let flow =
                format!(r#"{{"id":"a","source":{{"http":{http}}},"codec":{{"lines":{{}}}},"sink":{{"stdout":{{}}}}}}"#);
            let [retry, lasted] = [retry, lasted].map(Duration::from_millis);
            next_request(&serde_json::from_str(&flow).unwrap(), retry, went_on, lasted).map(|it| it.as_millis())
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
