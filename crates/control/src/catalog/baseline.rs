//! Compares what one flow stores after a change with what it stored before.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tenure_document::{
    flow::{
        Document,
        guarantees::{Replay, guarantees},
        spec::{Column, HttpSource, RowColumn, Sink},
    },
    token::Token,
};
use tenure_flow_rules::{
    scope::{changes_table, position_hash, table_hash},
    symptom::MAX_GREETING_RECORDS,
    vitals::{ColumnSet, Drift},
};

use super::{Baseline, Harm, RecordCounts};

/// The age that a flow's counters can have on a server, because nodes report them periodically.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// Faster feeds count as having this interval between rows. A flow may be catching up, and slow down afterwards.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// Slower feeds count as quiet, because a wave would have to wait too long for their records.
const MAX_INTERVAL: Duration = Duration::from_secs(300);
/// A wave waits for the records of a few flows with one label only if their feeds have at most this interval.
const MAX_AWAITED_INTERVAL: Duration = Duration::from_secs(15);
/// A feed counts as quiet once it has been silent for this many of its intervals.
const QUIET_INTERVALS: u32 = 4;
/// A changed flow must store at least one in this many of the rows that its earlier rate predicts. It has this many
/// intervals to store its first row.
const MAX_SLOWDOWN: u32 = 8;
/// A changed flow must store at least one in this many of the rows that its earlier filter would have let pass.
const MAX_FILTER_GROWTH: f64 = 4.0;
/// A share of rejected records that is tolerated in addition to twice the earlier share.
const TOLERATED_REJECTED_SHARE: f64 = 0.02;
/// Minimum time that a changed flow has to store its records.
pub(super) const MIN_RECORDS_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for a changed flow to restart. A start may be queued behind those of many other flows.
pub(super) const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of rows without a value that show at once that a column is empty.
const MIN_EMPTY_ROWS: u64 = 200;
/// Maximum number of columns that one wave examines. A [`ColumnSet`] has one bit for each.
pub(super) const MAX_WAVE_COLUMNS: usize = 64;

/// What a running flow has stored in its current run, according to its holder's latest report.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct FlowOutput {
    /// The fencing token of the run.
    pub token: Token,
    /// How long the flow has been running.
    pub lasted: Duration,
    /// What became of its records.
    pub counts: RecordCounts,
    /// The rate of rows over the last few seconds.
    pub rows_per_second: f64,
    /// The time since the last record.
    pub last_record_age: Option<Duration>,
    /// The mean time between the rows of an earlier run, if the feed is slow.
    pub earlier_interval: Option<Duration>,
    /// The state of the columns.
    pub columns: ColumnValues,
    /// Whether the flow has the problem `records_missing`. `None` until its holder has read the gap ledger.
    pub has_loss: Option<bool>,
    /// The direction of its positions and the age of its times.
    pub drift: Drift,
}

/// Which of a flow's columns have had values in its current run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ColumnValues {
    /// The columns without any value.
    pub unfilled: ColumnSet,
    /// The columns that were often empty, including the `unfilled` ones.
    pub sparse: ColumnSet,
}

/// A harm that a flow has, or may turn out to have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Finding {
    pub(super) harm: Harm,
    /// False while the flow still has time to show that it is unharmed.
    pub(super) is_final: bool,
}

impl FlowOutput {
    /// Returns the usual time between two rows, or `None` if the feed is quiet.
    pub(super) fn interval(&self, document: &Document) -> Option<Duration> {
        let arrived = self.counts.arrived(self.counts.has_mostly_repeats());
        let silence = self.last_record_age.unwrap_or(self.lasted).saturating_sub(REPORT_DELAY);
        let (active, pause) = (self.lasted.saturating_sub(silence), batch_period(document));
        // A few rows at the start of a run may be only a greeting.
        let is_too_early = arrived == 0 || (arrived <= MAX_GREETING_RECORDS && active < MIN_RECORDS_TIMEOUT);
        let own = self.last_record_age.filter(|_| !is_too_early).map(|_| active.div_f64(arrived as f64));
        let mean = own.or(self.earlier_interval)?;
        if silence > (mean.max(pause) * QUIET_INTERVALS).max(REPORT_DELAY) {
            return None;
        }
        let recent = Duration::try_from_secs_f64(self.rows_per_second.recip()).unwrap_or_default();
        let interval = [mean, recent, silence, pause].into_iter().fold(MIN_INTERVAL, Duration::max);
        (interval <= MAX_INTERVAL).then_some(interval)
    }
}

