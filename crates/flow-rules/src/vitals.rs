//! Diagnoses a running flow: whether it is storing rows and, if not, whether the sink or the feed is the cause.

mod column_set;
mod columns;
mod drift;
mod findings;
mod lag;
mod numbers;

use std::time::Duration;

use tenure_document::flow::{Reason, reason::Code};

pub use self::{
    column_set::ColumnSet,
    columns::ColumnFill,
    drift::{Drift, DriftWatch},
    findings::{DataFindings, DataMonitor},
    lag::BatchTimes,
    numbers::{NumberSequence, SkippedNumbers},
};
use crate::{
    problems::{FlowProblem, ProblemSet},
    symptom::{STALL_REPORT_DELAY, Symptom},
};

/// Minimum number of rejected or filtered records which show that a feed is sending. A single one may be a greeting.
pub const MIN_UNSTORED_RECORDS: u64 = 2;
/// How long a flow keeps the problem `bad_records` after it last rejected a record.
const REJECTED_REASON_TTL: Duration = Duration::from_secs(60);

/// The records that a flow's current run has rejected, or those that it has filtered out.
#[derive(Clone, Copy, Debug, Default)]
pub struct UnstoredRecords {
    /// The number of records.
    pub count: u64,
    /// The time since the latest one was counted.
    pub age: Duration,
}

/// The holder's observations of a flow whose source is open. All durations are measured up to now.
#[derive(Clone, Debug, Default)]
pub struct Vitals {
    /// The time since the last record arrived, or else since the holder first opened the source.
    pub silent: Duration,
    /// The flow's `freshness` threshold, if it has one.
    pub freshness: Option<Duration>,
    /// Whether the holder has ever received a record that it has neither rejected nor filtered out.
    pub has_record: bool,
    /// The rejected records. They do not end a silence.
    pub rejected: UnstoredRecords,
    /// The filtered records. They do not end a silence either.
    pub filtered: UnstoredRecords,
    /// The idle time after which the connection is reopened, if any.
    pub reconnects_after: Option<Duration>,
    /// How long the current write to the sink has been in flight.
    pub writing: Option<Duration>,
    /// How long the sink has been slower than the feed.
    pub slow: Option<Duration>,
    /// How long the feed has been sending only duplicates, measured up to the last record received. A duplicate is a
    /// record whose position is at or below the highest position seen so far.
    pub repeating: Option<Duration>,
    /// The stored position, if the latest duplicate record had a lower one and was not part of a replay.
    pub went_back: Option<Box<str>>,
    /// How long the current record has been waiting for the line break or end of message that completes it.
    pub unended: Option<Duration>,
    /// What has been wrong with the upstream's messages since the last good record, and for how long.
    pub symptom: Option<(Symptom, Duration)>,
    /// Whether the source is a polled API.
    pub is_polled: bool,
    /// A known cause that prevents the flow's rows from reaching the sink.
    pub blocked: Option<Reason>,
    /// The warnings of the sink and the pipeline. An error of the sink counts only once it has delayed a write.
    pub warnings: Vec<Reason>,
    /// The warning about messages that the broker has lost recently.
    pub loss: Option<Reason>,
    /// The warning about the rejected records, however old they are.
    pub bad_records: Option<Reason>,
}

/// Returns the seconds of a stall that has lasted long enough to be reported.
fn long(span: Option<Duration>) -> Option<u64> {
    span.filter(|span| *span >= STALL_REPORT_DELAY).map(|span| span.as_secs())
}

fn is_sink_error(warning: &&Reason) -> bool {
    warning.code.is_of_sink() || warning.code == Code::SecretMissing
}

