//! The one list of reasons: why a flow does not run, what is notable about one that does, and why it moved. The
//! manual and the command line take each code's meaning and remedy from here.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::text::printable;

/// What people are told about a code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct About {
    /// The code as it appears in the API; stable.
    pub code: &'static str,
    /// What it is called where there is room for a few words.
    pub title: &'static str,
    /// What it means.
    pub meaning: &'static str,
    /// What a person can do.
    pub remedy: &'static str,
}

/// Everything that people are told, in the order of the manual.
pub fn all() -> impl Iterator<Item = About> {
    Code::ALL.iter().map(|code| code.about()).chain(Cause::ALL.iter().map(|cause| cause.about()))
}

/// Makes an enumeration of such a list, so that no code can be without its sentence and its remedy.
macro_rules! codes {
    ($(#[$doc:meta])* $kind:ident { $($code:ident $text:literal $title:literal $meaning:literal $remedy:literal)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum $kind {
            $(#[doc = $meaning] $code,)+
        }

        impl $kind {
            /// Every one, in the order of the manual.
            pub const ALL: &[$kind] = &[$($kind::$code),+];

            /// What people are told about it.
            pub const fn about(self) -> About {
                let (code, title, meaning, remedy) =
                    match self { $($kind::$code => ($text, $title, $meaning, $remedy),)+ };
                About { code, title, meaning, remedy }
            }

            /// The code as it appears in the API.
            pub const fn as_str(self) -> &'static str {
                self.about().code
            }
        }
    };
}

codes! {
    /// The machine-readable reasons. They travel within a [`Reason`] only, which sees to it that every release
    /// can read them.
    Code {
        SourceUnreachable "source_unreachable" "Upstream does not answer"
            "The upstream refused the connection, could not be resolved, or did not answer."
            "Look at the upstream and the way to it; the flow tries again by itself."
        SourceClosed "source_closed" "Upstream hangs up"
            "The upstream closed the connection."
            "Wait: the flow connects again by itself. If it happens often, ask the upstream's operator."
        SourceFailed "source_failed" "Upstream does not keep to its protocol"
            "The upstream did not keep to what is expected: TLS, HTTP, WebSocket, the `hello`, or a command's exit status."
            "Compare the flow's `source` with what the upstream asks for; the flow tries again by itself."
        SourceEnded "source_ended" "Upstream has no more"
            "The upstream said that the feed is over, and that it is not to be asked again."
            "Remove the flow, or have it ask once more with `tenure flow restart ID`."
        SinkUnreachable "sink_unreachable" "Sink does not answer"
            "The sink cannot be reached, or did not answer in time."
            "Look at the database; the flow tries again by itself. `--force` stops a flow whose sink is gone for good."
        SinkRefuses "sink_refuses" "Sink refuses the rows"
            "The sink answers and refuses: a right, a table or a column is missing, or has the wrong type."
            "Mend the table, its columns or the rights on it; the flow tries again by itself. `--force` stops it without the sink's word."
        SecretMissing "secret_missing" "Secret is missing"
            "A variable or a file that the flow names is not there on its node, or flows may not use it."
            "Give it to every node that may run the flow. Variables count from the node's next start, files at once. If it is gone for good, `--force` stops the flow."
        ExecNotListed "exec_not_listed" "Command is not allowed"
            "The command is not listed in the `tenure.toml` of the flow's node."
            "List it on every node that may run the flow, and restart these nodes."
        Panicked "panicked" "Pipeline crashed"
            "The flow's pipeline failed by a fault of Tenure; other flows are not concerned."
            "Report it with the node's log; the flow starts again by itself."
        Stuck "stuck" "Pipeline hangs"
            "A pipeline did not end when it was told to, and was left behind. Its sink refuses what it still writes."
            "Restart the node when it suits, and report it with the node's log; the flow goes on meanwhile."
        Quiet "quiet" "Connected, but nothing comes"
            "The connection is open, and no record has come for longer than the flow's `freshness`."
            "Ask the upstream's operator, or raise `freshness` if such a silence is usual."
        BadRecords "bad_records" "Bad records are set aside"
            "Records were set aside in the last minute; the flow goes on."
            "Read them, with their errors, in the sink's table `tenure_rejected`. For `http` and `stdout` they are in `rejected/` in the node's data directory."
        Paced "paced" "Waits for its turn"
            "It waits for its turn: starts per second, an upstream's connections, or a node's open files are limited."
            "Wait; the reason says which limit it is."
        NoNode "no_node" "No node fits"
            "No node can take the flow: none has the labels, or the room, or those that would do take no flows."
            "`tenure node ls` shows labels, cordons and what each node has; `tenure plan` what the planner would do."
        LeaseDoubtful "lease_doubtful" "Node is cut off from the store"
            "The store has not confirmed the node's session lately. This flow may have no second reader, so it stops."
            "`tenure cluster status` shows whether the store answers; the flow goes on by itself when it does."
        CoordStoreRegressed "COORD_STORE_REGRESSED" "Another cluster may run it"
            "The sink knows a later holder than the cluster: the store went back in time, or another cluster runs it."
            "Nothing is written until you make sure that no other cluster runs it, and say `tenure flow restart ID`."
        Fenced "fenced" "A later holder has taken over"
            "The sink refused a write of this node because a later holder has claimed the flow."
            "Nothing to do: the later holder goes on."
        Starting "starting" "On its way"
            "The flow is on its way to a node, or being opened there."
            "Wait a few seconds. If it lasts, look at `tenure cluster status` and `tenure node ls`."
        Stopping "stopping" "Being ended"
            "The flow is being ended: to stop, to move, or to start anew."
            "Wait a few seconds."
        Completed "completed" "Feed is complete"
            "The feed has ended as it should, and its sink has all of it."
            "Nothing to do; `tenure flow resume ID` asks for what has come since."
        Forced "forced" "Stopped by force"
            "The flow was stopped with `--force`, and a sink did not confirm that nothing enters it any more."
            "When the sink answers again, stop the flow once more without `--force`."
        NoNews "no_news" "Its node is silent"
            "The flow's node has said nothing lately, or its session has ended."
            "See `tenure cluster status`. If the node is gone, the flow moves to another one, but only while the cluster has quorum."
        SinkSlow "sink_slow" "Sink is slower than the feed"
            "The sink takes records more slowly than the feed brings them, and the feed waits."
            "Look at the load and the locks of the database."
        RepeatsOnly "repeats_only" "Only repeats come"
            "All that comes is at or below the stored position, and is dropped."
            "Wait if the feed repeats its past. If it counts anew, say `tenure flow restart ID --from-start`."
        CountsAnew "counts_anew" "Feed counts from the start again"
            "The feed's numbering started again on the same connection, so its records look like repeats and are rejected."
            "Name the `session` in the codec's position, or say `tenure flow restart ID --from-start`."
        Notice "notice" "Runs, but perhaps not as meant"
            "The flow runs, but perhaps not as meant: records lack their position, a column stays empty, a table is unlogged, a `where` never fits."
            "Read the reason, and change the document or the table if it is right."
        Incomplete "incomplete" "Feed ended with undelivered records"
            "A finite feed has ended, but some of its records could not be read and were not sent to the receiver."
            "Fix the feed or the codec and run `tenure flow restart ID`, or accept the gap with `tenure flow terminate ID`."
    }
}

