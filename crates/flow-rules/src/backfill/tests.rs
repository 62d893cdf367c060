//! Fills ranges from models of history APIs.

use std::collections::BTreeSet;

use proptest::prelude::*;
use serde_json::json;
use tenure_document::{id::FlowId, token::Token};

use super::*;
use crate::gap::{
    BackfillProgress, BackfillRequest, BacklogOutcome, Gap, GapEvent, GapKey, GapKind, GapRecords, LateRecords,
    Shortfall, reasons,
};

/// A history, and the way in which it is requested.
#[derive(Clone, Debug)]
struct Api {
    /// The point of each record, in order.
    points: Vec<u64>,
    by: &'static str,
    is_forward: bool,
    is_exclusive: bool,
    has_end: bool,
    page: usize,
}

impl Api {
    fn of(points: impl IntoIterator<Item = u64>, is_forward: bool) -> Api {
        Api { points: Vec::from_iter(points), by: "position", is_forward, is_exclusive: false, has_end: false, page: 5 }
    }

    fn document(&self) -> Document {
        let url = if self.has_end { "http://h/{gap.position}/{gap.end}" } else { "http://h/{gap.position}" };
        let direction = if self.is_forward { "forward" } else { "backward" };
        let flow = json!({
            "id": "f", "source": { "tcp": { "address": "h:1" } }, "codec": { "ndjson": { "position": "/n" } },
            "sink": { "stdout": {} },
            "backfill": { "http": { "url": url }, "codec": { "ndjson": {} }, "by": self.by, "direction": direction, "margin": "1s" },
        });
        serde_json::from_value(flow).unwrap()
    }

    /// Returns the indexes of the records in a page.
    fn respond(&self, request: &PageRequest) -> Vec<usize> {
        let (unit, sign) = (if self.by == "seconds" { 1_000 } else { 1 }, if self.is_forward { 1 } else { -1 });
        let value = |text: &str| text.parse::<i64>().unwrap() * unit * sign;
        let is_selected = |index: &usize| {
            let (point, least) = (self.points[*index] as i64 * sign, i64::from(self.is_exclusive));
            point - value(&request.position) >= least && (!self.has_end || value(&request.end) - point >= least)
        };
        let mut page = Vec::from_iter((0..self.points.len()).filter(is_selected));
        if !self.is_forward {
            page.reverse();
        }
        page.truncate(self.page);
        page
    }

    /// Runs one pass, and adds the indexes of the stored records to `stored`. Another holder takes over after every
    /// `pages_per_holder` pages that have advanced.
    fn fill(
        &self,
        progress: BackfillProgress,
        pages_per_holder: usize,
        stored: &mut BTreeSet<usize>,
    ) -> BackfillProgress {
        with_scale(&self.document(), |scale| {
            let (mut fill, mut advanced) = (Fill::new(progress, HistoryTraits::default()), 0);
            for _ in 0..10_000 {
                let (request, before) = (fill.request(scale), fill.progress.reached.clone());
                let (page, kept) =
                    (self.respond(&request), request.kept.0.parse().unwrap()..=request.kept.1.parse().unwrap());
                stored.extend(page.iter().filter(|index| kept.contains(&self.points[**index])));
                let points = page.iter().map(|index| self.points[*index].to_string()).collect();
                if fill.note_page(points, scale) != AfterHistoryPage::Continue {
                    return fill.progress;
                }
                advanced += usize::from(fill.progress.reached != before);
                if advanced == pages_per_holder {
                    (fill, advanced) = (Fill::new(fill.progress, HistoryTraits::default()), 0);
                }
            }
            panic!("the backfill does not end: {fill:?}");
        })
    }

    fn numbered(&self, from: u64, to: u64) -> BackfillProgress {
        let mut progress = self.range(from, to);
        progress.expect(Some(from + 1..to));
        progress
    }

    fn range(&self, from: u64, to: u64) -> BackfillProgress {
        BackfillProgress {
            from: from.to_string(),
            to: to.to_string(),
            is_timed: self.by != "position",
            is_backward: !self.is_forward,
            ..Default::default()
        }
    }
}

