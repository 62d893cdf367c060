//! `tenure try --backfill`: reads a range from the feed's history, and compares it with the rows of the feed.

use std::{sync::Arc, time::Duration};

use serde::Serialize;
use serde_json::value::RawValue;
use tenure_codec::decoder::compare_positions;
use tenure_connector::{source::Opener, world::World};
use tenure_document::flow::Spec;
use tenure_flow_rules::{
    backfill::{AfterHistoryPage, Fill, HistoryScale, HistoryTraits, first_progress, retry_delay},
    gap::{BackfillProgress, BackfillRequest, Shortfall},
};
use tenure_net::transcript;
use tenure_pipeline::backfill::read_page;

use super::{
    MAX_RECORDS, output,
    recorder::{Lists, Recorder},
    sink::record_batch,
};
use crate::commands::{failure::Failure, masking::Masks, show};

/// Maximum number of requests. A longer range is left unfinished.
const MAX_REQUESTS: usize = 20;
/// How often a history that ends too early is asked again.
const MAX_RETRIES: u32 = 2;

type Rows = [Vec<Box<RawValue>>];

/// The result of reading the history.
#[derive(Default, Serialize)]
pub(super) struct BackfillReport {
    pub(super) from: String,
    pub(super) to: String,
    #[serde(flatten)]
    pub(super) lists: Lists,
    pub(super) requests: usize,
    /// The number of rows that the history had in the range.
    pub(super) row_count: usize,
    /// Whether the history has records at or beyond both ends of the range.
    pub(super) is_complete: bool,
    /// How many of the feed's rows the history has too. Absent if the user has chosen the range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) matched: Option<usize>,
    pub(super) warnings: Vec<String>,
    /// The reason why a backfill would not work, if that is the case.
    pub(super) error: Option<String>,
}

/// A trial of a flow's `backfill`.
pub(super) struct BackfillTrial<'t> {
    pub(super) spec: &'t Spec,
    pub(super) opener: &'t dyn Opener,
    pub(super) world: &'t dyn World,
    /// The number of rows to show.
    pub(super) shown: usize,
}

impl BackfillTrial<'_> {
    /// Reads the range. `live` has the feed's rows, if the range is that of those rows.
    pub(super) async fn run(&self, range: &BackfillRequest, live: Option<&Rows>) -> Result<BackfillReport, Failure> {
        let (Some(settings), Some(history)) = (self.spec.backfill.as_deref(), self.spec.history_format()) else {
            return Ok(BackfillReport::default());
        };
        let masks = Masks::of(&history).await.map_err(|reason| Failure::failed(reason.detail))?;
        let recorder = Arc::new(Recorder::new(Arc::new(history), masks, MAX_RECORDS as usize, Duration::ZERO));
        let positions = |position: &str, other: &str| compare_positions(self.spec, position, other);
        let scale = HistoryScale { document: self.spec, settings, positions: &positions };
        // The range of the feed's rows is treated as a gap, which has a margin.
        let mut progress = first_progress(scale, range);
        if live.is_some() {
            (progress.request, progress.lacking) = (None, None);
        }
        let mut report = BackfillReport { from: range.from.clone(), to: range.to.clone(), ..BackfillReport::default() };
        let listening = Arc::clone(&recorder);
        let listener: transcript::TranscriptListener = Arc::new(move |sent| listening.transmission(sent));
        let read = transcript::listen(listener, self.read(progress, scale, &recorder, &mut report.requests)).await;
        report.lists = recorder.finish().lists;
        let rows = &mut report.lists.rows;
        let mut seen = std::collections::BTreeSet::new();
        rows.retain(|row| seen.insert(Vec::from_iter(row.iter().map(|value| value.get().to_owned()))));
        match read {
            Err(error) => report.error = Some(error),
            Ok(progress) => {
                report.is_complete = progress.is_complete();
                report.warnings.extend(progress.shortfall.map(|why| why.description().to_owned()));
                if !progress.is_finished && progress.shortfall.is_none() {
                    report
                        .warnings
                        .push(format!("the range needs more than {MAX_REQUESTS} requests, so its end was not read"));
                }
                report.judge(self.spec, live);
                // A history may lag, but it cannot have dropped or skipped the records that the feed has just sent.
                if let Some(why) = progress.shortfall.filter(|why| live.is_some() && *why != Shortfall::EndsTooEarly) {
                    report.error.get_or_insert_with(|| why.description().to_owned());
                }
            }
        }
        report.row_count = report.lists.rows.len();
        report.lists.rows.truncate(self.shown);
        report.lists.rejected.truncate(self.shown);
        Ok(report)
    }

    async fn read(
        &self,
        progress: BackfillProgress,
        scale: HistoryScale<'_>,
        recorder: &Recorder,
        requests: &mut usize,
    ) -> Result<BackfillProgress, String> {
        let (mut fill, mut retries) = (Fill::new(progress, HistoryTraits::default()), 0);
        while *requests < MAX_REQUESTS {
            *requests += 1;
            let page = read_page(self.spec, &fill.request(scale), self.opener, self.world).await;
            let page = page.map_err(|reason| recorder.masks.text(&reason.detail))?;
            record_batch(recorder, &page.batch);
            match fill.note_page(page.points, scale) {
                AfterHistoryPage::Continue => (),
                AfterHistoryPage::Wait if retries < MAX_RETRIES => {
                    retries += 1;
                    self.world.sleep(retry_delay(retries)).await;
                    fill = Fill::new(fill.progress, fill.traits);
                }
                AfterHistoryPage::Wait | AfterHistoryPage::Finished => break,
            }
        }
        Ok(fill.progress)
    }
}

