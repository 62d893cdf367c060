//! The result of `tenure try`: what was recorded, why reading ended, and whether the flow would store anything useful.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;
use tenure_document::flow::{Spec, guarantees::sends_position, spec::Span};
use tenure_flow_rules::supervisor::Exit;

use super::recorder::{Lists, Recorder, Recording, TrialEnd};
use crate::commands::{masking::shortened, show};

/// Maximum number of characters of a message that an error quotes.
const MAX_QUOTED_CHARS: usize = 200;

#[derive(Serialize)]
pub(super) struct TrialReport {
    pub(super) flow: String,
    pub(super) source: &'static str,
    pub(super) codec: &'static str,
    pub(super) sink: &'static str,
    pub(super) columns: Vec<Box<str>>,
    #[serde(flatten)]
    pub(super) lists: Lists,
    pub(super) counts: Counts,
    /// The position that the sink would hold.
    pub(super) position: Option<String>,
    pub(super) ended: TrialEnd,
    pub(super) ended_detail: String,
    pub(super) warnings: Vec<String>,
    /// The reason why the flow would store nothing useful, if that is the case.
    pub(super) error: Option<String>,
}

/// The totals, which can exceed the lengths of the lists.
#[derive(Serialize)]
pub(super) struct Counts {
    pub(super) rows: u64,
    pub(super) rejected: u64,
    pub(super) filtered: u64,
    /// The part of `filtered` that matched a rule in `answers`.
    pub(super) answered: u64,
    pub(super) repeated: u64,
    pub(super) bytes: u64,
}

impl TrialReport {
    pub(super) fn of(recorder: &Recorder, exit: Exit) -> TrialReport {
        let Recorder { spec, gauge, masks, .. } = recorder;
        let mut recording = recorder.finish();
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (ended, ended_detail) = match (recording.end, exit) {
            (None, Exit::Failed(reason)) if !spec.source.capabilities().is_pushed => {
                (TrialEnd::Source, masks.text(&reason.to_string()))
            }
            (end, _) => {
                let end = end.unwrap_or(TrialEnd::Completed);
                (end, describe(end, recorder))
            }
        };
        let mut report = TrialReport {
            flow: spec.id.to_string(),
            source: spec.source.kind(),
            codec: spec.codec.kind(),
            sink: spec.sink.kind(),
            columns: if spec.copies_body() { Vec::new() } else { recorder.columns.clone() },
            lists: std::mem::take(&mut recording.lists),
            counts: Counts {
                rows: count(&gauge.committed),
                rejected: count(&gauge.rejected),
                filtered: count(&gauge.filtered) + recording.answered,
                answered: recording.answered,
                repeated: count(&gauge.repeated),
                bytes: count(&gauge.bytes) + recording.answered_bytes,
            },
            position: gauge.position().filter(|it| !it.0.is_empty()).map(|position| masks.text(&position.0)),
            ended,
            ended_detail,
            warnings: Vec::new(),
            error: None,
        };
        report.error =
            report.problem(spec, &recording).map(|why| format!("{} would store nothing useful: {why}", spec.id));
        if report.error.is_none() {
            report.warnings = report.warnings(recorder, &recording);
        }
        report.warnings.extend(gauge.warnings().iter().map(|warning| masks.text(&warning.detail)));
        report
    }

