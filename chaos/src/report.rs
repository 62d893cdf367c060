//! Decides the outcome of a run, and formats the report as Markdown.

use std::{collections::BTreeMap, time::Duration};

use tenure_fleet::{balance::Balance, feeds::GapStats};

use crate::{
    continuity::ContinuityCounts,
    excused::Share,
    fault::Kind,
    faults_at_work, figures, judge,
    judge::Judgement,
    operators::Asked,
    packed::PackedCounts,
    record::seconds,
    testbed::{Size, Testbed},
};

/// Appends a formatted line to a string.
macro_rules! line {
    ($out:expr, $($said:tt)*) => {{
        $out.push_str(&format!($($said)*));
        $out.push('\n');
    }};
}

/// A run is inconclusive if the test machine stalled for more than `1 / STOOD_MAX` of the time.
const STOOD_MAX: u32 = 5;
/// A run is inconclusive if `no_overlap` ignored more than this percentage of the processes' running time.
const EXCUSED_MAX: u64 = 50;
/// A run is inconclusive if more than `1 / DOUBTFUL_MAX` of the readers cannot be attributed to a process. The same
/// limit applies to the readers of strict feeds that may have disconnected before the feed server saw them connect.
///
/// Only readers that connect over a slow link are uncertain, and the faults make about one link in twenty slow at any
/// time. A third is therefore too many, even if readers connect five times as often over such links.
const DOUBTFUL_MAX: usize = 3;
/// A run is inconclusive if the observer missed changes of the store more than once per this interval, plus once.
const BLIND_EVERY: Duration = Duration::from_secs(20);

/// A run is inconclusive unless it has events of these kinds.
const WANTED: [&str; 2] = ["batches committed", "stops answered with 200"];
/// The number of effective faults after which a run must have rebalanced flows. Rebalancing happens when a node returns
/// after losing its flows. One fault in four takes a node away for longer than its session's TTL, so this many faults
/// are enough to cause that. Fewer faults may not be.
const EVENED_OUT_AFTER: usize = 50;

/// The outcome of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// No invariant was violated.
    Well,
    /// At least one invariant was violated.
    Violations,
    /// The run was inconclusive, for the given reason.
    NothingShown(String),
}

/// All data that the report shows.
#[cfg_attr(test, derive(Default))]
pub(crate) struct Report {
    pub(crate) size: Size,
    pub(crate) lasted: Duration,
    pub(crate) missing: Vec<String>,
    pub(crate) done: Vec<faults_at_work::Done>,
    pub(crate) asked: Asked,
    pub(crate) failovers: BTreeMap<Kind, Vec<Duration>>,
    pub(crate) gaps: Vec<tenure_fleet::feeds::ReaderGap>,
    pub(crate) settled: Option<Duration>,
    pub(crate) resumable: Balance,
    pub(crate) live: Balance,
    /// The number of records of live feeds that a node has certainly read.
    pub(crate) live_checked: usize,
    pub(crate) continuity: ContinuityCounts,
    pub(crate) packed: PackedCounts,
    pub(crate) rejected: i64,
    pub(crate) judgement: Judgement,
    /// Violations that were found outside the event history, such as by the final checks or from unexpected exits.
    pub(crate) accusations: Vec<String>,
    pub(crate) doubtful: usize,
    /// The number of readers of strict feeds for which an overlap with another reader cannot be determined.
    pub(crate) late: usize,
    /// The number of readers of strict feeds whose disconnect was backdated to the start of a network fault.
    pub(crate) cut_short: usize,
    /// The number of readers that were attributed to a process.
    pub(crate) read: usize,
    pub(crate) excused: Share,
    pub(crate) blind: u64,
    /// Whether the observer had caught up with the store's latest revision at the end of the run.
    pub(crate) seen_all: bool,
    pub(crate) stalls: Vec<Duration>,
    pub(crate) rejoins: Vec<Duration>,
    pub(crate) excused_ends: usize,
    pub(crate) errors: BTreeMap<String, usize>,
    pub(crate) peaks: BTreeMap<String, u64>,
    /// The numbers of delivered and deliberately dropped packets. `None` if the processes share an interface.
    pub(crate) packets: Option<(u64, u64)>,
}

impl Report {
    /// Returns the outcome of the run.
    pub(crate) fn verdict(&self) -> Verdict {
        if !self.judgement.violations.is_empty() || !self.accusations.is_empty() {
            return Verdict::Violations;
        }
        self.shows_nothing().map_or(Verdict::Well, Verdict::NothingShown)
    }

