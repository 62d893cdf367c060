//! The task that fills one flow's gaps.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::select};
use tenure_codec::{decoder::compare_positions, record::Position};
use tenure_connector::{
    gauge::Gauge,
    sink::{
        archive::{Archive, StoredGaps},
        ledger::Ledger,
    },
    source::Opener,
    world::World,
};
use tenure_document::{
    flow::{Spec, reason::Code},
    moment::Moment,
};
use tenure_flow_rules::{
    backfill::{
        AfterHistoryPage, BackfillPlan, BackfillSituation, BackfillTask, Fill, HistoryScale, HistoryTraits, retry_delay,
    },
    gap::{BackfillProgress, GapEvent, GapKey, Shortfall, SinkTime},
    grant::Grant,
};
use tracing::{info, warn};

use super::{
    BackfillLink, HistoryPage,
    link::{WriterLink, link},
    read_page,
};

/// How often the filler checks whether the ledger has written the flow's events.
const LEDGER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a warning about an incomplete backfill is checked for its expiry.
const WARNING_CHECK_INTERVAL: Duration = Duration::from_secs(3_600);
/// The number of failed requests in a row that cause a warning.
const WARNING_FAILURES: u32 = 3;
/// The number of failed requests in a row after which the flow's other gaps have their turn.
const MAX_FAILURES_PER_TURN: u32 = 6;

/// What a filler needs.
pub(crate) struct Filler {
    /// The grant, with the context of its claim.
    pub(crate) grant: Grant,
    pub(crate) spec: Arc<Spec>,
    pub(crate) ledger: Ledger,
    pub(crate) archive: Arc<dyn Archive>,
    pub(crate) opener: Arc<dyn Opener>,
    pub(crate) world: Arc<dyn World>,
    pub(crate) gauge: Arc<Gauge>,
}

struct RunningFiller {
    parts: Filler,
    writer: WriterLink,
    traits: HistoryTraits,
    retries: BTreeMap<GapKey, Retry>,
    /// The warning about the gaps whose backfills have failed for good.
    incomplete: Option<String>,
}

/// A gap that is tried again later.
#[derive(Default)]
struct Retry {
    attempts: u32,
    at: Moment,
    warning: Option<String>,
}

impl Filler {
    /// Starts the filler of a writer that continues after the batch `seq` and its position.
    pub(crate) fn start(self, seq: u64, position: Option<Position>) -> BackfillLink {
        let ((backfill, writer), world) = (link(seq, position), Arc::clone(&self.world));
        self.ledger.watch(&self.grant.flow, &writer.changes);
        let closed = writer.closed();
        let (traits, retries, incomplete) = Default::default();
        let filler = RunningFiller { parts: self, writer, traits, retries, incomplete };
        world.spawn(Box::pin(async {
            select(pin!(closed), pin!(filler.run())).await;
        }));
        backfill
    }
}

impl RunningFiller {
    async fn run(mut self) {
        let spec = Arc::clone(&self.parts.spec);
        let Some(settings) = spec.backfill.as_deref() else { return };
        let positions = |position: &str, other: &str| compare_positions(&spec, position, other);
        let scale = HistoryScale { document: &spec, settings, positions: &positions };
        loop {
            // The boxes keep the task small while it waits for a gap.
            match Box::pin(self.review(scale)).await {
                Some(pause) => drop(self.parts.world.timeout(pause, self.writer.changes.notified()).await),
                None => self.writer.changes.notified().await,
            }
        }
    }

    /// Reads the flow's gaps, and fills those that are due. Returns when to do that again, unless the gaps change.
    async fn review(&mut self, scale: HistoryScale<'_>) -> Option<Duration> {
        let stored = self.read_gaps().await;
        let (read_at, now) = (self.parts.world.now(), stored.now);
        let BackfillPlan { tasks, new_request, incomplete, .. } = self.plan(&stored, scale);
        drop(stored);
        self.retries.retain(|key, _| tasks.iter().any(|task| task.key == *key));
        self.incomplete = incomplete.last().map(|(_, why)| match incomplete.len() {
            1 => format!("a gap could not be filled completely: {}", why.description()),
            count => format!("{count} gaps could not be filled completely; in the latest, {}", why.description()),
        });
        self.update_warning();
        if let Some(progress) = new_request {
            let event = GapEvent::BackfillRequested { seq: self.writer.seq(), progress: Box::new(progress) };
            self.parts.ledger.record(&self.parts.grant, event);
        }
        let is_stale = |task: &&BackfillTask| task.replaces_progress || task.progress.is_finished;
        tasks.iter().filter(is_stale).for_each(|task| self.report(task, &task.progress));
        let mut pause = self.incomplete.as_ref().map(|_| WARNING_CHECK_INTERVAL);
        for task in &tasks {
            let due = read_at.after(Duration::from_millis(task.due.saturating_sub(now).max(0) as u64));
            let wait = self.retries.get(&task.key).map_or(due, |retry| retry.at).since(self.parts.world.now());
            if wait.is_zero() && !task.progress.is_finished {
                Box::pin(self.fill(task, scale, now)).await;
            }
            pause = Some(pause.map_or(wait, |pause| pause.min(wait)));
        }
        pause
    }

