//! Storage that the rows of many small batches share.
//!
//! A slow feed has a batch for each record. Its row is decoded into the thread's spare buffers, which are still in the
//! processor's caches, and is then copied to the end of the shared storage. Only complete rows are copied, so a
//! decoder that panics cannot damage the rows of another flow.

use std::{
    cell::Cell,
    mem::take,
    ops::Range,
    sync::{Arc, OnceLock},
};

use super::{
    Rows, StoredCell,
    originals::{OriginalSpan, Originals},
};

thread_local! {
    static SPARE_ROWS: Cell<(String, Vec<StoredCell>)> = const { Cell::new((String::new(), Vec::new())) };
    static SPARE_ORIGINALS: Cell<Option<Box<Originals>>> = const { Cell::new(None) };
    static SPARE_BYTES: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Maximum size of a buffer that a thread keeps for the next batch.
const MAX_SPARE_BYTES: usize = 4096;

#[derive(Default)]
struct Storage {
    text: String,
    cells: Vec<StoredCell>,
    spans: Vec<OriginalSpan>,
    bytes: Vec<u8>,
}

/// Shared storage to which batches are still being added. Their contents cannot be read until [`OpenRows::seal`].
#[derive(Default)]
pub struct OpenRows {
    storage: Storage,
    sealed: Arc<OnceLock<Storage>>,
}

/// The place of one batch's rows in shared storage. The offsets in its cells and spans are relative to its own text.
#[derive(Clone)]
pub(super) struct SharedRange {
    storage: Arc<OnceLock<Storage>>,
    pub(super) text: Range<u32>,
    pub(super) cells: Range<u32>,
    pub(super) spans: Range<u32>,
}

/// A sink's encoding of a batch's rows.
pub struct RowBytes(BytesPlace);

enum BytesPlace {
    Own(Vec<u8>),
    Shared(Arc<OnceLock<Storage>>, Range<u32>),
}

#[inline]
fn read(storage: &OnceLock<Storage>) -> &Storage {
    storage.get().expect("shared rows are read only after they are sealed")
}

/// The limits on a batch keep its offsets far below 4 GiB.
fn narrow(start: usize, length: usize) -> Range<u32> {
    start as u32..(start + length) as u32
}

fn widen(range: &Range<u32>) -> Range<usize> {
    range.start as usize..range.end as usize
}

fn append<T: Copy>(all: &mut Vec<T>, more: &[T]) -> Range<u32> {
    all.extend_from_slice(more);
    narrow(all.len() - more.len(), more.len())
}

impl OpenRows {
    /// Moves complete rows to the shared storage, unless they are shared already.
    pub fn take_rows(&mut self, rows: &mut Rows) {
        if rows.shared.is_some() {
            return;
        }
        let (Storage { text, cells, spans, .. }, mut own) = (&mut self.storage, rows.originals.take());
        rows.shared = Some(SharedRange {
            storage: Arc::clone(&self.sealed),
            text: narrow(text.len(), rows.text.len()),
            cells: append(cells, &rows.cells),
            spans: append(spans, own.as_deref().map_or(&[], Originals::spans)),
        });
        text.push_str(&rows.text);
        rows.originals = own.as_deref().and_then(Originals::without_spans);
        let (mut text, mut cells) = (take(&mut rows.text), take(&mut rows.cells));
        if text.capacity().max(cells.capacity() * size_of::<StoredCell>()) <= MAX_SPARE_BYTES {
            text.clear();
            cells.clear();
            own.iter_mut().for_each(|originals| originals.clear());
            SPARE_ROWS.set((text, cells));
            SPARE_ORIGINALS.set(own);
        }
    }

    /// Moves a complete encoding to the shared storage, unless it is shared already.
    pub fn take_bytes(&mut self, bytes: &mut RowBytes) {
        let BytesPlace::Own(own) = &bytes.0 else { return };
        *bytes = RowBytes(BytesPlace::Shared(Arc::clone(&self.sealed), append(&mut self.storage.bytes, own)));
    }

    /// Makes the contents readable, and starts new storage.
    pub fn seal(&mut self) {
        let OpenRows { storage, sealed } = take(self);
        sealed.get_or_init(|| storage);
    }

    /// Makes room for this many batches that are like the only one so far.
    pub fn reserve(&mut self, batches: usize) {
        let Storage { text, cells, spans, bytes } = &mut self.storage;
        text.reserve(text.len() * batches);
        cells.reserve(cells.len() * batches);
        spans.reserve(spans.len() * batches);
        bytes.reserve(bytes.len() * batches);
    }
}

impl SharedRange {
    #[inline]
    pub(super) fn values(&self) -> (&str, &[StoredCell]) {
        let Storage { text, cells, .. } = read(&self.storage);
        (&text[widen(&self.text)], &cells[widen(&self.cells)])
    }

    pub(super) fn spans(&self) -> &[OriginalSpan] {
        &read(&self.storage).spans[widen(&self.spans)]
    }

    /// Returns the memory of the storage that no batch uses.
    pub(super) fn spare_bytes(&self) -> usize {
        let Storage { text, cells, .. } = read(&self.storage);
        text.capacity() - text.len() + (cells.capacity() - cells.len()) * size_of::<StoredCell>()
    }
}

impl Rows {
    /// Takes the thread's spare buffers, unless the rows have buffers already.
    pub(super) fn use_spare_buffers(&mut self) {
        if self.text.capacity() == 0 {
            (self.text, self.cells) = SPARE_ROWS.take();
        }
    }

    /// Makes cloning the rows cheap, without copying them. Only [`Rows::replace`] may change them afterwards.
    pub(super) fn share(&mut self) {
        if self.shared.is_some() {
            return;
        }
        // A clone would otherwise keep a buffer that was reserved for many more rows.
        let spare = self.text.capacity() + self.cells.capacity() * size_of::<StoredCell>() - self.weight();
        if spare > self.weight() + MAX_SPARE_BYTES {
            *self = self.clone();
        }
        let (text, cells) = (take(&mut self.text), take(&mut self.cells));
        let spans = self.originals.as_deref_mut().map(Originals::take_spans).unwrap_or_default();
        self.shared = Some(SharedRange {
            text: narrow(0, text.len()),
            cells: narrow(0, cells.len()),
            spans: narrow(0, spans.len()),
            storage: Arc::new(Storage { text, cells, spans, bytes: Vec::new() }.into()),
        });
    }

    /// Gives shared rows buffers of their own again.
    pub fn unshare(&mut self) {
        let Some(shared) = self.shared.take() else { return };
        let (text, cells) = shared.values();
        (self.text, self.cells) = (text.to_owned(), cells.to_vec());
        self.originals = Originals::with_spans(self.originals.take(), shared.spans().to_vec());
    }
}

/// Returns empty originals, which reuse the thread's spare ones.
pub(super) fn spare_originals() -> Box<Originals> {
    SPARE_ORIGINALS.take().unwrap_or_default()
}

impl RowBytes {
    /// Returns an empty encoding, in the thread's spare buffer.
    pub fn empty() -> RowBytes {
        RowBytes(BytesPlace::Own(SPARE_BYTES.take()))
    }

    /// Returns the buffer to which further rows are appended. Panics if the encoding is shared, and therefore complete.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        match &mut self.0 {
            BytesPlace::Own(own) => own,
            BytesPlace::Shared(..) => panic!("a shared encoding is complete"),
        }
    }

    /// Returns the number of bytes.
    #[inline]
    pub fn size(&self) -> usize {
        match &self.0 {
            BytesPlace::Own(own) => own.len(),
            BytesPlace::Shared(_, range) => range.len(),
        }
    }
}