fn with_scale<T>(document: &Document, run: impl FnOnce(HistoryScale<'_>) -> T) -> T {
    let positions = |point: &str, other: &str| Some(point.parse::<u64>().ok()?.cmp(&other.parse().ok()?));
    run(HistoryScale { document, settings: document.backfill.as_ref().unwrap(), positions: &positions })
}

prop_compose! {
    fn any_api(steps: std::ops::Range<u64>, page: std::ops::Range<usize>)(
        steps in prop::collection::vec(steps, 10..60), page in page,
        by in prop::sample::select(&["position", "millis", "seconds"][..]), flags in any::<[bool; 3]>(),
    ) -> Api {
        let factor = if by == "position" { 1 } else { 700 };
        let points = steps.iter().scan(100_000_000, |point, step| { *point += step * factor; Some(*point) }).collect();
        Api { points, by, is_forward: flags[0], is_exclusive: flags[1], has_end: flags[2], page }
    }
}

proptest! {
    /// Records share their points, pages are tiny, and the history lacks the start or the end of the feed.
    #[test]
    fn a_complete_backfill_has_stored_every_record_of_its_range(
        feed in any_api(0..3, 1..7), ends in any::<[prop::sample::Index; 2]>(), cut in (0..5_usize, 0..5_usize), pages in 1..9_usize,
    ) {
        let mut ends = ends.map(|end| *end.get(&feed.points));
        ends.sort_unstable();
        // A history is pruned by time, so it has either all records of a point or none.
        let kept = feed.points[cut.0]..=feed.points[feed.points.len() - 1 - cut.1];
        let history = Api { points: feed.points.iter().copied().filter(|it| kept.contains(it)).collect(), ..feed.clone() };
        let mut stored = BTreeSet::new();
        if history.fill(history.range(ends[0], ends[1]), pages, &mut stored).is_complete() {
            let is_inside = |point: &&u64| ends[0] < **point && **point < ends[1];
            let found = stored.iter().map(|index| &history.points[*index]).filter(is_inside).count();
            prop_assert_eq!(found, feed.points.iter().filter(is_inside).count());
        }
    }

    #[test]
    fn a_history_with_all_records_completes_a_backfill(
        api in any_api(1..40, 5..9), ends in any::<[prop::sample::Index; 2]>(), pages in 1..9_usize,
        request in prop::option::of(Just(1)),
    ) {
        let mut ends = ends.map(|end| end.index(api.points.len()));
        ends.sort_unstable();
        let mut stored = BTreeSet::new();
        let range = BackfillProgress { request, ..api.range(api.points[ends[0]], api.points[ends[1]]) };
        let mut progress = api.fill(range, pages, &mut stored);
        if !progress.is_finished && api.by != "position" && request.is_none() {
            progress = api.fill(progress, pages, &mut stored);
        }
        prop_assert!(progress.is_complete(), "{progress:?}");
        prop_assert!((ends[0]..=ends[1]).all(|index| stored.contains(&index)));
    }
}

#[test]
fn a_history_that_starts_too_late_supplies_what_it_has() {
    for is_forward in [true, false] {
        let (api, mut stored) = (Api::of(20..60, is_forward), BTreeSet::new());
        let progress = api.fill(api.numbered(10, 40), usize::MAX, &mut stored);
        assert_eq!((progress.is_finished, progress.shortfall), (true, Some(Shortfall::StartsTooLate)));
        assert_eq!(progress.lacking, Some(9));
        assert!((0..20).all(|index| stored.contains(&index)));
    }
}

#[test]
fn a_history_that_lags_is_continued_once_it_has_caught_up() {
    for is_forward in [true, false] {
        let (early, mut stored) = (Api::of(0..25, is_forward), BTreeSet::new());
        let waiting = early.fill(early.range(10, 40), usize::MAX, &mut stored);
        assert_eq!((waiting.is_finished, waiting.shortfall, stored.len()), (false, Some(Shortfall::EndsTooEarly), 15));
        let mut later = BTreeSet::new();
        assert!(Api::of(0..60, is_forward).fill(waiting, usize::MAX, &mut later).is_complete());
        assert_eq!(later, (24..=40).collect());
    }
}

#[test]
fn a_record_within_the_margin_is_proof_only_if_the_history_has_stopped_growing() {
    for is_forward in [true, false] {
        let until = |last: u64| Api { by: "millis", ..Api::of((5_000..=last).step_by(100), is_forward) };
        let mut stored = BTreeSet::new();
        let waiting = until(10_200).fill(until(0).range(8_000, 10_000), usize::MAX, &mut stored);
        let growing = until(10_400).fill(waiting.clone(), usize::MAX, &mut stored);
        assert_eq!([waiting.is_finished, growing.is_finished], [false; 2]);
        assert!(until(10_400).fill(growing.clone(), usize::MAX, &mut stored).is_complete());
        assert!(until(12_000).fill(growing, usize::MAX, &mut stored).is_complete());
        assert!((20..=60).all(|index| stored.contains(&index)));
    }
}

#[test]
fn empty_pages_do_not_show_that_a_history_starts_too_late() {
    let api = Api::of(0..60, false);
    with_scale(&api.document(), |scale| {
        let mut fill = Fill::new(api.range(10, 40), HistoryTraits::default());
        fill.note_page(["40", "39", "38"].map(str::to_owned).to_vec(), scale);
        let mut after = std::iter::repeat_with(|| fill.note_page(Vec::new(), scale));
        assert_eq!(after.find(|after| *after != AfterHistoryPage::Continue), Some(AfterHistoryPage::Wait));
        assert!(api.fill(fill.progress, usize::MAX, &mut BTreeSet::new()).is_complete());
    });
}

#[test]
fn a_millisecond_that_fills_a_page_or_a_missing_number_leaves_the_range_incomplete() {
    let crowded =
        Api { by: "millis", ..Api::of([5_000, 8_000].into_iter().chain([9_000; 6]).chain([9_500, 20_000]), true) };
    let mut stored = BTreeSet::new();
    assert_eq!(crowded.fill(crowded.range(8_000, 10_000), usize::MAX, &mut stored).shortfall, Some(Shortfall::Skips));
    assert!(stored.contains(&8));
    let holed = Api::of((0..60).filter(|number| *number != 22), true);
    let progress = holed.fill(holed.numbered(10, 40), usize::MAX, &mut stored);
    assert_eq!((progress.shortfall, progress.lacking), (Some(Shortfall::Skips), Some(1)));
}

fn gap(epoch: u64, before: u64, after: Option<u64>) -> Gap {
    Gap {
        flow: FlowId::new("f").unwrap(),
        key: GapKey { token: Token::first(1, epoch), seq: 7, part: 0 },
        kind: GapKind::Failure,
        reason: "holder_gone".to_owned(),
        detail: "backfill=null is not progress".to_owned(),
        last_error: None,
        started_at: 100_000,
        is_start_exact: false,
        ended_at: Some(130_000),
        last_commit_at: Some(100_000),
        position_before: Some(before.to_string()),
        position_after: after.map(|after| after.to_string()),
        records: Some(if after.is_some() { GapRecords::Missing } else { GapRecords::Unknown }),
        missing: after.map(|after| after - before - 1),
        backfill: None,
    }
}

fn plan(gaps: &[Gap], claim: (u64, u64), live: Option<(&str, i64)>) -> BackfillPlan {
    let situation =
        BackfillSituation { gaps, now: 200_000, claim: (Token::first(1, claim.0), claim.1), live, request: None };
    with_scale(&Api::of([], true).document(), |scale| situation.plan(scale))
}

/// Returns a gap from 10 to 61, of whose numbers the batch 9 has left `lacking`.
fn filled(lacking: u64) -> Gap {
    let mut gap = gap(2, 10, Some(61));
    let progress = plan(std::slice::from_ref(&gap), (2, 7), None).tasks.remove(0).progress;
    let token = Some(Token::first(1, 2));
    gap.note_backfill(&BackfillProgress {
        lacking: Some(lacking),
        is_finished: lacking == 0,
        token,
        seq: 9,
        ..progress
    });
    gap
}

#[test]
fn a_gap_is_filled_again_if_the_sink_has_lost_its_pages() {
    let gaps = [filled(0)];
    assert_eq!((gaps[0].records, gaps[0].missing), (Some(GapRecords::Backfilled), None));
    assert!(plan(&gaps, (2, 7), None).tasks.is_empty() && plan(&gaps, (3, 9), None).tasks.is_empty());
    let rewind =
        Gap { reason: reasons::SINK_REWOUND.to_owned(), records: Some(GapRecords::Delayed), ..gap(3, 70, None) };
    assert!(plan(&[filled(0), rewind], (4, 20), None).tasks[0].replaces_progress);
    let ([mut gap], task) = (gaps.clone(), plan(&gaps, (3, 8), None).tasks.remove(0));
    gap.note_backfill(&BackfillProgress { token: Some(Token::first(1, 3)), ..task.progress });
    assert_eq!((gap.records, gap.missing), (Some(GapRecords::Missing), Some(50)));
}

#[test]
fn an_incomplete_backfill_has_no_count_if_a_holder_has_ended_between_a_page_and_its_progress() {
    for (is_paging, missing) in [(false, Some(20)), (true, None)] {
        let mut gap = filled(20);
        gap.backfill.iter_mut().for_each(|progress| progress.is_paging = is_paging);
        let progress = plan(std::slice::from_ref(&gap), (3, 9), None).tasks.remove(0).progress;
        gap.note_backfill(&BackfillProgress {
            is_finished: true,
            shortfall: Some(Shortfall::StartsTooLate),
            ..progress
        });
        assert_eq!((gap.records, gap.missing), (Some(GapRecords::Missing), missing));
    }
}

#[test]
fn a_late_backlog_with_the_same_records_as_a_backfill_does_not_settle_the_rest() {
    let (position_before, last_position) = (Some("10".to_owned()), Some("40".to_owned()));
    let reader = Token::first(1, 1);
    let late = LateRecords {
        reader,
        arrived: 110_000,
        lines: 30,
        records: 30,
        filtered: 0,
        repeated: 0,
        position_before,
        last_position,
    };
    let mut gaps = [filled(20)];
    GapEvent::EarlierBacklog(BacklogOutcome::Arrived(late)).revise(&mut gaps, 200_000);
    assert_eq!((gaps[0].records, gaps[0].missing), (Some(GapRecords::Missing), Some(20)));
}

#[test]
fn a_range_of_times_includes_a_lost_backlog_that_is_older_than_the_previous_gap() {
    let stall = Gap {
        key: GapKey { token: Token::first(1, 1), seq: 5, part: 1 },
        reason: reasons::SINK_STALLED.to_owned(),
        started_at: 20_000,
        ended_at: Some(99_000),
        records: Some(GapRecords::Delayed),
        ..gap(1, 1, None)
    };
    let mut gaps = [stall, gap(2, 10, None)];
    let lost = BacklogOutcome::Lost { seq: 7, since: 21_000, count: Some(500) };
    GapEvent::EarlierBacklog(lost).revise(&mut gaps, 200_000);
    let situation =
        BackfillSituation { gaps: &gaps, now: 200_000, claim: (Token::first(1, 2), 7), live: None, request: None };
    let plan = with_scale(&Api { by: "millis", ..Api::of([], true) }.document(), |scale| situation.plan(scale));
    assert_eq!(plan.tasks[0].progress.from, "21000");
}

#[test]
fn a_missing_number_is_found_in_a_users_range_and_in_a_history_by_time() {
    let mut document = Api::of([], true).document();
    document.codec =
        serde_json::from_value(json!({ "ndjson": { "position": { "at": "/n", "order": "consecutive" } } })).unwrap();
    let request = BackfillRequest { id: 1, from: "10".to_owned(), to: "40".to_owned() };
    let range = with_scale(&document, |scale| first_progress(scale, &request));
    for (hole, is_forward) in [10, 22, 40, 50].into_iter().flat_map(|hole| [(hole, true), (hole, false)]) {
        let api = Api::of((0..60).filter(|number| *number != hole), is_forward);
        let range = BackfillProgress { is_backward: !is_forward, ..range.clone() };
        let progress = api.fill(range, usize::MAX, &mut BTreeSet::new());
        assert_eq!((progress.is_complete(), progress.lacking), (hole == 50, Some(u64::from(hole != 50))), "{hole}");
    }

    let gaps = [gap(2, 10, Some(61))];
    let situation =
        BackfillSituation { gaps: &gaps, now: 200_000, claim: (Token::first(1, 2), 7), live: None, request: None };
    with_scale(&Api { by: "millis", ..Api::of([], true) }.document(), |scale| {
        for (hole, shortfall) in [(22, Some(Shortfall::Skips)), (5, None)] {
            let mut fill = Fill::new(situation.plan(scale).tasks.remove(0).progress, HistoryTraits::default());
            fill.note_numbers(Some(&Vec::from_iter((0..70).filter(|number| *number != hole))));
            fill.note_page(["99000", "140000"].map(str::to_owned).to_vec(), scale);
            assert_eq!((fill.progress.is_finished, fill.progress.shortfall), (true, shortfall));
        }
    });
}

#[test]
fn only_a_record_that_arrived_after_a_gap_is_its_upper_end() {
    let gaps = [gap(2, 10, None)];
    let from_backlog = plan(&gaps, (2, 7), Some(("15", 110_000)));
    assert!(from_backlog.tasks.is_empty() && from_backlog.awaits_record);
    assert_eq!(plan(&gaps, (2, 7), Some(("70", 140_000))).tasks[0].progress.to, "70");
}

#[test]
fn the_progress_is_restored_from_the_stored_detail() {
    for gap in [gap(2, 10, None), filled(20)] {
        let stored = Gap { detail: gap.stored_detail().into_owned(), backfill: None, ..gap.clone() };
        assert_eq!(stored.with_stored_progress(), gap);
    }
}