impl Vitals {
    /// Returns all problems that these observations show.
    pub fn problems(&self) -> ProblemSet {
        let (mut found, blocked) = (ProblemSet::default(), self.blocked.clone().or_else(|| self.stalled_write()));
        // The feed is not decoded while the sink is blocked, so it cannot be judged.
        let stall = if blocked.is_none() { self.stall() } else { None };
        found.add([blocked, self.loss.clone(), stall].into_iter().flatten());
        // Unusable messages come before rejected records, unless those make the flow miss its `freshness`.
        let rejected = self.bad_records.clone().map(|reason| FlowProblem::counted(reason, self.rejected.count));
        found.add(rejected.clone().filter(|_| self.rejects_all_records()));
        found.add(self.symptom_notice());
        found.add(rejected.filter(|_| self.rejected.age < REJECTED_REASON_TTL));
        found.add(self.warnings.iter().filter(|it| !is_sink_error(it)).cloned());
        found
    }

    fn sink_slow(&self, what: &str) -> Reason {
        let cause = self.warnings.iter().find(is_sink_error).map_or(String::new(), |it| format!(": {}", it.detail));
        Reason::new(Code::SinkSlow, format!("the sink has been {what}{cause}"))
    }

    fn stalled_write(&self) -> Option<Reason> {
        let seconds = long(self.writing)?;
        // An `http` sink retries within a single write, so a failing sink looks slow.
        let failure = self.warnings.iter().find(is_sink_error).filter(|it| it.code != Code::SinkSlow);
        Some(failure.cloned().unwrap_or_else(|| self.sink_slow(&format!("writing one batch for {seconds} s"))))
    }

    /// Returns the reason why a flow whose sink accepts writes is storing nothing, or is storing slowly.
    fn stall(&self) -> Option<Reason> {
        if let Some(seconds) = long(self.slow) {
            return Some(self.sink_slow(&format!("slower than the feed for {seconds} s")));
        }
        if let Some((seconds, position)) = long(self.repeating).zip(self.went_back.as_ref()) {
            let detail = format!(
                "the feed's positions went back {seconds} s ago, so the stored position {position} no longer \
                 advances and new records may be rejected; if the feed has restarted its numbering, set `session` in \
                 the codec's position; if the record with that position was wrong, run `tenure flow seek` or `tenure \
                 flow restart --from-start`"
            );
            return Some(Reason::new(Code::CountsAnew, detail));
        }
        if let Some(seconds) = long(self.repeating) {
            let detail = format!(
                "every record in the last {seconds} s was at or below the committed position and was dropped \
                 as a repeat; if the feed has restarted its numbering, run `tenure flow restart --from-start` \
                 to read it from the beginning"
            );
            return Some(Reason::new(Code::RepeatsOnly, detail));
        }
        if let Some(seconds) = long(self.unended) {
            let detail = format!(
                "the current record has been incomplete for {seconds} s; a record must end with a line break \
                 or at the end of a message"
            );
            return Some(Reason::new(Code::Quiet, detail));
        }
        let expected = self.missed_freshness()?;
        if self.rejects_all_records() || self.has_filtered_all_records() {
            return None;
        }
        let mut reason = quiet(self.silent, expected, self.reconnects_after);
        // Filtered records that follow good ones are usually heartbeats, which must not hide that the data has stopped.
        if self.fills_silence(self.filtered) {
            reason.detail.push_str("; messages are arriving, but all of them are filtered out or match `answers`");
        }
        if let Some((symptom, _)) = &self.symptom {
            reason.detail.push_str(&format!("; the upstream sent: {}", symptom.sample));
        }
        Some(reason)
    }

    /// Returns the flow's `freshness`, if the silence has lasted at least that long.
    fn missed_freshness(&self) -> Option<Duration> {
        // The feed is not decoded while its records wait for `supervision.max_rate`.
        let is_limited = || self.warnings.iter().any(|it| it.code == Code::RateLimited);
        self.freshness.filter(|expected| self.silent >= *expected && !is_limited())
    }

