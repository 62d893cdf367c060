//! The list of all reason codes: why a flow is not running, why a running flow has a warning, and why a flow moved. The
//! manual and the command line take each code's meaning and remedy from here.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::text::printable;

/// The user-facing description of a reason code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct CodeDescription {
    /// The code as it appears in the API. It is stable across releases.
    pub code: &'static str,
    /// A title of a few words, for tables and headings.
    pub title: &'static str,
    /// An explanation of the code, in full sentences.
    pub meaning: &'static str,
    /// The action that an operator should take. It names no kind of sink; see
    /// [`Sink::remedy`](super::spec::Sink::remedy).
    pub remedy: &'static str,
}

/// Returns the descriptions of all reason codes, and of all causes for moving a flow. They are in the same order as in
/// the manual.
pub fn all() -> impl Iterator<Item = CodeDescription> {
    Code::ALL.iter().map(|code| code.about()).chain(Cause::ALL.iter().map(|cause| cause.about()))
}

/// The class of a [`Code`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CodeClass {
    /// Stops or damages the flow until an operator acts.
    NeedsPerson,
    /// Stops, delays or damages the flow, but can end by itself.
    Fault,
    /// A normal step in the life of a flow, which is not listed as a problem.
    Routine,
    /// A warning about a flow that is working.
    Warning,
    /// A warning that appears as a flow's reason with the code `notice`.
    Notice,
    /// A problem with the stored data, which is listed in `data_problems`.
    Data,
}

impl CodeClass {
    /// If a flow has several problems, its reason is one with the lowest rank.
    pub const fn rank(self) -> u8 {
        match self {
            CodeClass::NeedsPerson | CodeClass::Fault => 0,
            CodeClass::Routine | CodeClass::Warning | CodeClass::Notice => 1,
            CodeClass::Data => 2,
        }
    }
}

