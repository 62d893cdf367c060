//! Chooses the pages of one range, and decides what they prove.
//!
//! "Before" and "beyond" refer to the direction of paging. The start of a range is its lower end when paging forward.

use std::cmp::Ordering;

use tenure_document::flow::spec::BackfillDirection;

use super::HistoryScale;
use crate::gap::{BackfillProgress, Shortfall, position_distance};

/// How far outside a range the history is searched for a record, if it has none at an end: in milliseconds for times,
/// and in numbers for the positions that a user has chosen. The positions of a gap are those of real records.
const TIME_PROBES: [i128; 5] = [10_000, 80_000, 640_000, 5_120_000, 86_400_000];
const NUMBER_PROBES: [i128; 5] = [1, 1 << 10, 1 << 20, 1 << 30, 1 << 40];
/// A probe that fails this many times in a row is given up, because the API may refuse such a distant value.
const MAX_PROBE_FAILURES: u32 = 5;

/// What the pages so far have shown about a flow's history.
#[derive(Clone, Copy, Default, Debug)]
pub struct HistoryTraits {
    /// The largest number of records in a page. A smaller page is not cut off by the API's limit.
    largest_page: usize,
    /// Whether a page lacks the record at `{gap.position}`.
    is_exclusive: bool,
}

/// One request of the history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PageRequest {
    /// The value of `{gap.position}`.
    pub position: String,
    /// The value of `{gap.end}`.
    pub end: String,
    /// The lowest and the highest point whose records are stored.
    pub kept: (String, String),
}

/// What follows a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AfterHistoryPage {
    /// Another request.
    Continue,
    /// The history ends too early. A new [`Fill`] can continue from the progress later.
    Wait,
    /// The progress is final.
    Finished,
}

/// Where the next request starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cursor {
    /// At the start of the range, or this many probes before it.
    Start(usize),
    /// At the start of the range, after the probes.
    Restart,
    /// Just before the furthest record.
    Before,
    At,
    /// Just after the furthest record, whose position or time may fill a page.
    Beyond,
}

/// One pass over a range.
#[derive(Debug)]
pub struct Fill {
    /// The state to store once the latest page is committed.
    pub progress: BackfillProgress,
    /// What this pass has learned for the next one.
    pub traits: HistoryTraits,
    cursor: Cursor,
    /// The position before the furthest one, if the latest page had it.
    previous: Option<String>,
    is_start_proven: bool,
    /// Whether a page has had records since the last advance. An empty page may be an error.
    has_seen_records: bool,
    /// The newest point that an earlier pass has found.
    earlier_newest: Option<String>,
    /// Whether a full page has not advanced.
    is_stalled: bool,
    /// Whether the history had further records after such a page, which may have been added in between.
    has_more_after_stall: bool,
    /// The number of probes by which `{gap.end}` is moved.
    end_probes: usize,
}

impl Fill {
    /// Starts or continues a range.
    pub fn new(mut progress: BackfillProgress, traits: HistoryTraits) -> Fill {
        progress.shortfall.take_if(|shortfall| *shortfall == Shortfall::EndsTooEarly);
        Fill {
            cursor: if progress.reached.is_some() { traits.cursor() } else { Cursor::Start(0) },
            earlier_newest: if progress.is_backward { &progress.floor } else { &progress.reached }.clone(),
            progress,
            traits,
            previous: None,
            is_start_proven: false,
            has_seen_records: false,
            is_stalled: false,
            has_more_after_stall: false,
            end_probes: 0,
        }
    }

    /// Returns the next request.
    pub fn request(&self, scale: HistoryScale<'_>) -> PageRequest {
        let range = Range { scale, progress: &self.progress };
        let (start, end) = (range.outer_start(), range.outer_end());
        let reached = self.progress.reached.clone().unwrap_or_else(|| start.clone());
        let position = match self.cursor {
            Cursor::Start(probes) => range.probe(&start, probes, -1),
            Cursor::Restart => range.step(&start, -1).filter(|_| range.may_exclude_start()),
            Cursor::At => None,
            Cursor::Before => self.before(range),
            Cursor::Beyond => range.step(&reached, 1),
        };
        let far = range.probe(&end, self.end_probes, 1).unwrap_or_else(|| end.clone());
        // An API may exclude the records at the end.
        let far = range.step(&far, 1).unwrap_or(far);
        let (position, far) = (range.sent(position.as_ref().unwrap_or(&reached)), range.sent(&far));
        PageRequest { position, end: far, kept: if range.sign() > 0 { (reached, end) } else { (end, reached) } }
    }

