//! The history of the feeds, from which flows with `backfill` fetch pages.

use std::task::{Context, Poll};

use tenure_connector::source::{Chunk, End, Source};
use tenure_document::flow::{Reason, Spec, reason::Code, spec::Param};

use super::{Upstream, lock};
use crate::time::Time;

const PAGE_RECORDS: usize = 7;
/// A record appears in the history only after this time.
const LAG_MICROS: u64 = 1_500_000;
/// One in this many requests fails.
const FAILS_ONE_IN: u64 = 15;
/// The history of a flow whose URL ends like this has only the records of the last `SHORT_HISTORY_MICROS`.
pub const SHORT_HISTORY: &str = "&short";
const SHORT_HISTORY_MICROS: u64 = 12_000_000;

/// A response, until it has been read.
struct Page(Option<String>);

impl Upstream {
    /// Responds to the request of the flow `history`. A page that goes backward lacks the record at the cursor.
    pub(super) fn history(&self, history: &Spec) -> Result<Box<dyn Source>, Reason> {
        let failed = || Reason::new(Code::SourceFailed, "503 Service Unavailable");
        let (feed, url) = self.feed(&history.id).zip(history.source.url()).ok_or_else(failed)?;
        let cursor = history.params.get("gap_position").and_then(Param::plain).and_then(|it| it.parse::<i64>().ok());
        let cursor = cursor.ok_or_else(failed)?;
        {
            let state = &mut *lock(&self.0.state);
            if state.down > 0 || state.dice.below(FAILS_ONE_IN) == 0 {
                return Err(failed());
            }
        }
        let newest_before =
            |micros: u64| feed.newest(Time(self.0.executor.now().0.saturating_sub(micros)).min(self.until()));
        let first = if url.ends_with(SHORT_HISTORY) { newest_before(SHORT_HISTORY_MICROS) + 1 } else { 1 };
        let unit =
            [("seconds=", 1_000), ("millis=", 1)].into_iter().find(|(name, _)| url.contains(name)).map(|it| it.1);
        let time = |n: u64| feed.comes_at(n).on_sink_clock();
        let point = |n: &u64| if unit.is_some() { time(*n) } else { *n as i64 };
        let (all, cursor) = (first..=newest_before(LAG_MICROS), cursor * unit.unwrap_or(1));
        let page = match url.contains("/backward") {
            true => Vec::from_iter(all.rev().filter(|n| point(n) < cursor).take(PAGE_RECORDS)),
            false => Vec::from_iter(all.filter(|n| point(n) >= cursor).take(PAGE_RECORDS)),
        };
        let line = |n: &u64| {
            format!(
                "{{\"number\":{n},\"time\":\"1970-01-01T{:02}:{:02}:{:02}.{:03}Z\"}}\n",
                time(*n) / 3_600_000,
                time(*n) / 60_000 % 60,
                time(*n) / 1_000 % 60,
                time(*n) % 1_000
            )
        };
        Ok(Box::new(Page(Some(page.iter().map(line).collect()))))
    }
}

impl Source for Page {
    fn poll_next(&mut self, _: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        let text = self.0.take().ok_or_else(|| Reason::new(Code::SourceEnded, "the response is complete"));
        Poll::Ready(text.map(|text| take(Chunk { bytes: text.as_bytes(), end: End::Open })))
    }
}