impl Drop for RowBytes {
    fn drop(&mut self) {
        if let BytesPlace::Own(own) = &mut self.0
            && own.capacity() <= MAX_SPARE_BYTES
        {
            own.clear();
            // A thread that is exiting has no spare buffer any more.
            let _exiting = SPARE_BYTES.try_with(|spare| spare.set(take(own)));
        }
    }
}

impl AsRef<[u8]> for RowBytes {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        match &self.0 {
            BytesPlace::Own(own) => own,
            BytesPlace::Shared(storage, range) => &read(storage).bytes[widen(range)],
        }
    }
}

impl std::fmt::Debug for RowBytes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.size())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::record::{self, Rejected};

    /// Returns the rows of one flow, whose guard marks each rejected record with the flow's number.
    fn rows(flow: usize, width: usize, records: &[(String, bool)], header: Option<&Arc<str>>) -> Rows {
        let mut rows = Rows::default();
        for (record, has_original) in records {
            let before = rows.extent();
            rows.add(width);
            rows.set(width - 1, record::Cell::Text(&record.to_uppercase()));
            if *has_original {
                rows.keep_original(record, None);
                rows.surround(before, header, None, None);
            }
        }
        if flow.is_multiple_of(2) {
            rows.guard_rejections(Arc::new(move |record| record.error = flow.to_string().into()));
        }
        rows
    }

    proptest! {
        #[test]
        fn shared_rows_keep_the_values_originals_and_guard_of_their_own_flow(
            flows in prop::collection::vec(
                (1..4_usize, prop::collection::vec(("\\PC{0,40}", any::<bool>()), 0..4), prop::option::of("[a-z]{3}")),
                1..8,
            ),
        ) {
            let (mut open, mut all) = (OpenRows::default(), Vec::new());
            for (flow, (width, records, header)) in flows.iter().enumerate() {
                let header = header.as_deref().map(Arc::from);
                let (mut shared, mut bytes) = (rows(flow, *width, records, header.as_ref()), RowBytes::empty());
                let own = shared.clone();
                bytes.buffer().extend(flow.to_string().bytes());
                open.take_rows(&mut shared);
                open.take_bytes(&mut bytes);
                prop_assert_eq!((shared.len(), shared.total_weight()), (records.len(), own.total_weight()));
                all.push((own, shared, bytes));
            }
            open.seal();
            let rejected = |rows: &Rows| Vec::from_iter((0..rows.len()).map(|row| Rejected::of_row("bad", b"", rows, row)));
            for (flow, (own, mut shared, bytes)) in all.into_iter().enumerate() {
                prop_assert_eq!((&shared, rejected(&shared)), (&own, rejected(&own)));
                prop_assert_eq!(bytes.as_ref(), flow.to_string().into_bytes());
                shared.unshare();
                prop_assert_eq!((&shared, rejected(&shared)), (&own, rejected(&own)));
            }
        }
    }
}
