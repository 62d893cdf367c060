//! Selects the gaps that a flow must fill, and their ranges.

use std::{ops::Range, time::Duration};

use tenure_document::{
    flow::spec::{BackfillDirection, BackfillSettings},
    moment::Rng,
    token::Token,
};

use super::HistoryScale;
use crate::gap::{
    BackfillProgress, BackfillRequest, Gap, GapKey, GapRecords, MAX_GAPS_PER_FLOW, Shortfall, SinkTime, reasons,
};

/// For how long after a gap a history that ends too early is asked again, and an incomplete backfill causes a warning.
const RETRY_PERIOD_MS: SinkTime = 24 * 3_600_000;
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// The number of attempts after which a history that ends too early causes a warning, or ends a user's request.
const QUIET_ATTEMPTS: u32 = 5;

/// The reasons of gaps that lack no range of the feed, or whose records a user has chosen to skip.
const UNFILLED: [&str; 5] =
    [reasons::FIRST_START, reasons::SEEK, reasons::REJECTED_DELETED, reasons::TABLE_CREATED, reasons::FENCE_LOST];

/// What a flow's holder knows.
pub struct BackfillSituation<'s> {
    /// The flow's gaps, ordered by key.
    pub gaps: &'s [Gap],
    /// The time on the sink's clock.
    pub now: SinkTime,
    /// The holder's token, and the sequence number that its claim has found.
    pub claim: (Token, u64),
    /// The position of the feed's latest stored record, and when that record arrived.
    pub live: Option<(&'s str, SinkTime)>,
    /// The range that a user wants filled.
    pub request: Option<&'s BackfillRequest>,
}

/// One gap that is to be filled.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackfillTask {
    /// The gap.
    pub key: GapKey,
    /// When it has ended.
    pub ended_at: SinkTime,
    /// The time before which the history is not asked.
    pub due: SinkTime,
    /// The progress to continue from. If it is finished, it only has to be stored.
    pub progress: BackfillProgress,
    /// Whether the stored progress is no longer true, and must be replaced at once.
    pub replaces_progress: bool,
}

/// What a flow's holder must do.
#[derive(Default, Debug)]
pub struct BackfillPlan {
    /// The gaps in the order in which they are filled: oldest first, and a user's request last.
    pub tasks: Vec<BackfillTask>,
    /// A request that needs a row.
    pub new_request: Option<BackfillProgress>,
    /// Whether a gap has no upper end until the feed's next record is stored.
    pub awaits_record: bool,
    /// The recent gaps whose backfills have failed for good, each with its end.
    pub incomplete: Vec<(SinkTime, Shortfall)>,
}

/// Returns the delay before a history is asked again, after this number of attempts in a row.
pub fn retry_delay(attempts: u32) -> Duration {
    tenure_backoff::delay(FIRST_RETRY_DELAY, MAX_RETRY_DELAY, attempts.saturating_sub(1))
}

/// Returns the progress of a range that a user has chosen, before its first page.
pub fn first_progress(scale: HistoryScale<'_>, request: &BackfillRequest) -> BackfillProgress {
    let (from, to) = (request.from.clone(), request.to.clone());
    let numbers = from.parse().ok().zip(to.parse::<u64>().ok().and_then(|to| to.checked_add(1)));
    let mut progress = BackfillProgress { from, to, request: Some(request.id), ..blank(scale.settings) };
    progress.expect(numbers.map(|(start, end)| start..end).filter(|_| !progress.is_timed && is_consecutive(scale)));
    progress
}

/// Returns the numbers between two positions.
fn between(before: &str, after: &str) -> Option<Range<u64>> {
    let (start, end) = (before.parse::<u64>().ok()?.checked_add(1)?, after.parse().ok()?);
    (start <= end).then_some(start..end)
}

fn is_consecutive(scale: HistoryScale<'_>) -> bool {
    scale.document.codec.position().is_some_and(|position| position.is_consecutive())
}

fn blank(settings: &BackfillSettings) -> BackfillProgress {
    let hash = Rng::from_seed(1).fork(&serde_json::json!(settings).to_string()).next_u64() as u32;
    let is_backward = settings.direction == BackfillDirection::Backward;
    BackfillProgress { is_timed: settings.is_timed(), is_backward, settings: hash, ..BackfillProgress::default() }
}