    /// Returns true if the flow misses its `freshness` only because `records` do not count.
    fn fills_silence(&self, records: UnstoredRecords) -> bool {
        records.count >= MIN_UNSTORED_RECORDS && self.missed_freshness().is_some_and(|expected| records.age < expected)
    }

    /// Returns true if the flow misses its `freshness` because the records that arrive are rejected. Its reason is then
    /// `bad_records` instead of `quiet`.
    fn rejects_all_records(&self) -> bool {
        self.fills_silence(self.rejected)
    }

    /// Returns true if the flow misses its `freshness` because its codec has never let a record pass. Its reason is
    /// then the notice about the symptom instead of `quiet`.
    fn has_filtered_all_records(&self) -> bool {
        // The count of filtered records includes answered pings, whereas that of the symptom does not.
        let is_repeated = self.symptom.as_ref().is_some_and(|(symptom, _)| symptom.count >= MIN_UNSTORED_RECORDS);
        !self.has_record && is_repeated && self.fills_silence(self.filtered)
    }

    fn symptom_notice(&self) -> Option<FlowProblem> {
        let (symptom, lasted) = self.symptom.as_ref()?;
        let notice = if self.has_filtered_all_records() {
            symptom.warning()
        } else {
            symptom.notice(*lasted, self.is_polled)?
        };
        Some(FlowProblem::counted(notice, symptom.count))
    }
}

/// Returns the warning about an open connection that has had no record for longer than the flow's `freshness`.
pub fn quiet(silent: Duration, freshness: Duration, reconnects_after: Option<Duration>) -> Reason {
    let then = reconnects_after.map_or(String::new(), |after| {
        format!("; it will be reopened after {} s without a record", after.as_secs_f64())
    });
    let detail = format!(
        "no record for {} s (expected within {} s); the connection is open{then}",
        silent.as_secs(),
        freshness.as_secs_f64()
    );
    Reason::new(Code::Quiet, detail)
}

/// Returns the reason for closing a connection that has had no record for too long.
pub fn quiet_reconnect(silent: Duration) -> Reason {
    Reason::new(Code::Quiet, format!("no record received for {} s; reconnecting", silent.as_secs()))
}

/// Returns a copy of a `quiet` reason that states `silent` as the length of the silence. Returns `None` if the reason
/// states no length, or one that is at least as long.
pub fn with_total_silence(reason: &Reason, silent: Duration) -> Option<Reason> {
    let (prefix, stated, rest) = parse_legacy_silence(&reason.detail)?;
    let seconds = silent.as_secs();
    (stated < seconds).then(|| Reason::new(Code::Quiet, format!("{prefix}{seconds} {rest}")))
}

