//! One write to the spool, which combines the changes of many flows.

use std::{io, sync::Arc};

use tenure_document::id::FlowId;

use super::{
    block_index::DiskBlock,
    flow::{FlowBacklog, SharedBacklog},
    stored::{Offset, RecordHead, RecordKind, StretchKey},
    stretch::{Spooled, Stretch},
};
use crate::spool::{format::HEADER_BYTES, log::SpoolLog};

/// A stretch's state is written again after this many blocks, so that damage is unlikely to destroy every copy.
const BLOCKS_PER_STATE: u32 = 16;

#[derive(Default)]
pub(super) struct Round {
    payloads: Vec<Vec<u8>>,
    /// What each payload means for its stretch, once it is durable.
    effects: Vec<(SharedBacklog, StretchKey, Saved)>,
    /// How many more bytes of entries the spool takes.
    room: u64,
    /// Whether the process may be about to exit, so that the spool must show the records that it has no room for.
    is_last: bool,
    /// The size of the entries that the round has copied.
    pub(super) bytes: usize,
    /// Whether a block did not fit.
    pub(super) is_full: bool,
}

enum Saved {
    Block {
        start: Offset,
        bytes: u32,
        records: u32,
    },
    /// The state, which includes this many changes.
    State(u32),
    Cleared,
}

impl Round {
    pub(super) fn new(room: u64, is_last: bool) -> Round {
        Round { room, is_last, ..Round::default() }
    }

    /// Adds the unsaved states of a flow, and optionally the entries that it has in memory. A flow must be added only once.
    pub(super) fn add(&mut self, shared: &SharedBacklog, with_entries: bool) {
        let FlowBacklog { id, stretches, .. } = &mut *shared.lock();
        for stretch in stretches {
            let first = self.payloads.len();
            if with_entries {
                self.add_blocks(shared, id, stretch);
            }
            let blocks = (self.payloads.len() - first) as u32;
            let is_new = blocks > 0 && stretch.spooled.is_none();
            if is_new {
                stretch.spooled = Some(Spooled { unsaved: 1, ..Spooled::default() });
            }
            if self.is_last && stretch.in_memory.len() > blocks as usize {
                stretch.spooled.get_or_insert_default().counts_memory = true;
                stretch.change();
            }
            let is_needed = blocks > 0 || stretch.needs_spool();
            let Some(spooled) = &mut stretch.spooled else { continue };
            spooled.blocks += blocks;
            let (kind, saved) = if !is_needed {
                spooled.unsaved = spooled.unsaved.saturating_add(1);
                (RecordKind::Cleared, Saved::Cleared)
            } else if spooled.unsaved > 0 || spooled.blocks >= BLOCKS_PER_STATE {
                // The second copy of a new stretch's state comes with its next block.
                spooled.blocks = if is_new { BLOCKS_PER_STATE - 1 } else { 0 };
                (RecordKind::State(Box::new(stretch.state.clone())), Saved::State(spooled.unsaved))
            } else {
                continue;
            };
            // The state goes first, so that a write which is cut short leaves no blocks without it.
            self.payloads.insert(first, RecordHead { flow: id.clone(), key: stretch.key, kind }.payload(&[]));
            self.effects.insert(first, (Arc::clone(shared), stretch.key, saved));
        }
    }

    fn add_blocks(&mut self, shared: &SharedBacklog, id: &FlowId, stretch: &mut Stretch) {
        for block in &mut stretch.in_memory {
            if block.entries.len() as u64 > self.room {
                self.is_full = true;
                return;
            }
            block.is_sealed = true;
            let (start, bytes, records) =
                (block.start, block.entries.len() as u32, block.end.since(block.start).records as u32);
            let head = RecordHead { flow: id.clone(), key: stretch.key, kind: RecordKind::Block { start, records } };
            let payload = head.payload(&block.entries);
            self.room = self.room.saturating_sub((HEADER_BYTES + payload.len()) as u64);
            self.bytes += payload.len();
            self.payloads.push(payload);
            self.effects.push((Arc::clone(shared), stretch.key, Saved::Block { start, bytes, records }));
        }
    }

    /// Adds a copy of a block from an old segment.
    pub(super) fn add_copy(&mut self, shared: SharedBacklog, key: StretchKey, block: DiskBlock, payload: Vec<u8>) {
        let DiskBlock { start, bytes, records, .. } = block;
        self.payloads.push(payload);
        self.effects.push((shared, key, Saved::Block { start, bytes, records }));
    }

    pub(super) async fn write(self, log: &mut SpoolLog) -> io::Result<()> {
        let ranges = log.append(self.payloads).await?;
        for ((flow, key, saved), range) in self.effects.into_iter().zip(ranges) {
            let mut flow = flow.lock();
            let Some(stretch) = flow.stretch(key) else { continue };
            match (saved, &mut stretch.spooled) {
                (Saved::Block { start, bytes, records }, _) => {
                    stretch.stored(DiskBlock { start, bytes, records, range })
                }
                (Saved::State(changes), Some(spooled)) => {
                    (spooled.unsaved, spooled.segment) = (spooled.unsaved.saturating_sub(changes), Some(range.segment));
                }
                (Saved::Cleared | Saved::State(_), spooled) => *spooled = None,
            }
        }
        Ok(())
    }
}