    /// Notes that the request has failed this many times in a row.
    pub fn note_failures(&mut self, failures: u32) {
        if failures >= MAX_PROBE_FAILURES && matches!(self.cursor, Cursor::Start(1..)) {
            self.cursor = Cursor::Restart;
        }
    }

    /// Notes the feed's numbers in the stored rows of a page, before [`Fill::note_page`]. They show the holes in a history
    /// that is read by time. `None` means that the page has records whose numbers are unknown.
    pub fn note_numbers(&mut self, numbers: Option<&[u64]>) {
        match numbers {
            _ if !self.progress.is_timed => (),
            Some(numbers) => self.progress.subtract(numbers.iter().copied()),
            None => self.progress.expect(None),
        }
    }

    /// Notes the points of all records in the response to [`Fill::request`], in any order.
    pub fn note_page(&mut self, mut page: Vec<String>, scale: HistoryScale<'_>) -> AfterHistoryPage {
        if !self.progress.is_timed {
            // Even a page from which paging does not continue has stored its records.
            let (low, high) = self.request(scale).kept;
            let kept = low.parse().unwrap_or(0)..=high.parse().unwrap_or(u64::MAX);
            self.progress.subtract(page.iter().filter_map(|point| point.parse().ok()).filter(|it| kept.contains(it)));
        }
        let known = self.progress.clone();
        let range = Range { scale, progress: &known };
        page.sort_by(|point, other| range.order(point, other));
        self.traits.largest_page = self.traits.largest_page.max(page.len());
        self.has_seen_records |= !page.is_empty();
        let is_accepted = match self.cursor {
            Cursor::Start(probes) => self.check_start(&page, probes, range),
            Cursor::Restart => self.accept_start(&page, range),
            Cursor::Before | Cursor::At | Cursor::Beyond => self.check_overlap(&page, range),
        };
        if !is_accepted {
            return AfterHistoryPage::Continue;
        }
        let is_new = |point: &String| match &known.reached {
            Some(reached) => range.order(point, reached).is_gt(),
            None => range.order(point, &range.outer_start()).is_ge(),
        };
        let new = &page[page.partition_point(|point| !is_new(point))..];
        let Some(furthest) = new.last() else { return self.stall(page.len(), range) };
        self.progress.records += new.partition_point(|point| range.order(point, &range.outer_end()).is_le()) as u64;
        self.previous = page.iter().rfind(|point| range.order(point, furthest).is_lt()).cloned();
        self.progress.reached = Some(furthest.clone());
        (self.cursor, self.is_stalled) = (self.traits.cursor(), false);
        (self.has_more_after_stall, self.has_seen_records) = (false, false);
        if range.order(furthest, &range.outer_end()).is_gt() || range.is_adjacent(furthest, range.end()) {
            return self.end_pass(true, range);
        }
        AfterHistoryPage::Continue
    }

    /// Returns true if paging continues from this page.
    fn check_start(&mut self, page: &[String], probes: usize, range: Range<'_>) -> bool {
        let start = range.outer_start();
        let is_proof = |first: &String| range.overlaps(first, range.start()) && !self.may_lag(first, range);
        self.is_start_proven = page.first().is_some_and(is_proof);
        if self.is_start_proven && page.last().is_some_and(|last| range.order(last, &start).is_ge()) {
            self.traits.is_exclusive |= probes > 0 && !range.progress.is_timed;
            return true;
        }
        let may_probe = !self.is_start_proven && range.probe(&start, probes + 1, -1).is_some();
        self.cursor = if may_probe { Cursor::Start(probes + 1) } else { Cursor::Restart };
        false
    }