/// Returns the time between two batches of rows, if the document sets one.
fn batch_period(document: &Document) -> Duration {
    let poll = document.source.get::<HttpSource>().and_then(|http| http.every).map(|every| every.0);
    let file = if let Sink::S3(s3) = &document.sink { s3.period() } else { Duration::ZERO };
    let limit = document.supervision.max_rate.map(|rate| rate.time_for(1));
    [poll, document.sink.linger(), limit].into_iter().flatten().fold(file, Duration::max)
}

/// Returns the label that a column of the document `old` has in `new`. It differs if only one of them has routes.
fn label_in<'d>(new: &Document, old: &'d Document, column: RowColumn<'d>) -> String {
    let table = column.table.or_else(|| Some(old.sink.table()?.name));
    let is_only_table = |table: &&str| new.sink.table().is_some_and(|it| it.name == *table || column.table.is_none());
    RowColumn { table: table.filter(|table| !is_only_table(table)), ..column }.label()
}

/// Returns the labels of the columns that `old` has and `new` lacks.
pub(super) fn removed_columns(old: &Document, new: &Document) -> Vec<String> {
    let labels = old.sink.columns().map(|column| label_in(new, old, column));
    labels.filter(|label| new.sink.has_tables() && column_index(new, label).is_none()).collect()
}

fn column_index(document: &Document, label: &str) -> Option<usize> {
    document.sink.columns().position(|it| label.ends_with(it.name) && it.label() == label)
}

impl RecordCounts {
    /// True for a feed such as a polled list. It may have nothing new for hours, so only its repeats show that it works.
    fn has_mostly_repeats(self) -> bool {
        self.repeated > self.rows
    }

    fn arrived(self, with_repeats: bool) -> u64 {
        self.rows + if with_repeats { self.repeated } else { 0 }
    }
}

/// Returns the share of `part` in `part + rest`, or 0 if both are 0.
fn share(part: u64, rest: u64) -> f64 {
    part as f64 / (part + rest).max(1) as f64
}

impl Baseline {
    /// Describes a flow whose document is about to change from `old` to `new`. Adds the names of its filled columns to
    /// `names`, which the flows of a wave share. With `questions_intent`, another table, another position field and a
    /// removed column count as harms, although the user may intend them.
    pub(super) fn of(
        output: &FlowOutput,
        old: &Document,
        new: &Document,
        questions_intent: bool,
        names: &mut Vec<String>,
    ) -> Baseline {
        let (mut filled, mut distant) = (Vec::new(), Vec::new());
        if new.sink.has_tables() {
            let values = output.columns;
            let after: BTreeMap<String, &Column> = new.sink.columns().map(|it| (it.label(), it.column)).collect();
            for (index, before) in old.sink.columns().enumerate().filter(|_| output.counts.rows > 0) {
                let name = &label_in(new, old, before);
                // An optional field may be absent for a long time. It must appear only if its column is redefined.
                let optional = match after.get(name) {
                    Some(changed) if *changed == before.column => values.sparse,
                    None if !questions_intent => continue,
                    Some(_) | None => values.unfilled,
                };
                if optional.contains(index) {
                    continue;
                }
                if !names.contains(name) && names.len() < MAX_WAVE_COLUMNS {
                    names.push(name.clone());
                }
                let at = names.iter().position(|it| it == name);
                filled.extend(at);
                distant.extend(at.filter(|_| output.drift.sometimes_distant.contains(index)));
            }
        }
        Baseline {
            token: output.token,
            interval_ms: output.interval(old).map(|interval| interval.max(batch_period(new)).as_millis() as u64),
            counts: output.counts,
            filled: ColumnSet::of(filled),
            table: (questions_intent && changes_table(old, new)).then(|| table_hash(old)),
            position: position_hash(old).filter(|old| questions_intent && position_hash(new) != Some(*old)),
            distant: ColumnSet::of(distant),
            // Many upstreams resume with an overlap, which is harmless if the table skips it.
            was_rising: output.counts.rows > 0 && !output.drift.has_gone_back && !new.sink.skips_conflicts(),
            was_lossless: output.has_loss == Some(false)
                && matches!(guarantees(old).replay, Replay::Resumes | Replay::Repeats),
        }
    }

    /// True if the feed is so fast that a lack of records shows within two minutes.
    pub(super) fn is_fast(&self) -> bool {
        self.interval_ms.is_some_and(|interval| Duration::from_millis(interval) <= MAX_AWAITED_INTERVAL)
    }