    /// Returns the reasons why the run is inconclusive even without a violation, if there are any.
    fn shows_nothing(&self) -> Option<String> {
        let stood: Duration = self.stalls.iter().sum();
        let visits = self.read + self.doubtful;
        let alone = self.late + self.judgement.judged.get("no_overlap").unwrap_or(&0);
        let took = faults_at_work::effective(&self.done);
        let unseen = self.unseen(took);
        let PackedCounts { batches, packed } = self.packed;
        let reasons = [
            (took == 0, format!("none of {} faults took effect", self.done.len())),
            (!unseen.is_empty(), format!("there was nothing to judge of {}", unseen.join(", "))),
            (
                !self.packed.is_enough(),
                format!("flows with `commits: packed` packed only {packed} of {batches} batches"),
            ),
            (!self.seen_all, "the observer has not seen all that the store holds".to_owned()),
            (stood > self.lasted / STOOD_MAX, format!("this machine stood still for {}", seconds(stood))),
            (self.excused.percent() > EXCUSED_MAX, format!("{} of the processes' time was excused", self.excused)),
            (
                self.doubtful * DOUBTFUL_MAX > visits,
                format!("of {} of {visits} readers nobody knows whose they were", self.doubtful),
            ),
            (
                self.late * DOUBTFUL_MAX > alone,
                format!("of {} of {alone} readers that must be alone nobody knows whether they were", self.late),
            ),
            (
                self.blind > 1 + self.lasted.as_secs() / BLIND_EVERY.as_secs(),
                format!("the observer lost sight {} times", self.blind),
            ),
        ];
        let reasons: Vec<String> = reasons.into_iter().filter(|(is_so, _)| *is_so).map(|(_, why)| why).collect();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    /// Returns the required kinds of event that never occurred, and the invariants that this run should have exercised
    /// but that no event could have violated.
    fn unseen(&self, faults: usize) -> Vec<&'static str> {
        let may_be_idle = |rule: &str| {
            judge::LEFT_TO_THE_SIMULATOR.contains(&rule)
                || (self.packets.is_none() && judge::SEEN_BY_FEEDS.contains(&rule))
                || (faults < EVENED_OUT_AFTER && rule == "few_moves")
                // Only a worker has a capacity limit.
                || (self.size.workers == 0 && rule == "rooms_are_respected")
        };
        let events = WANTED.into_iter().filter(|word| !self.judgement.events.contains_key(word));
        let idle = self.judgement.judged.iter().filter(|(rule, count)| **count == 0 && !may_be_idle(rule));
        events.chain(idle.map(|(rule, _)| *rule)).collect()
    }

    /// Formats the complete report.
    pub(crate) fn text(&self) -> String {
        let mut out = String::new();
        let Size { servers, workers, feeds, rate, seed } = &self.size;
        line!(out, "# Chaos, seed {seed}\n");
        match self.verdict() {
            Verdict::Well if self.missing.is_empty() => line!(out, "Well: nothing happened that must not.\n"),
            Verdict::Well => {
                line!(out, "Well, as far as could be tried and judged here: nothing happened that must not.\n")
            }
            Verdict::Violations => line!(out, "VIOLATIONS: see below.\n"),
            Verdict::NothingShown(why) => line!(out, "NOTHING SHOWN: {why}.\n"),
        }
        line!(
            out,
            "{servers} servers and {workers} workers as real processes, {feeds} flows of {rate} records per second into PostgreSQL, {} of faults, embedded engine.\n",
            seconds(self.lasted)
        );
        for missing in &self.missing {
            line!(out, "- Not permitted here: {missing}\n");
        }
        self.violations(&mut out);
        self.records(&mut out);
        self.faults(&mut out);
        self.times(&mut out);
        self.history(&mut out);
        self.machines(&mut out);
        out
    }

    fn violations(&self, out: &mut String) {
        if self.verdict() != Verdict::Violations {
            return;
        }
        line!(out, "## Violations\n");
        for accusation in &self.accusations {
            line!(out, "- {accusation}");
        }
        for (at, violation, story) in &self.judgement.violations {
            line!(out, "\n### {at} {violation}\n\n```text\n{}\n```", story.join("\n"));
        }
        if self.judgement.untold > 0 {
            line!(out, "\nand {} more", self.judgement.untold);
        }
        line!(out, "");
    }

