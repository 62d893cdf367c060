//! A stretch: consecutive entries of one reader. Its older blocks are in the spool, and its newer ones in memory.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use super::{
    block_index::{BlockIndex, DiskBlock},
    stored::{Bookmark, Offset, StretchKey, StretchState},
};
use crate::{entries::FeedEntry, spool::SegmentId};

/// A block takes no further entries once it has this size. Damage to the spool costs entire blocks.
pub(crate) const BLOCK_BYTES: usize = 64 * 1024;

pub(super) struct Stretch {
    pub(super) key: StretchKey,
    pub(super) state: StretchState,
    pub(super) on_disk: BlockIndex,
    pub(super) in_memory: VecDeque<MemoryBlock>,
    /// The counts of the remaining [`FeedEntry::Dropped`] entries, by their offsets in bytes.
    pub(super) drops: BTreeMap<u64, u64>,
    /// Whether a reader is still adding entries.
    pub(super) is_open: bool,
    /// Whether that reader has a connection.
    pub(super) is_connected: bool,
    /// Present if the spool may have records of this stretch.
    pub(super) spooled: Option<Spooled>,
    /// The entries before this offset, in bytes, come from a warm reader's window.
    adopted_end: u64,
    memory: Arc<BlockMemory>,
}

/// The size of the memory blocks of all stretches on a node.
#[derive(Default)]
pub(super) struct BlockMemory {
    pub(super) appended: AtomicU64,
    /// The blocks that come from warm readers' windows.
    pub(super) adopted: AtomicU64,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Spooled {
    /// The number of changes to the state that the spool lacks.
    pub(super) unsaved: u32,
    /// The number of blocks since the latest copy of the state.
    pub(super) blocks: u32,
    /// The segment with that copy.
    pub(super) segment: Option<SegmentId>,
    /// Whether that copy lets the next process count the entries that did not fit into the spool.
    pub(super) counts_memory: bool,
}

pub(super) struct MemoryBlock {
    pub(super) start: Offset,
    pub(super) end: Offset,
    pub(super) entries: Vec<u8>,
    /// Whether the block must not change any more, because it was adopted or the spool may have a copy.
    pub(super) is_sealed: bool,
}

/// What a stretch has at some offset.
pub(crate) enum Found {
    Entries(Vec<u8>),
    /// Consecutive blocks, of which the first contains the offset.
    OnDisk(Vec<DiskBlock>),
    /// The entries up to this offset were lost with a part of the spool.
    Hole(Offset),
    End,
}

impl Stretch {
    pub(super) fn new(key: StretchKey, state: StretchState, memory: &Arc<BlockMemory>) -> Stretch {
        let (on_disk, in_memory, memory) = (BlockIndex::default(), VecDeque::new(), Arc::clone(memory));
        let drops = BTreeMap::new();
        Stretch {
            key,
            state,
            on_disk,
            in_memory,
            drops,
            is_open: false,
            is_connected: false,
            spooled: None,
            adopted_end: 0,
            memory,
        }
    }

    pub(super) fn opened(self) -> Stretch {
        Stretch { is_open: true, ..self }
    }

    /// True if the spool has blocks of the stretch, or the only evidence of records that it has lost.
    pub(super) fn needs_spool(&self) -> bool {
        let in_memory_from = self.in_memory.front().map_or(self.state.end, |block| block.start);
        self.state.head.offset.bytes < in_memory_from.bytes
            || self.state.dropped > 0
            || !self.in_memory.is_empty() && self.spooled.is_some_and(|spooled| spooled.counts_memory)
    }

    pub(super) fn size(&self) -> Offset {
        self.state.end.since(self.state.head.offset)
    }

    /// Returns the number of frames that are waiting, or that were dropped and are not in the gap ledger yet.
    pub(super) fn unaccounted(&self) -> u64 {
        self.drops.values().copied().fold(self.size().records.saturating_add(self.state.dropped), u64::saturating_add)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.size().bytes == 0 && self.state.dropped == 0
    }

    pub(super) fn is_unsaved(&self) -> bool {
        self.spooled.is_some_and(|spooled| spooled.unsaved > 0)
    }

    /// Returns the state for a change that the spool must record.
    pub(super) fn change(&mut self) -> &mut StretchState {
        self.spooled.iter_mut().for_each(|spooled| spooled.unsaved = spooled.unsaved.saturating_add(1));
        &mut self.state
    }

    /// Returns the size of the remaining entries that do not come from a warm reader's window.
    pub(super) fn appended_bytes(&self) -> u64 {
        self.state.end.bytes.saturating_sub(self.state.head.offset.bytes.max(self.adopted_end))
    }

    /// Adds a block of a warm reader's window. Call this only before [`Stretch::push`].
    pub(super) fn adopt(&mut self, entries: Vec<u8>, records: u64) {
        let (start, end) = (self.state.end, self.state.end.plus(entries.len(), records));
        (self.state.end, self.adopted_end) = (end, end.bytes);
        self.memory.adopted.fetch_add(entries.len() as u64, Ordering::Relaxed);
        self.in_memory.push_back(MemoryBlock { start, end, entries, is_sealed: true });
    }