codes! {
    /// Why a flow came to its node.
    Cause {
        New "new" "First start"
            "Moved: it had no node before."
            "Nothing to do."
        HolderGone "holder_gone" "Its node was gone"
            "Moved: the session of its former node ended, or its process was gone."
            "Look at that node's log, and at its host."
        Resumed "resumed" "Resumed"
            "Moved: it had been stopped, and was to run again."
            "Nothing to do."
        Released "released" "Its node let it go"
            "Moved: its former node had let it go."
            "Nothing to do."
        Draining "draining" "Its node was drained"
            "Moved: its former node was drained, or told to end."
            "Nothing to do; `tenure node uncordon NODE` lets a drained node take flows again."
        Balance "balance" "Evened out"
            "Moved: its former node had more than its share."
            "Nothing to do."
        Busy "busy" "Traded with a busy node"
            "Moved: a busy node gave a loud flow for a quiet one."
            "Nothing to do; add a node if `tenure node ls` shows all of them busy."
        Requirement "requirement" "Its node did not fit any more"
            "Moved: its former node no longer satisfied the flow's `placement.require`, or lacked a secret or a route to the sink."
            "Nothing to do, unless a label was changed by mistake or `tenure cluster status` names the node."
        Asked "asked" "Somebody asked for it"
            "Moved: somebody asked for this node with `tenure flow move`."
            "Nothing to do."
        Close "close" "Only its fence was raised"
            "Moved: this node only raises the sink's fence, because the former one did not confirm a stop."
            "Nothing to do."
    }
}

impl Code {
    /// The code with that name, however a program spells it: some write `coord_store_regressed`.
    pub fn named(name: &str) -> Option<Code> {
        Code::ALL.iter().copied().find(|code| code.as_str().eq_ignore_ascii_case(name))
    }

    /// True if nothing gets better before a person has done something.
    pub fn needs_person(self) -> bool {
        match self {
            Code::SinkRefuses
            | Code::SourceEnded
            | Code::SecretMissing
            | Code::ExecNotListed
            | Code::Stuck
            | Code::NoNode
            | Code::CoordStoreRegressed
            | Code::Forced
            | Code::Incomplete
            | Code::CountsAnew => true,
            Code::SourceUnreachable
            | Code::SourceClosed
            | Code::SourceFailed
            | Code::SinkUnreachable
            | Code::Panicked
            | Code::Quiet
            | Code::BadRecords
            | Code::Paced
            | Code::LeaseDoubtful
            | Code::Fenced
            | Code::Starting
            | Code::Stopping
            | Code::Completed
            | Code::NoNews
            | Code::SinkSlow
            | Code::RepeatsOnly
            | Code::Notice => false,
        }
    }