/// Splits the detail of a `quiet` reason around its number of seconds. Nodes send and read that number only
/// as part of the text, so these two prefixes belong to the format of status reports and must not change.
fn parse_legacy_silence(detail: &str) -> Option<(&'static str, u64, &str)> {
    ["no record for ", "no record received for "].into_iter().find_map(|prefix| {
        let (seconds, rest) = detail.strip_prefix(prefix)?.split_once(' ')?;
        Some((prefix, seconds.parse().ok()?, rest))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::symptom::SymptomKind;

    fn code(vitals: &Vitals) -> Option<Code> {
        vitals.problems().kinds().next()
    }

    fn seconds(seconds: u64) -> Option<Duration> {
        Some(Duration::from_secs(seconds))
    }

    #[test]
    fn a_stalled_flow_reports_whether_the_upstream_or_the_sink_is_the_cause() {
        let quiet = Vitals { silent: Duration::from_secs(40), freshness: seconds(30), ..Vitals::default() };
        assert_eq!(code(&quiet), Some(Code::Quiet));
        let repeats = Vitals { repeating: seconds(10), ..Vitals::default() };
        assert_eq!(code(&repeats), Some(Code::RepeatsOnly));
        assert_eq!(code(&Vitals { went_back: Some("9".into()), ..repeats.clone() }), Some(Code::CountsAnew));
        assert_eq!(code(&Vitals { unended: seconds(10), ..Vitals::default() }), Some(Code::Quiet));
        let hangs = Vitals { writing: seconds(12), warnings: vec![Reason::new(Code::SinkSlow, "busy")], ..repeats };
        assert_eq!(
            hangs.problems().reason().unwrap().to_string(),
            "sink_slow: the sink has been writing one batch for 12 s: busy"
        );
        assert_eq!(code(&Vitals { writing: seconds(9), slow: seconds(9), ..Vitals::default() }), None);
    }

    fn overdue() -> Vitals {
        Vitals { silent: Duration::from_secs(40), freshness: seconds(30), ..Vitals::default() }
    }

    fn unstored(count: u64, age: u64) -> UnstoredRecords {
        UnstoredRecords { count, age: Duration::from_secs(age) }
    }

    #[test]
    fn a_feed_that_keeps_sending_rejected_records_is_not_reported_as_quiet() {
        for (count, age, is_rejecting) in [(2, 29, true), (2, 30, false), (1, 0, false)] {
            let vitals = Vitals { rejected: unstored(count, age), ..overdue() };
            assert_eq!(vitals.rejects_all_records(), is_rejecting, "{vitals:?}");
            assert_eq!(code(&vitals), (!is_rejecting).then_some(Code::Quiet), "{vitals:?}");
        }
        assert!(!Vitals { rejected: unstored(9, 0), silent: Duration::ZERO, ..overdue() }.rejects_all_records());
    }

    #[test]
    fn a_flow_that_has_filtered_out_every_record_gets_a_notice() {
        let symptom =
            Symptom { kind: SymptomKind::Filtered, count: 5, sample: "{}".to_owned(), follows_good_records: false };
        let mistyped = Vitals { filtered: unstored(5, 1), symptom: Some((symptom, Duration::ZERO)), ..overdue() };
        assert_eq!(Vec::from_iter(mistyped.problems().kinds()), [Code::AllFiltered]);
        assert_eq!(code(&Vitals { filtered: unstored(5, 30), ..mistyped.clone() }), Some(Code::Quiet));
        assert_eq!(
            Vitals { has_record: true, ..mistyped }.problems().reason().unwrap().to_string(),
            "quiet: no record for 40 s (expected within 30 s); the connection is open; messages are arriving, but all \
             of them are filtered out or match `answers`; the upstream sent: {}"
        );
    }

    #[test]
    fn a_problem_does_not_hide_another_unless_it_causes_it() {
        let kinds = |vitals: &Vitals| Vec::from_iter(vitals.problems().kinds());
        let of = |code| Reason::new(code, "x");
        let vitals = Vitals {
            warnings: [Code::SinkSlow, Code::UnloggedTable, Code::OutOfOrder].map(of).to_vec(),
            loss: Some(of(Code::Gap)),
            bad_records: Some(of(Code::BadRecords)),
            rejected: unstored(1, 59),
            ..overdue()
        };
        assert_eq!(kinds(&vitals), [Code::Gap, Code::Quiet, Code::BadRecords, Code::UnloggedTable, Code::OutOfOrder]);
        let stalled = Vitals { writing: seconds(10), rejected: unstored(1, 60), ..vitals };
        assert_eq!(kinds(&stalled), [Code::SinkSlow, Code::Gap, Code::UnloggedTable, Code::OutOfOrder]);
    }

    #[test]
    fn a_quiet_feed_warning_shows_the_total_time_without_records() {
        let (short, long) = (Duration::from_secs(5), Duration::from_secs(90));
        assert_eq!(with_total_silence(&quiet(short, short, None), long), Some(quiet(long, short, None)));
        assert_eq!(with_total_silence(&quiet_reconnect(short), long), Some(quiet_reconnect(long)));
        assert_eq!(with_total_silence(&quiet_reconnect(long), short), None);
    }
}