/// Defines an enum from a list of codes, so that every code has a title, a meaning and a remedy.
macro_rules! codes {
    ($(#[$doc:meta])* $kind:ident
        { $($code:ident $text:literal $class:ident $title:literal $meaning:literal $remedy:literal)+ }
        notices { $($notice:ident $name:literal $about:literal)+ }) => {
        codes! {
            $(#[$doc])* $kind {
                $($code $text $title $meaning $remedy)+
                $($notice $name "Possible misconfiguration" $about "Read the problem's detail.")+
            }
        }

        impl $kind {
            /// Returns how serious the code is, and where it is shown.
            pub const fn class(self) -> CodeClass {
                match self { $($kind::$code => CodeClass::$class,)+ $($kind::$notice)|+ => CodeClass::Notice }
            }
        }
    };
    ($(#[$doc:meta])* $kind:ident { $($code:ident $text:literal $title:literal $meaning:literal $remedy:literal)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum $kind {
            $(#[doc = $meaning] $code,)+
        }

        impl $kind {
            /// All variants, in the order in which the manual lists them.
            pub const ALL: &[$kind] = &[$($kind::$code),+];

            /// Returns the title, meaning and remedy of this code.
            pub const fn about(self) -> CodeDescription {
                let (code, title, meaning, remedy) =
                    match self { $($kind::$code => ($text, $title, $meaning, $remedy),)+ };
                CodeDescription { code, title, meaning, remedy }
            }

            /// The code as it appears in the API.
            pub const fn as_str(self) -> &'static str {
                self.about().code
            }
        }
    };
}

codes! {
    /// The machine-readable reason codes, which are also the kinds of a flow's problems.
    Code {
        SourceUnreachable "source_unreachable" Fault "Upstream is unreachable"
            "The upstream refused the connection or did not respond, or its host name could not be resolved."
            "Check the upstream and the network path to it. The flow retries automatically."
        SourceClosed "source_closed" Fault "Upstream closed the connection"
            "The upstream closed the connection."
            "The flow reconnects automatically. If this happens often, contact the upstream's operator."
        SourceFailed "source_failed" Fault "Upstream protocol error"
            "The upstream did not behave as expected: TLS, HTTP, the WebSocket protocol or the `hello` exchange failed, or a command exited with an error."
            "Check that the flow's `source` matches what the upstream requires. The flow retries automatically."
        SourceEnded "source_ended" NeedsPerson "Upstream ended the feed"
            "The upstream reported that the feed has ended and that clients must not reconnect."
            "Remove the flow, or run `tenure flow restart ID` to connect again."
        SinkUnreachable "sink_unreachable" Fault "Sink is unreachable"
            "The sink cannot be reached, or did not respond in time."
            "Check the sink and the network path to it. The flow retries automatically. To stop a flow whose sink is permanently gone, use `--force`."
        SinkRefuses "sink_refuses" NeedsPerson "Sink rejects writes"
            "The sink is reachable but rejects the flow's writes: a privilege, a table or a column is missing, a column has the wrong type, or an HTTP receiver refuses the request."
            "Fix what the reason's detail names in the sink or in the flow document. The flow retries automatically. To stop the flow without the sink's confirmation, use `--force`."
        SecretMissing "secret_missing" NeedsPerson "Secret is missing"
            "An environment variable or a file that the flow refers to is missing on its node, or flows are not allowed to read it."
            "Provide the secret on every node that may run the flow, and allow it under `[flow-access]` if the node has that section. Tenure picks up a new file immediately. To use a new environment variable, restart the node. To stop a flow whose secret is permanently gone, use `--force`."
        ExecNotListed "exec_not_listed" NeedsPerson "Command is not allowed"
            "The flow's `exec` command is not listed in `tenure.toml` on its node."
            "Add the command to `tenure.toml` on every node that may run the flow, and restart those nodes."
        Panicked "panicked" Fault "Pipeline crashed"
            "The flow's pipeline crashed because of a bug in Tenure. Other flows are not affected."
            "Report the bug, and include the node's log. The flow restarts automatically."
        Stuck "stuck" NeedsPerson "Pipeline is stuck"
            "A pipeline did not shut down when it was asked to, and was abandoned. The sink rejects any further writes from that pipeline."
            "Restart the node when convenient, and report the bug with the node's log. The flow continues in the meantime."
        Quiet "quiet" Fault "Connected, but no records"
            "The connection is open, but no record has arrived for longer than the flow's `freshness` setting allows."
            "Contact the upstream's operator, or raise `freshness` if such pauses are normal for this feed."
        BadRecords "bad_records" Warning "Records are being rejected"
            "Some records were rejected in the last minute. The flow keeps running."
            "Run `tenure flow rejected ID` to see the records and their errors. After fixing the flow or its sink, add `--replay` to store them."
        Paced "paced" Routine "Queued to start"
            "The flow is queued because one of these limits was reached: flow starts per second, connections to its upstream, or open files on the node."
            "Wait for the flow to start. The reason's detail names the limit."
        NoNode "no_node" NeedsPerson "No eligible node"
            "No node can take the flow: none has the required labels, build features or spare capacity, or the matching nodes are not accepting flows."
            "Run `tenure node ls` to see each node's labels, cordon and flow count, and `tenure plan` to see where flows would be placed."
        UnreadableRecord "unreadable_record" NeedsPerson "Stored flow cannot be read"
            "The server cannot decode the flow's record in the store, because the record is damaged or needs a newer release. The flow's holder keeps running it, but the flow cannot move or be changed."
            "If the record needs a newer release, upgrade the servers. Otherwise apply the flow's document again. To delete the flow, run `tenure cluster discard flow/ID`."
        LeaseDoubtful "lease_doubtful" Fault "Node lost contact with the store"
            "The store has not confirmed the node's session recently. The flow is strict (it must never have two readers), so the node has stopped it."
            "Run `tenure cluster status` to check the store. The flow restarts automatically once the store responds."
        CoordStoreRegressed "COORD_STORE_REGRESSED" NeedsPerson "Another cluster may be running the flow"
            "The sink holds a newer fencing token than the cluster does. Either the store was rolled back, or another cluster is running the flow."
            "Make sure that no other cluster is running the flow, then run `tenure flow restart ID`. Nothing is written until then."
        Fenced "fenced" Routine "Another node has taken over"
            "The sink rejected a write from this node because a newer holder has claimed the flow."
            "No action is needed. The flow continues on its new holder."
        Starting "starting" Routine "Flow is starting"
            "The flow is being assigned to a node, or that node is starting it."
            "Wait a few seconds. If the flow does not start, check `tenure cluster status` and `tenure node ls`."
        Stopping "stopping" Routine "Pipeline is shutting down"
            "The flow's pipeline is shutting down so that the flow can be suspended, terminated, moved or restarted."
            "Wait a few seconds."
        Completed "completed" Routine "Feed is complete"
            "The feed ended normally, and all of its records are in the sink, except for any rejected records that the reason names."
            "No action is needed unless records were rejected. Run `tenure flow resume ID` to fetch any records that were added since."
        Forced "forced" NeedsPerson "Stop was forced"
            "The flow was stopped with `--force`, and a sink did not confirm the stop. Late writes may still reach that sink."
            "When the sink is reachable again, repeat the suspend or terminate command without `--force`."
        NoNews "no_news" Fault "Node is not reporting"
            "The flow's node has not sent a status report recently, or its session has ended."
            "Run `tenure cluster status`. If the node is down, the flow moves to another node, provided that the cluster has quorum."
        SinkSlow "sink_slow" Fault "Sink is slower than the feed"
            "The sink accepts records more slowly than the feed delivers them. A feed that cannot resume is read into a backlog while there is room. Any other feed is read more slowly."
            "Check the load on the sink, and whether anything blocks its writes."
        RepeatsOnly "repeats_only" Fault "Only duplicate records"
            "Every incoming record is at or below the stored position, and is dropped as a duplicate. In a flow with `continuity`, the table's unique key may instead have skipped nearly all rows for a minute, as may a sink's `newer_by`."
            "If the upstream is replaying old records, wait for it to catch up. If the feed has restarted its numbering, run `tenure flow restart ID --from-start`. If a unique key skips the rows, change that key so that it identifies both the feed and the record."
        CountsAnew "counts_anew" NeedsPerson "Feed restarted its numbering"
            "The feed restarted its numbering, or one record had a position far ahead. Later records look like duplicates, and are rejected unless a unique key decides."
            "If the records have a field that changes when the numbering restarts, set the codec's `position.session` to that field. If one position was wrong, run `tenure flow seek`. Otherwise, run `tenure flow restart ID --from-start`."
        Notice "notice" Warning "Possible misconfiguration"
            "The flow is running, but may be misconfigured. The `kind` of each of the flow's problems says how."
            "Read the reason's detail. If the behaviour is not intended, change the flow document or the sink."
        Incomplete "incomplete" NeedsPerson "Feed ended with undelivered records"
            "A finite feed has ended, but some of its records could not be read and were not sent to the receiver, or the response links to a next page that the flow does not request."
            "Fix the feed, the source or the codec and run `tenure flow restart ID`, or accept the gap with `tenure flow terminate ID`. A flow that has stored only its first page is already terminated: correct its source and run `tenure flow resume ID`, which may store that page again, or accept that page with `tenure flow terminate ID` or by applying `ignore_next_link: true`."
        NoReader "no_reader" Routine "Waiting for a reader"
            "The flow has a `serve` sink and is ready, but no reader is connected. The source is opened when a reader connects."
            "No action is needed. To read the feed, send a GET request to `/data/FLOW` with the flow's token."
        Gap "gap" Fault "Messages were lost at the broker"
            "The broker deleted messages before the flow read them, truncated a Kafka partition in a leader election, or lost the flow's MQTT session. The flow keeps running, and shows this warning for ten minutes."
            "Run `tenure flow history ID` to see what is missing. Increase the broker's retention or the flow's `session_expiry`, or find out why the flow fell behind."
        RecordsDropped "records_dropped" Fault "Records were dropped from the backlog"
            "Records of a feed that cannot resume were lost, because the flow's backlog was full, damaged or discarded. The flow shows this warning for ten minutes."
            "Run `tenure flow history ID` to see how many records are missing, and why. If the backlog was full, raise `--spool-limit`. If the spool was damaged, check the disk; more records may be missing than were counted."
        PositionLost "position_lost" NeedsPerson "Broker no longer has the flow's position"
            "The topic or stream was recreated or ends before the flow's position, or the broker lost messages and the flow has `on_gap: stop`. The flow does not retry."
            "Check that the flow connects to the right broker. If `on_gap: stop` has stopped the flow, apply `on_gap: continue` to accept the loss. Otherwise, run `tenure flow seek ID earliest` to read everything that the broker has, or seek to another position."
        RecordsMissing "records_missing" Data "Records are missing"
            "Records went missing in the last 24 hours: the upstream skipped them, a broker deleted them, or they were dropped from a backlog. The flow keeps running."
            "Run `tenure flow history ID` to see which records are missing, and why. If the upstream still has them, fetch them with `tenure flow seek`. Otherwise, end the warning with `tenure flow acknowledge ID`. It also ends 24 hours after the loss."
        RejectedWaiting "rejected_waiting" Data "Rejected records wait for a replay"
            "The flow has rejected records that have been neither replayed nor deleted. The flow keeps running."
            "Run `tenure flow rejected ID` to see the records and their errors. After fixing the flow or its sink, add `--replay` to store them. Delete the records that you do not need, or that no replay can store."
        ColumnEmpty "column_empty" Data "A column has become empty"
            "A column has had no value in the flow's recent records. The upstream may have renamed or removed a field. The flow keeps running."
            "Compare the column's pointer with the records that `tenure flow tail ID --raw` shows, and correct the flow document."
        NumbersSkipped "numbers_skipped" Data "Feed skipped numbers"
            "The flow's position has `order: consecutive`, but the feed has recently skipped some numbers. The flow keeps running."
            "Run `tenure flow history ID` to see which numbers are missing, and contact the upstream's operator. If the feed does not use every number, set `order: increasing`."
        NumberingRestarted "numbering_restarted" Data "Feed may have restarted its numbering"
            "After a reconnect, the flow dropped records below its position as repeats, but the last stored record was not among them. They may be missing. The flow keeps running."
            "If the feed has restarted its numbering, set `position.session`, and fetch the records with `tenure flow seek`. End the warning with `tenure flow restart ID`. It also ends when the flow moves."
        Lagging "lagging" Data "Feed is behind"
            "The times in the flow's latest records are older than `supervision.lag` allows. The flow keeps running."
            "Wait if the flow is catching up after an interruption. Otherwise, check the upstream, the load of the sink and the node's clock."
        RateLimited "rate_limited" Warning "Feed exceeds its limit"
            "The feed sends more than `supervision.max_rate` allows, so its records are delayed."
            "Raise `supervision.max_rate` if the feed stays above it. Otherwise, its records become ever older, and a feed that cannot resume loses records once its backlog is full."
        NoStandby "no_standby" Warning "No standby is ready"
            "The flow has the `continuity` mode `standby`, but no second connection is ready to take over. The flow keeps running, and would miss records if its node or its connection failed. This is normal for a few seconds after a start, a move or a takeover."
            "If the warning lasts, read the reason's detail. A standby needs another eligible node with free capacity, and an upstream that sends every record to both connections."
        OneConnection "one_connection" Warning "Second connection does not work"
            "The flow has `continuity`, but a second connection failed, delivered other records or none, or made the upstream close the first one. The flow keeps running with one connection, and can miss or reject records when that connection is replaced."
            "Read the reason's detail. Check that the upstream allows two connections and that every node can reach it, then run `tenure flow restart ID`. If the upstream allows only one connection, replace `continuity` with `source.readers: one`."
    }
    notices {
        NoPosition "no_position" "Records have no value at the codec's `position`, so each reconnect can store them again."
        NullRows "null_rows" "Records have no value for any column."
        NoArray "no_array" "Messages have no array at the `each` of the codec or of a table, so those records are not stored."
        AllFiltered "all_filtered" "The codec has filtered out every record since the flow last started or moved."
        OutOfOrder "out_of_order" "Records arrived late or shared a position, so a reconnect can miss such records."
        PositionsNotIntegers "positions_not_integers" "The position has `order: consecutive`, but its values are not integers."
        NoRecordTime "no_record_time" "Records have no readable time at `supervision.lag.at`."
        ColumnNeverFilled "column_never_filled" "A column has had no value in any record so far."
        DataAnswered "data_answered" "Messages that seem to be data match a rule in `answers`, and are not stored."
        NextPageUnread "next_page_unread" "The response shows signs of further pages, which the flow does not request."
        NextPageLikely "next_page_likely" "The body of a finite flow's response suggests further pages, which the flow does not request."
        PagingStuck "paging_stuck" "The response announces another page, but the position has not changed, or has returned to an earlier page."
        BackfillIncomplete "backfill_incomplete" "The history's requests fail, or the history has not covered a gap of the last 24 hours."
        PartitionsUnreadable "partitions_unreadable" "Some of a Kafka topic's partitions cannot be read."
        SeveralSchemas "several_schemas" "A Protobuf topic has several schema IDs, and the source has no `registry` to check their types."
        GapsNotRecorded "gaps_not_recorded" "The flow cannot write to `tenure_gaps`."
        AmbiguousDate "ambiguous_date" "PostgreSQL has stored a date that can be read day first or month first."
        UnloggedTable "unlogged_table" "The PostgreSQL table is unlogged, so a crash empties it."
        ForeignTable "foreign_table" "The PostgreSQL table is a foreign table, so a crash can lose or duplicate a batch."
        KeyUnreadable "key_unreadable" "The PostgreSQL role may not read the table's key, so `on_conflict: skip` can discard new records."
        PackingUnused "packing_unused" "The setting `commits: packed` has no effect."
        OldSnapshot "old_snapshot" "PostgreSQL keeps old row versions, which makes commits more expensive."
        CommitsNotDurable "commits_not_durable" "A crash of the MySQL server can lose the last second of rows."
        NumberAsText "number_as_text" "SQLite has stored a value as text in a numeric column."
        FileMissing "file_missing" "A committed file is missing in S3."
        FenceLost "fence_lost" "The flow's position was missing in the sink, so rows may be missing or doubled."
        StateRestored "state_restored" "The flow's state in S3 was deleted or replaced, and has been restored."
    }
}

codes! {
    /// The reason why a flow was assigned to its current node.
    Cause {
        New "new" "First start"
            "The flow was placed on a node for the first time."
            "No action is needed."
        HolderGone "holder_gone" "Previous node was lost"
            "The flow moved because its previous node lost its session, died, or did not hand the flow over in time."
            "Check the previous node's log and its host."
        Resumed "resumed" "Resumed"
            "The flow was placed on a node because it was resumed after a stop."
            "No action is needed."
        Released "released" "Previous node released the flow"
            "The flow moved because its previous node released it."
            "No action is needed."
        Draining "draining" "Previous node was drained"
            "The flow moved because its previous node was drained or shut down."
            "No action is needed. Run `tenure node uncordon NODE` to let a drained node take flows again."
        Balance "balance" "Rebalanced"
            "The flow moved because its previous node had more than its share of flows."
            "No action is needed."
        Busy "busy" "Swapped to relieve a busy node"
            "This flow swapped nodes with another flow, so that the one with more traffic left a busy node."
            "No action is needed. Add a node if `tenure node ls` shows that all nodes are busy."
        Requirement "requirement" "Previous node became ineligible"
            "The flow moved because its previous node no longer satisfied `placement.require`, or lacked a build feature, a secret or a route to the sink."
            "No action is needed, unless a label was changed by accident or `tenure cluster status` reports a problem with the node."
        Disconnected "disconnected" "Standby took over after a disconnect"
            "The flow moved to its standby because its previous node lost the connection to the upstream, or because that connection missed records."
            "No action is needed."
        StandbyTrial "standby_trial" "Standby was tested"
            "The flow moved to its standby once, to check that the upstream sends every record to both connections. This cause appears only in a history that release 0.4.0 has stored."
            "No action is needed."
        Asked "asked" "Moved on request"
            "The flow moved because an operator chose this node with `tenure flow move`."
            "No action is needed."
        Close "close" "Assigned only to finish stopping the flow"
            "The previous node did not confirm that the flow stopped. This node raises the fence in the sink to block further writes, but does not run the flow."
            "No action is needed."
    }
}

impl Code {
    /// True if a customer may read the detail. An error of a shared database or node can name another flow or quote its
    /// row.
    pub fn concerns_only_own_feed(self) -> bool {
        use Code::{ColumnEmpty, Lagging, NumbersSkipped, Quiet, RateLimited};
        use Code::{SourceClosed, SourceEnded, SourceFailed, SourceUnreachable};
        matches!(self, SourceUnreachable | SourceClosed | SourceFailed | SourceEnded)
            || matches!(self, Quiet | ColumnEmpty | NumbersSkipped | Lagging | RateLimited)
    }

    /// The codes of the problems with a flow's data, in the order in which they are listed.
    pub const DATA_PROBLEMS: [Code; 6] = [
        Code::RecordsMissing,
        Code::RejectedWaiting,
        Code::ColumnEmpty,
        Code::NumbersSkipped,
        Code::NumberingRestarted,
        Code::Lagging,
    ];

    /// Looks up a code by name, ignoring case: some programs write `COORD_STORE_REGRESSED` in lower case.
    pub fn named(name: &str) -> Option<Code> {
        Code::ALL.iter().copied().find(|code| code.as_str().eq_ignore_ascii_case(name))
    }

    /// Whether the code describes a problem of the flow's sink.
    pub fn is_of_sink(self) -> bool {
        matches!(self, Code::SinkUnreachable | Code::SinkRefuses | Code::SinkSlow)
    }

    /// Whether the problem persists until an operator acts.
    pub fn needs_person(self) -> bool {
        self.class() == CodeClass::NeedsPerson
    }
}

/// Explains why a flow is not running when it should be, or gives a warning about a running flow. The code is stable
/// across releases; the detail is free text.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "StoredReason")]
pub struct Reason {
    /// Machine-readable, such as `source_unreachable`.
    pub code: Code,
    /// One sentence that says what went wrong and where, with a remedy if there is one.
    pub detail: String,
    /// Whether the upstream has told the flow that the connection ends, so that all of its data has arrived. Any other
    /// failure of a connection may have begun long before it was noticed. This is not sent to other nodes.
    #[serde(skip)]
    pub is_announced: bool,
    /// Whether an HTTP server has not responded in time. This is not sent to other nodes.
    #[serde(skip)]
    pub is_timeout: bool,
    /// The status of the HTTP response that is the cause, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
}

/// A [`Reason`] as it is read. Releases up to 0.5.0 have stored most codes in `exact`, with a similar one in `code`. The
/// similar code applies if the exact one is unknown.
#[derive(Deserialize)]
struct StoredReason {
    code: Code,
    exact: Option<String>,
    detail: String,
    status: Option<u16>,
}

impl From<StoredReason> for Reason {
    fn from(StoredReason { code, exact, detail, status }: StoredReason) -> Reason {
        Reason { status, ..Reason::new(exact.and_then(|name| Code::named(&name)).unwrap_or(code), detail) }
    }
}

impl Reason {
    /// Creates a reason. Control characters in `detail` are escaped, because it may contain text from an upstream.
    pub fn new(code: Code, detail: impl Into<String>) -> Reason {
        Reason {
            code,
            detail: printable(&detail.into()).into_owned(),
            is_announced: false,
            is_timeout: false,
            status: None,
        }
    }

    /// Sets [`Reason::is_announced`].
    #[must_use]
    pub fn announced(self) -> Reason {
        Reason { is_announced: true, ..self }
    }

    /// Sets [`Reason::status`].
    #[must_use]
    pub fn with_status(self, status: u16) -> Reason {
        Reason { status: Some(status), ..self }
    }

    /// Returns the same reason with another text.
    #[must_use]
    pub fn map_detail(self, change: impl FnOnce(String) -> String) -> Reason {
        Reason { detail: printable(&change(self.detail)).into_owned(), ..self }
    }

    /// True if an HTTP server has refused a request in a way that repeating the request cannot change.
    pub fn is_final_refusal(&self) -> bool {
        let is_temporary = |status| matches!(status, 408 | 421 | 423 | 425 | 429);
        matches!(self.code, Code::SourceFailed | Code::SinkRefuses)
            && self.status.is_some_and(|status| (400..500).contains(&status) && !is_temporary(status))
    }

    /// Returns a problem as it appears in a flow's reason, where all kinds of notice have the code `notice`.
    #[must_use]
    pub fn shown(&self) -> Reason {
        let code = if self.code.class() == CodeClass::Notice { Code::Notice } else { self.code };
        Reason { code, ..self.clone() }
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

    #[test]
    fn every_reason_is_written_with_its_own_code_and_read_back() {
        for &code in Code::ALL {
            let written = json!(Reason::new(code, "x").announced());
            assert_eq!(written, json!({ "code": code, "detail": "x" }));
            assert_eq!(serde_json::from_value::<Reason>(written).unwrap(), Reason::new(code, "x"));
        }
    }

    #[test]
    fn a_reason_that_release_0_5_0_has_stored_keeps_its_exact_code() {
        let stored = json!({ "code": "sink_unreachable", "exact": "sink_slow", "detail": "x", "status": 503 });
        let reason: Reason = serde_json::from_value(stored).unwrap();
        assert_eq!(reason, Reason::new(Code::SinkSlow, "x").with_status(503));
        assert_eq!(json!(reason), json!({ "code": "sink_slow", "detail": "x", "status": 503 }));
    }

    #[test]
    fn an_unknown_reason_code_is_deserialized_as_its_fallback_code() {
        let later = json!({ "code": "quiet", "exact": "asleep", "detail": "x", "more": 1 });
        assert_eq!(serde_json::from_value::<Reason>(later).unwrap(), Reason::new(Code::Quiet, "x"));
    }

    #[test]
    fn every_code_is_listed_once_with_a_meaning_and_a_remedy() {
        let codes: BTreeSet<&str> = all().map(|about| about.code).collect();
        assert_eq!(codes.len(), all().count());
        for about in all() {
            assert!([about.meaning, about.remedy].iter().all(|text| text.ends_with('.')), "{about:?}");
        }
    }

    #[test]
    fn a_remedy_names_only_the_flows_own_kind_of_sink() {
        let url = json!({ "env": "URL" });
        let sinks = [
            (json!({ "postgres": { "url": url, "table": "t" } }), "table tenure_rejected"),
            (json!({ "mongodb": { "url": url, "collection": "c" } }), "collection tenure_rejected"),
            (json!({ "s3": { "url": "s3://bucket/p" } }), "_tenure/ID/rejected/"),
            (json!({ "stdout": {} }), "data directory"),
        ];
        for (sink, own) in &sinks {
            let sink: crate::flow::spec::Sink = serde_json::from_value(sink.clone()).unwrap();
            assert!(sink.remedy(Code::RejectedWaiting).contains(own));
            assert_eq!(sink.remedy(Code::BadRecords).contains("--replay"), sink.database().is_some());
            let others = sinks.iter().map(|(_, place)| *place).filter(|place| place != own);
            for word in others.chain(["`s3`", "`http`", "`serve`", "`stdout`", "receiver", "database"]) {
                let naming = Code::ALL.iter().find(|code| sink.remedy(**code).contains(word));
                assert_eq!(naming, None, "{word} for {own}");
            }
        }
    }

    #[test]
    fn a_code_is_parsed_in_upper_and_lower_case() {
        for name in ["COORD_STORE_REGRESSED", "coord_store_regressed"] {
            assert_eq!(Code::named(name), Some(Code::CoordStoreRegressed));
        }
        assert_eq!(Code::named("asleep"), None);
    }

    #[test]
    fn a_reason_has_no_control_characters_even_if_another_node_sent_them() {
        let sent = json!({ "code": "source_closed", "detail": "bye\u{1b}[2J\nINFO forged" });
        assert_eq!(serde_json::from_value::<Reason>(sent).unwrap().detail, r"bye\u{1b}[2J\nINFO forged");
    }
}