    /// Returns the reason why the flow would store nothing useful.
    fn problem(&self, spec: &Spec, recording: &Recording) -> Option<String> {
        let Counts { rows, rejected, filtered, answered, repeated, bytes } = self.counts;
        let (ended, has_failed) = (&self.ended_detail, self.ended == TrialEnd::Source);
        let last = recording.last_message.as_ref().map(|message| shortened(message, MAX_QUOTED_CHARS));
        let quote = last.map(|message| format!("; the last message was: {message}")).unwrap_or_default();
        if rows > 0 {
            let mut fields = self.field_columns(spec, recording).peekable();
            let are_all_empty = fields.peek().is_some() && fields.all(|(_, _, has_value)| !has_value);
            return are_all_empty.then(|| format!("no record has a value for any column; check the pointers{quote}"));
        }
        Some(match &spec.codec {
            _ if !recording.was_open && has_failed => ended.clone(),
            _ if !recording.was_open => format!(
                "{ended} before the source had connected and completed its request or `hello`; the conversation \
                 shows how far it got"
            ),
            _ if spec.copies_body() && !has_failed && (bytes > 0 || self.ended == TrialEnd::Completed) => return None,
            _ if rejected > 0 => {
                let first = self.lists.rejected.first().map_or("", |rejection| &rejection.error);
                format!("no row would be stored, and {rejected} would be rejected; the first error is: {first}")
            }
            _ if repeated > 0 => "every record repeats one at or before the position given with --position".to_owned(),
            codec if filtered > answered && spec.filters_records() && !codec.filters() => {
                format!("every record was filtered out; check the `where` of each {}{quote}", spec.sink.table_noun())
            }
            codec if filtered > answered => {
                let used = [codec.each().map(|_| "each"), codec.conditions().next().map(|_| "where")];
                let used = used.into_iter().chain([codec.settings().other_filter()]).flatten();
                let used: Vec<String> = used.map(|setting| format!("`{setting}`")).collect();
                let settings = if used.is_empty() { "settings".to_owned() } else { used.join(" and ") };
                format!("every record was filtered out; check the codec's {settings}{quote}")
            }
            _ if has_failed => ended.clone(),
            _ if answered > 0 => format!(
                "every complete message matched a rule in `answers`, and then {ended}; such messages are never stored"
            ),
            _ if bytes > 0 => format!("{bytes} bytes arrived, but no complete record, and then {ended}{quote}"),
            _ if self.ended == TrialEnd::Timeout => format!(
                "the source is open, but no data arrived, and then {ended}; check whether the upstream expects a \
                 subscription, or raise --timeout if the feed is slow"
            ),
            _ => format!("no data arrived, and then {ended}"),
        })
    }

    fn warnings(&self, recorder: &Recorder, recording: &Recording) -> Vec<String> {
        let spec = &recorder.spec;
        let empty = self.field_columns(spec, recording).filter(|(_, _, has_value)| !has_value);
        let mut warnings: Vec<String> = empty
            .map(|(name, at, _)| format!("the column {name} is NULL in every row; check its pointer {at}"))
            .collect();
        let unused = self.lists.tables.iter().filter(|it| it.count == 0);
        warnings.extend(unused.map(|it| format!("no record would be stored in {}; check its `where`", it.table)));
        let resumes = !spec.source.capabilities().is_pushed;
        // With `rescan`, the last page removes the position.
        let lacks_position = self.position.is_none() && recorder.first_position.get().is_none();
        match spec.codec.position() {
            Some(position) if lacks_position => warnings.push(format!(
                "no record has a position at {}, so the flow could not resume; check the codec's `position`",
                position.pointer()
            )),
            Some(_) if resumes && !sends_position(spec) && spec.backfill.is_none() => warnings.push(
                "the source does not send {position} to the upstream, so a reconnect cannot ask for missed records"
                    .to_owned(),
            ),
            None if spec.source.capabilities().follows_links && lacks_position => warnings.push(
                "no page has a link to a next page; if the feed has further pages, check the source's `next`"
                    .to_owned(),
            ),
            Some(_) | None => (),
        }
        if self.ended == TrialEnd::Source {
            warnings.push("the source ended, so a running flow would reconnect after a delay".to_owned());
        }
        warnings
    }

    /// Iterates over the columns that hold a field of the record: the label, the pointer, and whether any row had a
    /// value. Leaves out the tables that got no rows.
    fn field_columns<'a>(
        &'a self,
        spec: &'a Spec,
        recording: &'a Recording,
    ) -> impl Iterator<Item = (String, &'a str, bool)> {
        let is_unused = |table| self.lists.tables.iter().any(|it| it.table == table && it.count == 0);
        let columns =
            spec.sink.columns().zip(&recording.has_value).filter(move |(it, _)| !it.table.is_some_and(is_unused));
        columns.filter_map(|(it, has_value)| {
            Some((it.label(), it.column.pointer().filter(|at| !matches!(*at, "" | "^"))?, *has_value))
        })
    }
}

fn describe(end: TrialEnd, recorder: &Recorder) -> String {
    match end {
        TrialEnd::Records => "the number of records given by --records was reached".to_owned(),
        TrialEnd::Bytes => {
            let bytes = recorder.gauge.bytes.load(Ordering::Relaxed);
            format!("only the first {} of the body were read", show::bytes(bytes as f64))
        }
        TrialEnd::Timeout => format!("the timeout of {} expired", Span(recorder.timeout)),
        TrialEnd::Interrupted => "the command was interrupted".to_owned(),
        TrialEnd::Polled => "the response ended (the next poll is due after the timeout)".to_owned(),
        TrialEnd::Completed | TrialEnd::Source => "the feed ended".to_owned(),
    }
}
