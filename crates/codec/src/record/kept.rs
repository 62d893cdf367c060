//! A batch that is kept for some time after its commit, in case the sink loses that commit.

use super::{Batch, Position, PositionTag, RejectionGuard, RowBytes, Rows, StoredCell, originals::Originals};

/// Maximum weight of a batch that is packed into one allocation. A larger one shares the rows' buffers instead.
const MAX_PACKED_BYTES: usize = 4096;
/// The memory that a batch with shared rows uses in addition to its [weight](Batch::weight).
const SHARED_OVERHEAD_BYTES: usize = 512;

/// The records of a batch and the ranges of their values, without anything that concerns only its first write.
pub struct KeptBatch(Form);

enum Form {
    /// A slow feed has a batch for each record, whose buffers would be several times as large as their contents.
    Packed {
        bytes: Box<[u8]>,
        guard: Option<RejectionGuard>,
        shared_context: Option<Box<Originals>>,
    },
    Shared(Box<Batch>),
}

/// The start of a packed copy: the position and the tag.
type Head<'b> = (Option<&'b str>, PositionTag);

impl KeptBatch {
    /// Copies a batch of the feed. No rows may be added to it afterwards.
    pub fn of(batch: &mut Batch) -> KeptBatch {
        let is_plain = batch.rejected.is_empty() && batch.message_ends.is_none() && !batch.is_beside_feed();
        if !is_plain || batch.weight() > MAX_PACKED_BYTES {
            batch.rows.share();
            return KeptBatch(Form::Shared(Box::new(Batch {
                may_wait: false,
                tap: Default::default(),
                ..batch.clone()
            })));
        }
        let ((text, cells), Rows { width, originals, guard, .. }) = (batch.rows.values(), &batch.rows);
        let head: Head<'_> = (batch.position.as_ref().map(|position| &*position.0), batch.tag);
        let contents = (head, batch.is_during_replay, text, cells, width, batch.rows.spans());
        let mut buffer = RowBytes::empty();
        postcard::to_extend(&contents, buffer.buffer()).expect("plain values can be serialised");
        let shared_context = originals.as_deref().and_then(Originals::without_spans);
        KeptBatch(Form::Packed { bytes: buffer.as_ref().into(), guard: guard.clone(), shared_context })
    }

    /// Returns a copy that has no records.
    pub fn of_position(position: Option<Position>, tag: PositionTag) -> KeptBatch {
        KeptBatch::of(&mut Batch { position, tag, ..Batch::default() })
    }

    /// Returns the batch's position and tag.
    pub fn position(&self) -> (Option<&str>, PositionTag) {
        match &self.0 {
            Form::Packed { bytes, .. } => postcard::from_bytes::<Head<'_>>(bytes).expect(PACKED_HERE),
            Form::Shared(batch) => (batch.position.as_ref().map(|position| &*position.0), batch.tag),
        }
    }

    /// Returns the approximate memory that the copy uses, in bytes.
    pub fn size(&self) -> usize {
        match &self.0 {
            Form::Packed { bytes, shared_context, .. } => {
                size_of::<KeptBatch>() + bytes.len() + shared_context.as_deref().map_or(0, Originals::size)
            }
            Form::Shared(batch) => {
                batch.weight() + batch.rows.shared.as_ref().map_or(0, |rows| rows.spare_bytes()) + SHARED_OVERHEAD_BYTES
            }
        }
    }

    /// Returns a batch with which the contents can be written again.
    pub fn to_batch(&self) -> Batch {
        let (bytes, guard, context) = match &self.0 {
            Form::Packed { bytes, guard, shared_context } => (bytes, guard.clone(), shared_context.clone()),
            Form::Shared(batch) => return Batch::clone(batch),
        };
        let ((position, tag), is_during_replay, text, cells, width, spans): (Head<'_>, _, _, Vec<StoredCell>, _, _) =
            postcard::from_bytes(bytes).expect(PACKED_HERE);
        let rows =
            Rows { text, cells, width, guard, originals: Originals::with_spans(context, spans), ..Rows::default() };
        Batch { rows, position: position.map(|text| Position(text.into())), tag, is_during_replay, ..Batch::default() }
    }
}

const PACKED_HERE: &str = "this process has packed the copy";

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::record::{Cell, RecordHash, Rejected};

    proptest! {
        #[test]
        fn a_copy_has_the_rows_originals_position_and_tag_of_its_batch(
            records in prop::collection::vec(("\\PC{0,300}", any::<bool>()), 0..12),
            position in prop::option::of("\\PC{0,20}"),
            header in prop::option::of("[a-z,]{1,9}"),
            has_guard: bool,
        ) {
            let position = position.map(|text| Position(text.into()));
            let tag = position.as_ref().map(|it| RecordHash::truncated(7).at(it)).unwrap_or_default();
            let (mut batch, header) = (Batch { position, tag, ..Batch::default() }, header.map(Arc::<str>::from));
            for (text, is_absent) in &records {
                let before = batch.rows.extent();
                batch.rows.add(2);
                batch.rows.set(0, Cell::Text(text));
                if !is_absent {
                    batch.rows.set(1, Cell::Null);
                }
                batch.rows.keep_original(&format!("<{text}>"), Some(3));
                batch.rows.surround(before, header.as_ref(), None, None);
            }
            if has_guard {
                batch.rows.guard_rejections(Arc::new(|rejected| rejected.error = "guarded".into()));
            }
            let copy = KeptBatch::of(&mut batch);
            prop_assert_eq!(copy.position(), (batch.position.as_ref().map(|it| &*it.0), batch.tag));
            let again = copy.to_batch();
            prop_assert_eq!(&again, &batch);
            for (row, (_, is_absent)) in records.iter().enumerate() {
                prop_assert_eq!(again.rows.row(row).is_absent(1), *is_absent);
                let rejected = |batch: &Batch| Rejected::of_row("bad", b"", &batch.rows, row);
                prop_assert_eq!(rejected(&again), rejected(&batch));
            }
        }
    }
}