    fn records(&self, out: &mut String) {
        line!(
            out,
            "## Records\n\n| feeds | sent | stored | lost | duplicated | never sent |\n|---|---:|---:|---:|---:|---:|"
        );
        for (name, balance) in [("resumable", self.resumable), ("live", self.live)] {
            let Balance { sent, stored, lost, duplicated, unexpected: strange } = balance;
            line!(out, "| {name} | {sent} | {stored} | {lost} | {duplicated} | {strange} |");
        }
        line!(out, "\nRecords of live feeds that a node has certainly read: {}.", self.live_checked);
        let ContinuityCounts { admitted, excused, stopped } = self.continuity;
        line!(out, "\nLost records of flows with `continuity`: {admitted} in gaps, {excused} excused by a fault.");
        line!(out, "\nConnections of those flows that a stop had to close: {stopped}.");
        let PackedCounts { batches, packed } = self.packed;
        line!(out, "\nBatches of flows with `commits: packed`: {batches}, of which {packed} were packed.");
        line!(out, "\nRejected as invalid or as possible duplicates: {}.\n", self.rejected);
    }

    fn faults(&self, out: &mut String) {
        let counts = faults_at_work::counted(&self.done);
        let took = faults_at_work::effective(&self.done);
        line!(out, "## Faults: {took} took effect of {} drawn\n", self.done.len());
        line!(out, "| kind | drawn | took effect |\n|---|---:|---:|");
        for (kind, _) in Kind::ALL {
            let (drawn, took) = counts.get(&kind).copied().unwrap_or_default();
            line!(out, "| {kind} | {drawn} | {took} |");
        }
        line!(out, "\n| wish, at a random machine | asked | answered with success |\n|---|---:|---:|");
        for (wish, (asked, done)) in &self.asked {
            line!(out, "| {wish} | {asked} | {done} |");
        }
        line!(out, "");
    }

    fn times(&self, out: &mut String) {
        line!(out, "## Times\n\nFrom a fault to the first record stored by the next holder, in ms:\n");
        line!(out, "| fault | flows | p50 | p99 | longest |\n|---|---:|---:|---:|---:|");
        for (kind, lengths) in &self.failovers {
            line!(out, "| {kind} | {} |", figures::told(lengths));
        }
        let all: Vec<Duration> = self.failovers.values().flatten().copied().collect();
        line!(out, "| all | {} |", figures::told(&all));
        line!(out, "\nTimes without a reader, as the feeds saw them (stops that people asked for included):\n");
        line!(out, "| up to ms | gaps |\n|---|---:|");
        for (step, count) in figures::histogram(&self.gaps) {
            line!(out, "| {} | {count} |", step.map_or("more".to_owned(), |step| step.to_string()));
        }
        let settled = self.settled.map_or("not".to_owned(), |span| format!("after {}", seconds(span)));
        line!(out, "\nAfter the last fault every flow ran again {settled}.");
        let GapStats { count, p50, p99, longest } = GapStats::of(self.rejoins.clone());
        line!(
            out,
            "{count} restarted processes served again: p50 {}, p99 {}, longest {}.\n",
            seconds(p50),
            seconds(p99),
            seconds(longest)
        );
    }

    fn history(&self, out: &mut String) {
        let total: usize = self.judgement.events.values().sum();
        let judged = &self.judgement.judged;
        let active = judged.values().filter(|count| **count > 0).count();
        line!(out, "## History: {total} events, judged by {active} of {} invariants\n", judged.len());
        line!(out, "| event | count |\n|---|---:|");
        for (word, count) in &self.judgement.events {
            line!(out, "| {word} | {count} |");
        }
        line!(out, "\n| invariant | events that it judged |\n|---|---:|");
        for (rule, count) in judged {
            match judge::LEFT_TO_THE_SIMULATOR.contains(rule) {
                true => line!(out, "| {rule} | left to the simulator |"),
                false => line!(out, "| {rule} | {count} |"),
            }
        }
        line!(
            out,
            "\nShare of the processes' time in which `no_overlap` excused them, because they stood still or just had: {}.",
            self.excused
        );
        line!(
            out,
            "\nReaders of which nobody can say whose they were: {}; that must be alone, and of which nobody can say whether they were: {}; that must be alone, and are taken to have gone when their way became bad, not when the feed server saw it: {} of {}. Times that the observer lost sight of the store: {}. Times that this machine itself stood still: {}.\n",
            self.doubtful,
            self.late,
            self.cut_short,
            self.judgement.judged.get("no_overlap").unwrap_or(&0),
            self.blind,
            figures_of_stalls(&self.stalls)
        );
    }

    fn machines(&self, out: &mut String) {
        line!(out, "## Machines\n\n| machine | most memory, MiB |\n|---|---:|");
        for (machine, peak) in &self.peaks {
            line!(out, "| {machine} | {} |", peak / 1024 / 1024);
        }
        if let Some((passed, lost)) = self.packets {
            line!(out, "\nPackets delivered: {passed}; lost on purpose: {lost}.");
        }
        line!(out, "Processes that ended by themselves with a reason: {}.", self.excused_ends);
        let lines: usize = self.errors.values().sum();
        line!(out, "\nERROR lines in the nodes' logs: {lines}");
        for (line, count) in &self.errors {
            line!(out, "- {count} x {line}");
        }
    }
}