impl BackfillReport {
    fn judge(&mut self, spec: &Spec, live: Option<&Rows>) {
        let (rows, names) = (&self.lists.rows, Vec::from_iter(spec.sink.columns().map(|column| column.label())));
        if rows.is_empty() {
            let rejected =
                self.lists.rejected.first().map(|first| format!("; the first rejection is: {}", first.error));
            let why = rejected.or_else(|| self.warnings.first().map(|why| format!("; {why}"))).unwrap_or_default();
            self.error = Some(format!("the history has no row in the range{why}"));
            return;
        }
        let Some(live) = live else { return };
        let Some(key) = spec.declared_keys().into_iter().next().filter(|_| !names.is_empty()) else {
            return self
                .warnings
                .push("the sink declares no `key`, so the rows were not compared with the feed's".to_owned());
        };
        let key_cells = Vec::from_iter(key.iter().filter_map(|name| names.iter().position(|it| it == name)));
        let twin = |row: &Vec<Box<RawValue>>| {
            rows.iter().find(|other| key_cells.iter().all(|at| is_same(&row[*at], &other[*at])))
        };
        let pairs = Vec::from_iter(live.iter().filter_map(|row| Some((row, twin(row)?))));
        self.matched = Some(pairs.len());
        if pairs.is_empty() {
            self.error = Some(format!(
                "no row of the history has the key ({}) of a row of the feed, so records would be stored twice; check \
                 `backfill.columns`",
                key.join(", ")
            ));
        }
        let from_record =
            spec.sink.columns().enumerate().filter(|(_, it)| it.column.pointer().is_some_and(|at| !at.is_empty()));
        for (at, _) in from_record {
            if let Some((own, other)) =
                pairs.iter().map(|(own, other)| (&own[at], &other[at])).find(|it| !is_same(it.0, it.1))
            {
                let name = &names[at];
                self.warnings.push(format!(
                    "the column {name} is {own} in the feed, but {other} in the history; check `backfill.columns`"
                ));
            }
        }
    }

    pub(super) fn print(&self, columns: &[Box<str>]) -> Result<(), Failure> {
        show::line("")?;
        output::print_history(&self.lists, columns, self.row_count as u64)?;
        let outcome = if self.is_complete { "complete" } else { "not complete" };
        let (range, requests) =
            (show::printable(&format!("{} to {}", self.from, self.to)), show::count(self.requests, "request"));
        let mut facts = vec![("backfill", format!("{range}: {outcome} after {requests}"))];
        facts.extend(
            self.matched.map(|rows| ("matched", format!("the history has {rows} of the rows shown for the feed"))),
        );
        facts.extend(self.warnings.iter().map(|warning| ("warning", show::printable(warning))));
        show::facts(&facts)
    }
}

/// Compares two values as a typed column would, to which `"1.50"` and `1.5` are the same.
fn is_same(value: &RawValue, other: &RawValue) -> bool {
    let [value, other] = [value, other].map(|it| it.get().trim_matches('"'));
    value == other || tenure_codec::decoder::compare_numbers(value, other).is_some_and(|order| order.is_eq())
}