    /// Returns how the flow differs from this baseline. `waited` is the time since the change, `names` are the wave's
    /// columns, and `output` is `None` if the flow is not running.
    pub(super) fn compare(
        &self,
        document: &Document,
        output: Option<&FlowOutput>,
        waited: Duration,
        names: &[String],
        accepted: &BTreeSet<Harm>,
    ) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut add = |harm: Harm, is_final| findings.push(Finding { harm, is_final });
        if self.table.is_some_and(|before| before != table_hash(document)) {
            add(Harm::OtherTable, true);
        }
        if self.position.is_some_and(|before| position_hash(document) != Some(before)) {
            add(Harm::OtherPosition, true);
        }
        let is_listed = |name: &String| column_index(document, name).is_some();
        self.expected(names)
            .filter(|name| !is_listed(name))
            .for_each(|name| add(Harm::EmptyColumn(name.clone()), true));
        match output {
            Some(output) if output.token <= self.token && waited < RESTART_TIMEOUT => add(Harm::Down, false),
            Some(output) => self.compare_records(document, output, waited, names, add),
            None => (),
        }
        findings.retain(|it| !accepted.iter().any(|accepted| accepted.covers(&it.harm)));
        if findings.iter().any(|it| it.harm == Harm::Filtered || (it.harm == Harm::Rejections && it.is_final)) {
            findings.retain(|it| it.harm != Harm::FewerRecords);
        }
        findings
    }

    fn compare_records(
        &self,
        document: &Document,
        output: &FlowOutput,
        waited: Duration,
        names: &[String],
        mut add: impl FnMut(Harm, bool),
    ) {
        let (before, now, interval) = (self.counts, output.counts, self.interval_ms.map(Duration::from_millis));
        let timeout = (interval.unwrap_or_default() * MAX_SLOWDOWN).max(MIN_RECORDS_TIMEOUT);
        // A flow that has moved or reconnected starts counting again, so it gets more time.
        let is_overdue = waited >= timeout && (output.lasted >= timeout || waited >= timeout + RESTART_TIMEOUT);

        if self.was_lossless && output.has_loss == Some(true) {
            add(Harm::LostRecords, true);
        }

        if self.was_rising && output.drift.has_gone_back {
            add(Harm::PositionWentBack, true);
        }
        let is_distant =
            |name: &String| column_index(document, name).is_some_and(|at| output.drift.always_distant.contains(at));
        let was_near = ColumnSet(self.filled.0 & !self.distant.0);
        if names.iter().enumerate().any(|(index, name)| was_near.contains(index) && is_distant(name)) {
            add(Harm::TimeJump, true);
        }

        let usual = share(before.rejected, before.rows);
        let tolerated = (2.0 * usual).min(f64::midpoint(1.0, usual)) + TOLERATED_REJECTED_SHARE;
        let excess = now.rejected as f64 - tolerated * (now.rows + now.rejected) as f64;
        if excess > MAX_GREETING_RECORDS as f64 {
            add(Harm::Rejections, true);
        } else if excess > before.rejected.min(MAX_GREETING_RECORDS) as f64
            && interval.is_some()
            && waited < timeout * 2
        {
            // There are too few records to tell a jump from chance, so wait for more.
            add(Harm::Rejections, false);
        }

        // A quiet feed may send nothing but a greeting, which lacks the records' fields.
        if now.rows > if interval.is_some() { 0 } else { MAX_GREETING_RECORDS } {
            for name in self.unfilled(document, output, names) {
                add(Harm::EmptyColumn(name.clone()), is_overdue || now.rows >= MIN_EMPTY_ROWS);
            }
        }

        let Some(interval) = interval else { return };
        let (was_kept, kept) = (before.arrived(true), now.arrived(true));
        let expected = share(was_kept, before.filtered) * (kept + now.filtered) as f64;
        if expected > (kept + 1) as f64 * MAX_FILTER_GROWTH {
            add(Harm::Filtered, is_overdue);
        }
        let expected = output.lasted.saturating_sub(REPORT_DELAY).div_duration_f64(interval * MAX_SLOWDOWN) as u64;
        // Only a feed that is fast enough must show more rows than a greeting has.
        let greeting = if interval * MAX_SLOWDOWN <= MIN_RECORDS_TIMEOUT { MAX_GREETING_RECORDS } else { 0 };
        if now.arrived(before.has_mostly_repeats()) < expected.max(greeting + 1) {
            add(Harm::FewerRecords, is_overdue);
        }
    }

    /// Returns the columns that must get values, and have had none.
    fn unfilled<'n>(&self, document: &Document, output: &FlowOutput, names: &'n [String]) -> Vec<&'n String> {
        let values = output.columns;
        let is_unfilled = |name: &String| column_index(document, name).is_some_and(|at| values.unfilled.contains(at));
        self.expected(names).filter(|name| is_unfilled(name)).collect()
    }

    /// Returns the columns that must get values.
    fn expected<'n>(&self, names: &'n [String]) -> impl Iterator<Item = &'n String> + use<'n> {
        let filled = self.filled;
        names.iter().enumerate().filter(move |(index, _)| filled.contains(*index)).map(|(_, name)| name)
    }
}

#[cfg(test)]
mod tests;