fn figures_of_stalls(stalls: &[Duration]) -> String {
    match stalls.iter().max() {
        Some(longest) => format!("{} (longest {} ms)", stalls.len(), longest.as_millis()),
        None => "0".to_owned(),
    }
}

/// Returns a violation for each process that exited unexpectedly, or that failed to exit when it had to.
pub(crate) fn surprises(bed: &Testbed) -> Vec<String> {
    bed.surprises.lock().iter().map(|line| format!("processes_end_for_a_reason: {line}")).collect()
}

#[cfg(test)]
mod tests {
    use tenure_sim::time::Time;

    use super::*;

    /// Returns the report of a run that has exercised every invariant that the chaos test can check.
    fn good() -> Report {
        let fault = faults_at_work::Done { at: Time(0), until: Time(0), kind: Kind::Kill, machine: None, took: true };
        let mut judgement = judge::judge(&[]);
        judgement.events.extend(WANTED.map(|word| (word, 1)));
        for (rule, count) in &mut judgement.judged {
            *count = usize::from(!judge::LEFT_TO_THE_SIMULATOR.contains(rule));
        }
        Report {
            size: Size { workers: 1, ..Size::default() },
            done: vec![fault; EVENED_OUT_AFTER],
            judgement,
            packed: PackedCounts { batches: 10, packed: 9 },
            seen_all: true,
            packets: Some((1, 0)),
            ..Report::default()
        }
    }

    /// Applies `change` to the report of a passing run, and returns why the run is then inconclusive.
    fn but_for(change: impl FnOnce(&mut Report)) -> Option<String> {
        let mut report = good();
        change(&mut report);
        report.shows_nothing()
    }

    fn idle(report: &mut Report, rules: &[&'static str]) {
        report.judgement.judged.extend(rules.iter().map(|rule| (*rule, 0)));
    }

    #[test]
    fn a_run_is_inconclusive_if_an_invariant_was_never_checked() {
        assert_eq!(good().verdict(), Verdict::Well);
        for (rule, _) in good().judgement.judged.iter().filter(|(_, count)| **count > 0) {
            let why = but_for(|report| idle(report, &[*rule]));
            assert_eq!(why, Some(format!("there was nothing to judge of {rule}")));
        }
    }

    #[test]
    fn a_run_is_inconclusive_if_it_stopped_no_flow_or_committed_no_batch() {
        for word in WANTED {
            let without = |report: &mut Report| report.judgement.events.retain(|other, _| *other != word);
            assert!(but_for(without).unwrap().contains(word));
        }
    }

    #[test]
    fn an_invariant_that_a_run_cannot_exercise_does_not_make_the_run_inconclusive() {
        let shared = |report: &mut Report| {
            idle(report, &judge::SEEN_BY_FEEDS);
            report.packets = None;
        };
        assert_eq!(but_for(shared), None, "nobody can tell who reads");
        let short = |report: &mut Report| {
            idle(report, &["few_moves"]);
            report.done.pop();
        };
        assert_eq!(but_for(short), None, "perhaps no node was away for long");
        let servers_only = |report: &mut Report| {
            idle(report, &["rooms_are_respected"]);
            report.size.workers = 0;
        };
        assert_eq!(but_for(servers_only), None, "every node takes all that comes");
    }

    #[test]
    fn a_run_is_inconclusive_if_the_observer_missed_events() {
        assert!(but_for(|report| report.seen_all = false).unwrap().contains("has not seen all"));
    }

    #[test]
    fn a_run_is_inconclusive_if_too_many_connections_of_strict_flows_cannot_be_checked() {
        let late = |late, judged| {
            but_for(|report| {
                (report.late, report.read) = (late, 1_000);
                report.judgement.judged.insert("no_overlap", judged);
            })
        };
        assert_eq!(late(10, 20), None);
        assert!(late(10, 19).unwrap().contains("of 10 of 29 readers that must be alone"));
    }

    #[test]
    fn a_violation_fails_a_run_that_would_otherwise_be_inconclusive() {
        let accused = Report { accusations: vec!["stale_row".to_owned()], ..Report::default() };
        assert_eq!(accused.verdict(), Verdict::Violations);
    }

    #[test]
    fn a_run_is_inconclusive_unless_the_flows_with_the_option_have_packed_most_batches() {
        for (batches, packed) in [(0, 0), (10, 0), (10, 5)] {
            let why = but_for(|report| report.packed = PackedCounts { batches, packed });
            assert!(why.is_some_and(|why| why.contains("packed only")), "{packed} of {batches}");
        }
    }
}
