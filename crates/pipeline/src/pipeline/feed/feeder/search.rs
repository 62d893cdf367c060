//! Searches a live feed's backlog for the last stored record.
//!
//! The records below the stored position are repeats only if their connection delivers that record too. The feeder
//! therefore reads ahead with a decoder of its own, and then returns to the start. The entries stay in the backlog
//! meanwhile, so the search needs no memory for them, and the next pipeline can repeat it.

use std::{ops::Range, sync::Arc, task::Context};

use futures_util::future::BoxFuture;
use tenure_codec::{
    decoder::{FrameDecoder, ReplayProof},
    record::Batch,
};
use tenure_connector::world::World;
use tenure_document::moment::Moment;
use tenure_flow_rules::backlog::{POSITION_SEARCH_TIMEOUT, PositionSearch};

use super::Feeder;
use crate::{
    backlog::{Bookmark, Offset},
    entries::{EntryQueue, FeedEntry},
    pipeline::Parts,
};

/// A search in progress.
pub(super) struct Search {
    scout: FrameDecoder,
    start: Offset,
    world: Arc<dyn World>,
    began: Moment,
    /// When the search last examined an entry.
    examined: Moment,
    timer: BoxFuture<'static, ()>,
    result: SearchResult,
}

/// What a search has shown.
#[derive(Default)]
pub(super) struct SearchResult {
    pub(super) found: PositionSearch,
    /// From the first frame with an old record to the frame with the last stored record. The connection's greeting is
    /// not among them.
    pub(super) stored: Range<Offset>,
    /// The end of the examined entries.
    pub(super) end: Offset,
}

impl SearchResult {
    pub(super) fn proof(&self, offset: Offset) -> ReplayProof {
        if self.stored.contains(&offset) { ReplayProof::Found } else { ReplayProof::Missing }
    }
}

impl Search {
    /// Starts a search at `at`, which is the next entry of `scout`.
    pub(super) fn new(scout: FrameDecoder, at: &Bookmark, parts: &Parts) -> Box<Search> {
        let timer = parts.world.sleep(POSITION_SEARCH_TIMEOUT);
        let (result, world, began) = (SearchResult::default(), Arc::clone(&parts.world), parts.world.now());
        Box::new(Search { scout, start: at.offset, world, began, examined: began, timer, result })
    }

    fn examine(&mut self, entry: &FeedEntry<'_>, offsets: Range<Offset>) {
        let SearchResult { found, stored, .. } = &mut self.result;
        let before = *found;
        match entry {
            FeedEntry::Frame(frame) => _ = self.scout.decode(frame, &mut Batch::default()),
            FeedEntry::Position(text) => _ = self.scout.position(text, &mut Batch::default()),
            FeedEntry::Opened(charset) => self.scout.reconnect(*charset),
            _ => (),
        }
        self.scout.add_findings(found);
        if !before.has_lower && !before.has_met {
            stored.start = offsets.start;
        }
        if found.has_met && (!before.has_met || found.has_position) {
            stored.end = offsets.end;
        }
    }
}

impl Feeder {
    pub(in crate::pipeline::feed) fn is_searching(&self) -> bool {
        self.search.is_some()
    }

    /// True if the search may have records that count as repeats only once the last stored record has arrived.
    pub(in crate::pipeline::feed) fn needs_position(&self) -> bool {
        self.search.as_ref().is_some_and(|search| search.result.found.has_lower || !self.is_at_end)
    }

    /// True if the search has examined all entries, and has waited long enough for more. The caller must then end it.
    pub(in crate::pipeline::feed) fn has_search_timed_out(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(search) = self.search.as_mut().filter(|_| self.is_at_end) else { return false };
        while search.timer.as_mut().poll(cx).is_ready() {
            let now = search.world.now();
            let left = search.result.found.time_left(now.since(search.began), now.since(search.examined));
            if left.is_zero() {
                return true;
            }
            search.timer = search.world.sleep(left);
        }
        false
    }

    /// Searches the queued entries. Returns true if the search must end.
    pub(super) fn search_queue(&mut self) -> bool {
        let Some((search, pass)) = self.search.as_mut().zip(self.pass.as_mut()) else { return false };
        let queue = std::mem::take(&mut self.queue);
        let queue_end = pass.at.offset.bytes + queue.as_bytes().len() as u64;
        if queue_end > pass.at.offset.bytes {
            search.examined = search.world.now();
        }
        for (entry, length) in FeedEntry::all(queue.as_bytes()) {
            let start = pass.at.offset;
            pass.at.offset = start.after(&entry, length);
            search.examine(&entry, start..pass.at.offset);
            if search.result.found.is_over() {
                return true;
            }
        }
        // An unreadable entry also ends the search.
        pass.at.offset.bytes < queue_end
    }

    /// Keeps the result of the search, and returns to the entry at which it began.
    pub(in crate::pipeline::feed) fn end_search(&mut self) {
        let Some((search, pass)) = self.search.take().zip(self.pass.as_mut()) else { return };
        let Search { start, mut result, .. } = *search;
        result.end = std::mem::replace(&mut pass.at.offset, start);
        (self.queue, self.is_at_end) = (EntryQueue::default(), false);
        self.searched = Some(Box::new(result));
    }
}