    fn accept_start(&mut self, page: &[String], range: Range<'_>) -> bool {
        if !self.is_start_proven && !page.is_empty() {
            if range.sign() > 0 {
                self.progress.shortfall = Some(Shortfall::StartsTooLate);
            } else {
                self.progress.newest = page.first().cloned();
            }
        }
        true
    }

    /// Returns true if paging continues from this page.
    fn check_overlap(&mut self, page: &[String], range: Range<'_>) -> bool {
        let reached = range.progress.reached.as_deref().unwrap_or_default();
        if page.first().is_some_and(|first| range.overlaps(first, reached)) {
            return true;
        }
        if self.cursor == Cursor::At && !self.is_stalled && self.before(range).is_some() {
            (self.cursor, self.traits.is_exclusive) = (Cursor::Before, true);
            return false;
        }
        if page.is_empty() {
            return true;
        }
        if self.is_stalled && !std::mem::replace(&mut self.has_more_after_stall, true) {
            (self.cursor, self.is_stalled) = (self.traits.cursor(), false);
            return false;
        }
        self.progress.shortfall.get_or_insert(Shortfall::Skips);
        true
    }

    /// Handles a page without new records.
    fn stall(&mut self, records: usize, range: Range<'_>) -> AfterHistoryPage {
        let reached = range.progress.reached.as_deref();
        let next = match self.cursor {
            Cursor::Before => Some(Cursor::At),
            Cursor::At => reached.and_then(|reached| range.step(reached, 1)).map(|_| Cursor::Beyond),
            Cursor::Start(_) | Cursor::Restart | Cursor::Beyond => None,
        };
        if let Some(next) = next.filter(|_| records > 0 && records >= self.traits.largest_page) {
            (self.cursor, self.is_stalled) = (next, true);
            return AfterHistoryPage::Continue;
        }
        let has_reached_end = reached.is_some_and(|reached| {
            range.order(reached, range.end()).is_ge() && !(range.sign() > 0 && self.may_lag(reached, range))
        });
        let may_probe = || range.probe(range.end(), self.end_probes + 1, 1).is_some();
        if !has_reached_end && range.scale.document.sends_gap_end() && may_probe() {
            (self.end_probes, self.is_stalled) = (self.end_probes + 1, false);
            self.cursor = if reached.is_some() { self.traits.cursor() } else { Cursor::Restart };
            return AfterHistoryPage::Continue;
        }
        self.end_pass(has_reached_end, range)
    }

    /// True if the newest record of the history is in the margin above the range, where it proves nothing because the
    /// clocks may differ. The feed counts as quiet once a second pass has found the same record.
    fn may_lag(&self, newest: &str, range: Range<'_>) -> bool {
        let outer = if range.sign() > 0 { range.outer_end() } else { range.outer_start() };
        let is_below = |end: &str| range.scale.compare(newest, end).is_some_and(Ordering::is_lt);
        is_below(&outer) && !is_below(&range.progress.to) && self.earlier_newest.as_deref() != Some(newest)
    }

    fn end_pass(&mut self, has_reached_end: bool, range: Range<'_>) -> AfterHistoryPage {
        let (progress, is_forward) = (&mut self.progress, range.sign() > 0);
        if !has_reached_end && !is_forward && self.has_seen_records {
            progress.shortfall = Some(Shortfall::StartsTooLate);
        }
        let newest = progress.newest.take();
        let ends_early = newest.is_some() || !has_reached_end && (is_forward || !self.has_seen_records);
        if progress.lacking == Some(0) {
            progress.shortfall = None;
        } else if ends_early {
            if let Some(newest) = newest {
                progress.floor =
                    Some(newest).filter(|it| range.order(it, range.end()).is_lt()).or(progress.floor.take());
                progress.reached = None;
            }
            progress.shortfall.get_or_insert(Shortfall::EndsTooEarly);
            return AfterHistoryPage::Wait;
        } else if progress.lacking.is_some() {
            progress.shortfall.get_or_insert(Shortfall::Skips);
        }
        progress.is_finished = true;
        AfterHistoryPage::Finished
    }