    /// Adds encoded entries, which include `records` frames.
    pub(super) fn push(&mut self, entries: Vec<u8>, records: u64) {
        self.end_drops();
        let (start, end) = (self.state.end, self.state.end.plus(entries.len(), records));
        self.state.end = end;
        self.memory.appended.fetch_add(entries.len() as u64, Ordering::Relaxed);
        match self.in_memory.back_mut() {
            Some(last) if !last.is_sealed && last.end == start && last.entries.len() + entries.len() <= BLOCK_BYTES => {
                last.entries.extend_from_slice(&entries);
                last.end = end;
            }
            last => {
                last.into_iter().for_each(|last| last.entries.shrink_to_fit());
                self.in_memory.push_back(MemoryBlock { start, end, entries, is_sealed: false });
            }
        }
    }

    /// Turns the count of dropped frames into an entry, so that the writer reports it in its place.
    pub(super) fn end_drops(&mut self) {
        if self.state.dropped > 0 {
            let (count, mut entry) = (std::mem::take(&mut self.change().dropped), Vec::new());
            FeedEntry::Dropped(count).encode(&mut entry);
            self.drops.insert(self.state.end.bytes, count);
            self.push(entry, 0);
        }
    }

    /// Returns about one block's worth of what follows `from`.
    pub(super) fn find(&mut self, from: Offset) -> Found {
        if from.bytes >= self.state.end.bytes {
            self.end_drops();
        }
        if let Some(block) = self.on_disk.after(from).next() {
            if block.start.bytes > from.bytes {
                return Found::Hole(block.start);
            }
            let mut next = block.start;
            let is_wanted = |block: &DiskBlock| {
                std::mem::replace(&mut next, block.end()) == block.start
                    && block.start.since(from).bytes < BLOCK_BYTES as u64
            };
            return Found::OnDisk(self.on_disk.after(from).take_while(is_wanted).collect());
        }
        match self.in_memory.get(self.in_memory.partition_point(|block| block.end.bytes <= from.bytes)) {
            Some(block) if block.start.bytes > from.bytes => Found::Hole(block.start),
            Some(block) => Found::Entries(block.entries[from.since(block.start).bytes as usize..].to_vec()),
            None if from.bytes < self.state.end.bytes => Found::Hole(self.state.end),
            None => Found::End,
        }
    }

    /// Releases the entries before `head`.
    pub(super) fn advance(&mut self, head: Bookmark) {
        let to = head.offset.min(self.state.end);
        if to < self.state.head.offset {
            return;
        }
        self.change().head = Bookmark { offset: to, ..head };
        self.on_disk.release(to);
        while let Some(released) = self.drops.first_entry().filter(|it| *it.key() < to.bytes) {
            released.remove();
        }
        while self.in_memory.front().is_some_and(|block| block.end.bytes <= to.bytes) {
            self.pop_memory_block();
        }
        if let Some(block) = self.in_memory.front_mut().filter(|it| !it.is_sealed && it.start.bytes < to.bytes) {
            let released = to.since(std::mem::replace(&mut block.start, to)).bytes;
            block.entries.drain(..released as usize);
            self.memory.appended.fetch_sub(released, Ordering::Relaxed);
        }
    }

    /// Releases the entries before `offset` without decoding them.
    pub(super) fn skip_to(&mut self, offset: Offset) {
        self.advance(Bookmark { offset, ..self.state.head.clone() });
    }

    /// Gives up on a parcel that its receiver has not confirmed, but may have accepted.
    pub(super) fn withdraw_offer(&mut self) {
        if let Some(offered) = self.state.offered.take() {
            self.change().doubtful_before = self.state.doubtful_before.max(offered.through);
        }
    }

    /// Notes where the spool has stored a block, which was in memory or in an older segment.
    pub(super) fn stored(&mut self, block: DiskBlock) {
        if self.in_memory.front().is_some_and(|first| first.is_sealed && first.start == block.start) {
            self.pop_memory_block();
            self.on_disk.push(block);
        } else {
            self.on_disk.relocate(block);
        }
    }

    fn pop_memory_block(&mut self) {
        let Some(block) = self.in_memory.pop_front() else { return };
        let total = if block.start.bytes < self.adopted_end { &self.memory.adopted } else { &self.memory.appended };
        total.fetch_sub(block.entries.len() as u64, Ordering::Relaxed);
    }
}

/// Finds the values for [`Stretch::drops`] in entries that begin at `start`.
pub(super) fn drops_in(entries: &[u8], start: Offset) -> impl Iterator<Item = (u64, u64)> {
    let mut next = start;
    FeedEntry::all(entries).filter_map(move |(entry, length)| {
        let at = next.bytes;
        next = next.plus(length, 0);
        if let FeedEntry::Dropped(count) = entry { Some((at, count)) } else { None }
    })
}