    async fn read_gaps(&self) -> StoredGaps {
        let Filler { grant, ledger, archive, world, .. } = &self.parts;
        let mut failures = 0;
        loop {
            self.ledger_written().await;
            self.writer.changes.notified().now_or_never();
            // A ledger that cannot be used has a warning of its own.
            match ledger.history(&grant.flow, Arc::clone(archive)).await {
                Ok(stored) if ledger.warning().is_none() => return stored,
                _ => failures += 1,
            }
            world.sleep(retry_delay(failures)).await;
        }
    }

    async fn ledger_written(&self) {
        while self.parts.ledger.is_behind(&self.parts.grant.flow) {
            self.parts.world.sleep(LEDGER_POLL_INTERVAL).await;
        }
    }

    fn plan(&self, stored: &StoredGaps, scale: HistoryScale<'_>) -> BackfillPlan {
        let Filler { grant, world, .. } = &self.parts;
        let context = grant.context.as_deref();
        let found = context.and_then(|context| context.found_fence.get()?.as_ref()).map_or(0, |fence| fence.seq);
        let request = context.and_then(|context| context.backfill.as_deref());
        let mut plan = BackfillPlan::default();
        self.writer.with_latest_record(|record| {
            let on_sink_clock = |arrived: i64| stored.now - (world.unix_micros() - arrived) / 1_000;
            let live = record.and_then(|it| Some((&*it.position.as_ref()?.0, on_sink_clock(it.arrived))));
            plan =
                BackfillSituation { gaps: &stored.gaps, now: stored.now, claim: (grant.token, found), live, request }
                    .plan(scale);
            plan.awaits_record
        });
        plan
    }

    /// Requests pages until the gap is filled, or has to wait.
    async fn fill(&mut self, task: &BackfillTask, scale: HistoryScale<'_>, now: SinkTime) {
        let (mut fill, mut failures) = (Fill::new(task.progress.clone(), self.traits), 0);
        let mut reported = task.progress.clone();
        let after = loop {
            let (Filler { spec, opener, world, .. }, request) = (&self.parts, fill.request(scale));
            let HistoryPage { batch, points, numbers } = match read_page(spec, &request, &**opener, &**world).await {
                Ok(page) => page,
                Err(reason) => {
                    failures += 1;
                    fill.note_failures(failures);
                    if failures == WARNING_FAILURES {
                        warn!(flow = %spec.id, %reason, "cannot read the feed's history; retrying");
                        let warning = format!("cannot read the history to fill a gap: {}; retrying", reason.detail);
                        self.retries.entry(task.key).or_default().warning = Some(warning);
                        self.update_warning();
                    }
                    if failures == MAX_FAILURES_PER_TURN {
                        fill.progress.is_paging = false;
                        self.report(task, &fill.progress);
                        return self.postpone(task, MAX_FAILURES_PER_TURN);
                    }
                    world.sleep(retry_delay(failures) / 4).await;
                    continue;
                }
            };
            if std::mem::take(&mut failures) >= WARNING_FAILURES {
                self.retries.entry(task.key).or_default().warning = None;
                self.update_warning();
            }
            if !batch.is_empty() {
                // The next holder must know that the count may be out of date.
                if fill.progress.lacking.is_some() && !std::mem::replace(&mut fill.progress.is_paging, true) {
                    self.report(task, &fill.progress);
                    self.ledger_written().await;
                }
                fill.progress.seq = self.writer.commit(batch).await;
            }
            fill.note_numbers(numbers.as_deref());
            let after = fill.note_page(points, scale);
            self.traits = fill.traits;
            if after != AfterHistoryPage::Continue {
                break after;
            }
            if fill.progress.reached != reported.reached {
                reported.clone_from(&fill.progress);
                self.report(task, &reported);
                // A user's range can take hours, and must not keep the flow's gaps waiting.
                if reported.request.is_some() && self.writer.changes.notified().now_or_never().is_some() {
                    return;
                }
            }
        };
        let mut progress = fill.progress;
        progress.is_paging = false;
        if after == AfterHistoryPage::Wait {
            self.postpone(task, 1);
            let retry = self.retries.entry(task.key).or_default();
            let why = || format!("a gap is not filled yet: {}; retrying", Shortfall::EndsTooEarly.description());
            retry.warning = BackfillTask::is_overdue(retry.attempts).then(why);
            progress.is_finished = task.is_hopeless(retry.attempts, now);
        }
        let (flow, records) = (&self.parts.grant.flow, progress.records);
        match progress.shortfall.filter(|_| progress.is_finished) {
            Some(why) => warn!(%flow, records, why = why.description(), "a backfill has ended incomplete"),
            None if progress.is_finished => info!(%flow, records, "a gap is filled from the feed's history"),
            None => (),
        }
        self.report(task, &progress);
    }

    fn postpone(&mut self, task: &BackfillTask, attempts: u32) {
        let retry = self.retries.entry(task.key).or_default();
        retry.attempts = attempts.max(retry.attempts + 1);
        retry.at = self.parts.world.now().after(retry_delay(retry.attempts));
    }

    fn update_warning(&self) {
        let warning = self.retries.values().find_map(|retry| retry.warning.as_deref()).or(self.incomplete.as_deref());
        self.parts.gauge.set_problem(Code::BackfillIncomplete, warning);
    }

    fn report(&self, task: &BackfillTask, progress: &BackfillProgress) {
        let Filler { grant, ledger, archive, gauge, .. } = &self.parts;
        let mut progress = Box::new(progress.clone());
        progress.token = Some(grant.token);
        let event = GapEvent::Backfilled { key: task.key, ended_at: task.ended_at, progress };
        ledger.revise(grant, event, gauge, Arc::clone(archive));
    }
}