impl BackfillTask {
    /// True if a history that has ended too early this many times in a row is worth a warning.
    pub fn is_overdue(attempts: u32) -> bool {
        attempts >= QUIET_ATTEMPTS
    }

    /// True if a history that has ended too early this many times in a row is not asked again.
    pub fn is_hopeless(&self, attempts: u32, now: SinkTime) -> bool {
        if self.progress.request.is_some() { Self::is_overdue(attempts) } else { now - self.ended_at > RETRY_PERIOD_MS }
    }
}

impl BackfillSituation<'_> {
    /// Returns what the holder must do.
    pub fn plan(&self, scale: HistoryScale<'_>) -> BackfillPlan {
        let (mut plan, blank) = (BackfillPlan::default(), blank(scale.settings));
        for (index, gap) in self.gaps.iter().enumerate() {
            let (Some(ended_at), stored) = (gap.ended_at, gap.backfill.as_deref()) else { continue };
            let request = stored.and_then(|progress| progress.request);
            if request.is_none() && (!gap.needs_backfill() || UNFILLED.contains(&gap.reason.as_str())) {
                continue;
            }
            let valid =
                stored.filter(|it| !self.has_lost_pages(it) && (it.is_complete() || it.settings == blank.settings));
            let mut progress = match (valid, stored.filter(|_| request.is_some())) {
                (Some(progress), _) if progress.is_finished => {
                    let is_shown = request.is_none() && self.now - ended_at <= RETRY_PERIOD_MS;
                    plan.incomplete.extend(progress.shortfall.filter(|_| is_shown).map(|why| (ended_at, why)));
                    continue;
                }
                (_, Some(stored)) => match self.request.filter(|wanted| Some(wanted.id) == request) {
                    Some(wanted) => valid.cloned().unwrap_or_else(|| first_progress(scale, wanted)),
                    None => BackfillProgress {
                        is_finished: true,
                        shortfall: Some(Shortfall::Cancelled),
                        settings: blank.settings,
                        seq: 0,
                        ..stored.clone()
                    },
                },
                (Some(progress), None) => progress.clone(),
                (None, None) => match self.range_of(index, scale, &blank) {
                    Some(progress) => progress,
                    None => {
                        plan.awaits_record = true;
                        continue;
                    }
                },
            };
            // The history needs a record beyond the margin.
            let margin = scale.settings.margin();
            let delay = if request.is_some() { 0 } else { (margin + margin / 5).as_millis() as SinkTime };
            let replaces_progress = stored.is_some() && valid.is_none();
            progress.may_lack_fewer |= replaces_progress || progress.is_paging && progress.token != Some(self.claim.0);
            plan.tasks.push(BackfillTask {
                key: gap.key,
                ended_at,
                due: ended_at + delay,
                progress,
                replaces_progress,
            });
        }
        plan.tasks.sort_by_key(|task| task.progress.request.is_some());
        plan.new_request = self.request.filter(|it| self.needs_row(it)).map(|it| first_progress(scale, it));
        plan
    }

    fn needs_row(&self, request: &BackfillRequest) -> bool {
        let has_row =
            self.gaps.iter().any(|gap| gap.backfill.as_ref().is_some_and(|it| it.request == Some(request.id)));
        let was_pruned = self.gaps.len() >= MAX_GAPS_PER_FLOW && self.gaps[0].started_at > request.id;
        !has_row && !was_pruned && self.gaps.last().is_none_or(|gap| gap.ended_at.is_some())
    }

    /// True if a later claim has found the sink without the batch of the last page, as after a failover.
    fn has_lost_pages(&self, progress: &BackfillProgress) -> bool {
        let rewinds = self.gaps.iter().filter(|gap| gap.reason == reasons::SINK_REWOUND);
        let mut claims = rewinds.map(|gap| (gap.key.token, gap.key.seq)).chain([self.claim]);
        claims.any(|(token, found)| Some(token) > progress.token && found < progress.seq)
    }

    /// Returns `None` if the gap has no upper end yet.
    fn range_of(&self, index: usize, scale: HistoryScale<'_>, blank: &BackfillProgress) -> Option<BackfillProgress> {
        let gap = &self.gaps[index];
        let mut progress = BackfillProgress { extent: gap.extent(blank.is_timed), ..blank.clone() };
        let is_counted = |numbers: &Range<u64>| Some(numbers.end - numbers.start) == gap.missing_beneath();
        if blank.is_timed {
            (progress.from, progress.to) = (self.first_time(index).to_string(), self.last_time(index).to_string());
            let ends =
                gap.position_before.as_ref().zip(gap.position_after.as_ref()).filter(|_| !has_merged_losses(gap));
            progress.expect(ends.and_then(|(before, after)| between(before, after)).filter(is_counted));
            return Some(progress);
        }
        let Some(from) = self.first_position(index) else {
            return Some(BackfillProgress { is_finished: true, shortfall: Some(Shortfall::NoRange), ..progress });
        };
        let to = self.last_position(index, from)?;
        (progress.from, progress.to) = (from.to_owned(), to.to_owned());
        if scale.compare(from, to).is_none_or(|order| order.is_gt()) {
            (progress.is_finished, progress.shortfall) = (true, Some(Shortfall::NoRange));
        }
        progress.expect(between(from, to).filter(|numbers| is_consecutive(scale) || is_counted(numbers)));
        Some(progress)
    }

    fn first_time(&self, index: usize) -> SinkTime {
        let (gap, earlier) = (&self.gaps[index], &self.gaps[..index]);
        let start = |gap: &Gap| gap.started_at.min(gap.last_commit_at.unwrap_or(SinkTime::MAX));
        if is_instant(gap) && start(gap) == gap.started_at {
            // The loss was found at this time, and may concern any record since the last recovery.
            let recovered = earlier.iter().rfind(|it| !is_instant(it) && it.key.seq < gap.key.seq).or(earlier.first());
            return recovered.and_then(|it| it.ended_at).unwrap_or(gap.started_at);
        }
        // A gap without a verdict shares that of the next one.
        let is_undecided = |gap: &&Gap| gap.records.is_none() && gap.reason != reasons::FIRST_START;
        earlier.iter().rev().take_while(is_undecided).map(start).fold(start(gap), SinkTime::min)
    }

    fn last_time(&self, index: usize) -> SinkTime {
        let gap = &self.gaps[index];
        let next = self.gaps.get(index + 1).map_or(self.now, |next| next.started_at);
        gap.ended_at.filter(|_| !has_merged_losses(gap)).unwrap_or(next)
    }

    fn first_position(&self, index: usize) -> Option<&str> {
        let earlier = self.gaps[..index].iter().rev().flat_map(|gap| [&gap.position_after, &gap.position_before]);
        [&self.gaps[index].position_before]
            .into_iter()
            .chain(earlier)
            .flatten()
            .map(String::as_str)
            .find(|it| !it.is_empty())
    }

    /// A stored position is not enough, because it may come from a backlog that precedes the gap.
    fn last_position(&self, index: usize, from: &str) -> Option<&str> {
        let gap = &self.gaps[index];
        let is_reconnect = |gap: &&Gap| !is_instant(gap) && gap.records != Some(GapRecords::Delayed);
        let later = self.gaps[index + 1..].iter().filter(is_reconnect);
        let recorded = [gap].into_iter().chain(later).find_map(|gap| gap.position_after.as_deref());
        // The writer reports an instant gap in the order of the records, so each later record follows the gap.
        let is_in_order = is_instant(gap) && gap.position_before.is_some() && !has_merged_losses(gap);
        let follows = |(position, arrived): &(&str, SinkTime)| {
            *position != from && (is_in_order || *arrived >= self.last_time(index))
        };
        recorded.or(self.live.filter(follows).map(|(position, _)| position))
    }
}

fn is_instant(gap: &Gap) -> bool {
    gap.ended_at == Some(gap.started_at) && gap.is_start_exact
}

fn has_merged_losses(gap: &Gap) -> bool {
    is_instant(gap) && gap.last_error.is_some()
}