    /// Itself, or the nearest one that the first release (0.1.0) knows.
    fn nearest(self) -> Code {
        match self {
            Code::SourceEnded | Code::Completed => Code::SourceClosed,
            Code::SinkSlow => Code::SinkUnreachable,
            Code::RepeatsOnly | Code::CountsAnew => Code::Quiet,
            Code::Notice | Code::Incomplete => Code::BadRecords,
            known => known,
        }
    }
}

/// Why a flow that should run does not, or what is notable about one that does. The code is
/// stable; the detail is for people.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "Told", into = "Told")]
pub struct Reason {
    /// Machine-readable, such as `source_unreachable`.
    pub code: Code,
    /// One sentence that names the place and, where there is one, the remedy.
    pub detail: String,
}

/// A reason as nodes tell it each other. The first release drops a whole report for one code that it
/// does not know. So a later code goes under the nearest that it does know, and by its own name beside it,
/// where one that is not known is no error.
#[derive(Serialize, Deserialize)]
struct Told {
    code: Code,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exact: Option<String>,
    detail: String,
}

impl From<Reason> for Told {
    fn from(Reason { code, detail }: Reason) -> Told {
        let nearest = code.nearest();
        Told { code: nearest, exact: (nearest != code).then(|| code.as_str().to_owned()), detail }
    }
}

impl From<Told> for Reason {
    fn from(Told { code, exact, detail }: Told) -> Reason {
        Reason::new(exact.and_then(|name| Code::named(&name)).unwrap_or(code), detail)
    }
}

impl Reason {
    /// A reason with its detail. The detail may quote an upstream, so its control characters are escaped.
    pub fn new(code: Code, detail: impl Into<String>) -> Reason {
        Reason { code, detail: printable(&detail.into()).into_owned() }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code.as_str(), self.detail)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::json;

    use super::*;

    /// What release 0.1.0 reads.
    #[derive(Deserialize, Debug)]
    #[serde(rename_all = "snake_case")]
    enum ReleasedCode {
        SourceUnreachable,
        SourceClosed,
        SourceFailed,
        SinkUnreachable,
        SinkRefuses,
        SecretMissing,
        ExecNotListed,
        Panicked,
        Stuck,
        Quiet,
        BadRecords,
        Paced,
        NoNode,
        LeaseDoubtful,
        CoordStoreRegressed,
        Fenced,
        Starting,
        Stopping,
        Forced,
        NoNews,
    }

    #[derive(Deserialize, Debug)]
    struct ReleasedReason {
        code: ReleasedCode,
        detail: String,
    }

    #[test]
    fn the_first_release_can_read_every_reason() {
        for &code in Code::ALL {
            let written = serde_json::to_value(Reason::new(code, "x")).unwrap();
            let released: ReleasedReason = serde_json::from_value(written.clone()).unwrap();
            assert_eq!(released.detail, "x");
            assert_eq!(format!("{:?}", released.code), format!("{:?}", code.nearest()));
            assert_eq!(serde_json::from_value::<Reason>(written).unwrap(), Reason::new(code, "x"));
        }
    }

    #[test]
    fn a_later_code_goes_under_the_nearest_and_beside_it() {
        let written = serde_json::to_value(Reason::new(Code::SinkSlow, "x")).unwrap();
        assert_eq!(written, json!({ "code": "sink_unreachable", "exact": "sink_slow", "detail": "x" }));
        let written = serde_json::to_value(Reason::new(Code::Quiet, "x")).unwrap();
        assert_eq!(written, json!({ "code": "quiet", "detail": "x" }));
    }

    #[test]
    fn an_exact_code_that_is_not_known_yet_is_no_error() {
        let later = json!({ "code": "quiet", "exact": "asleep", "detail": "x", "more": 1 });
        assert_eq!(serde_json::from_value::<Reason>(later).unwrap(), Reason::new(Code::Quiet, "x"));
    }

    #[test]
    fn every_code_is_in_the_list_once_with_two_sentences() {
        let codes: BTreeSet<&str> = all().map(|about| about.code).collect();
        assert_eq!(codes.len(), all().count());
        for about in all() {
            assert!([about.meaning, about.remedy].iter().all(|text| text.ends_with('.')), "{about:?}");
        }
    }

    #[test]
    fn both_spellings_of_a_code_are_understood() {
        for name in ["COORD_STORE_REGRESSED", "coord_store_regressed"] {
            assert_eq!(Code::named(name), Some(Code::CoordStoreRegressed));
        }
        assert_eq!(Code::named("asleep"), None);
    }

    #[test]
    fn a_reason_has_no_control_characters_even_if_an_older_node_sent_it() {
        let sent = json!({ "code": "source_closed", "detail": "bye\u{1b}[2J\nINFO forged" });
        assert_eq!(serde_json::from_value::<Reason>(sent).unwrap().detail, r"bye\u{1b}[2J\nINFO forged");
    }
}