    fn before(&self, range: Range<'_>) -> Option<String> {
        range.step(range.progress.reached.as_deref()?, -1).or_else(|| self.previous.clone())
    }
}

impl HistoryTraits {
    fn cursor(self) -> Cursor {
        if self.is_exclusive { Cursor::Before } else { Cursor::At }
    }
}

/// A range, seen in the direction of paging.
#[derive(Clone, Copy)]
struct Range<'r> {
    scale: HistoryScale<'r>,
    progress: &'r BackfillProgress,
}

impl<'r> Range<'r> {
    fn sign(self) -> i128 {
        if self.scale.settings.direction == BackfillDirection::Forward { 1 } else { -1 }
    }

    fn order(self, point: &str, other: &str) -> Ordering {
        let order = self.scale.compare(point, other).unwrap_or(Ordering::Equal);
        if self.sign() > 0 { order } else { order.reverse() }
    }

    fn start(self) -> &'r str {
        if self.sign() > 0 { &self.progress.from } else { &self.progress.to }
    }

    fn end(self) -> &'r str {
        if self.sign() > 0 { &self.progress.to } else { self.progress.floor.as_ref().unwrap_or(&self.progress.from) }
    }

    fn margin(self) -> i128 {
        let is_widened = self.progress.is_timed && self.progress.request.is_none();
        if is_widened { self.scale.settings.margin().as_millis() as i128 } else { 0 }
    }

    /// True if a request for the range's own start may leave out the records at that time.
    fn may_exclude_start(self) -> bool {
        self.scale.settings.by.unit_millis().is_some_and(|unit| self.margin() < unit.into())
    }

    fn outer_start(self) -> String {
        let start = self.moved(self.start(), -self.margin()).unwrap_or_else(|| self.start().to_owned());
        // Otherwise the earlier records of the same second could fill the first page.
        let unit = self.scale.settings.by.unit_millis().filter(|_| self.sign() > 0 && self.margin() > 0);
        unit.zip(start.parse::<i64>().ok()).map_or(start, |(unit, start)| (start - start % unit).to_string())
    }

    fn outer_end(self) -> String {
        let margin = if self.progress.floor.is_some() { 0 } else { self.margin() };
        self.moved(self.end(), margin).unwrap_or_else(|| self.end().to_owned())
    }

    /// Returns `None` unless the point is an integer without leading zeros. It never becomes negative.
    fn moved(self, point: &str, by: i128) -> Option<String> {
        let number = point.parse::<u64>().ok().filter(|number| number.to_string() == point)?;
        Some((i128::from(number) + self.sign() * by).max(0).to_string())
    }

    /// Moves a point by the smallest difference that a request can express.
    fn step(self, point: &str, steps: i128) -> Option<String> {
        self.moved(point, steps * i128::from(self.scale.settings.by.unit_millis().unwrap_or(1)))
    }

    /// Returns the point for the probe with this number, which starts at 1.
    fn probe(self, point: &str, number: usize, side: i128) -> Option<String> {
        let distances = match self.progress.request {
            _ if self.progress.is_timed => &TIME_PROBES[..],
            Some(_) => &NUMBER_PROBES[..],
            None => &NUMBER_PROBES[..1],
        };
        self.moved(point, side * distances.get(number.checked_sub(1)?)?)
    }

    /// Returns the text that stands for a point in a request.
    fn sent(self, point: &str) -> String {
        let time = self.scale.settings.by.unit_millis().zip(point.parse::<i64>().ok());
        time.map_or_else(|| point.to_owned(), |(unit, millis)| millis.div_euclid(unit).to_string())
    }

    /// True if no record can be between `point` and a page that starts with `first`.
    fn overlaps(self, first: &str, point: &str) -> bool {
        self.order(first, point).is_le() || self.is_adjacent(point, first)
    }

    /// True if a gap's numbers are consecutive, and none is between the two points.
    fn is_adjacent(self, point: &str, next: &str) -> bool {
        let is_gap = !self.progress.is_timed && self.progress.request.is_none();
        is_gap
            && self.progress.lacking.is_some()
            && position_distance(point, next).is_some_and(|it| it * self.sign() <= 1)
    }
}
