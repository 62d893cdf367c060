//! What the flow and a replay both do while they turn one message into several rows: they keep the text around each
//! record, and add the records of the tables that have their own `each`.

use tenure_document::flow::spec::Codec;

use super::{
    Decoded,
    column_arrival::ArrivalColumns,
    enclosing::EnclosingValues,
    format::{self, Content, Format},
    message::Message,
    ndjson::{PointerTree, Syntax},
    renaming::StepEvidence,
    row::RowReader,
    steps::{Path, Stop},
};
use crate::record::{
    Batch, Extent, Rejected, Rows,
    context::{EnclosingMessage, Nesting},
};

/// The text around a record is stored with that record if it is rejected. For one message, all these copies together
/// may be this many times as large as the message.
const MAX_ENCLOSING_FACTOR: usize = 32;
/// Maximum size of all these copies, in bytes.
const MAX_ENCLOSING_BYTES: usize = 32 * 1024 * 1024;
/// The size that is always allowed if the text includes parallel arrays, and so is nearly as large as the message.
const MIN_PARALLEL_BYTES: usize = 4 * 1024 * 1024;
/// Limits the time for records that get large values from outside and are then dropped. These values may be this many
/// times as large as the message's rows may be.
const MAX_COPY_FACTOR: usize = 32;

/// A table that has its own `each`. Its records are elements within the codec's records.
#[derive(Debug)]
pub(super) struct Branch {
    pub(super) table: Box<str>,
    /// The cell that says whether a row goes to the table.
    pub(super) flag: usize,
    pub(super) format: Box<dyn Format>,
    /// The columns that convert an entire record if it is a plain value.
    pub(super) plain: Option<Box<PointerTree>>,
    /// Has the codec's steps, followed by those of the table.
    pub(super) each: Message,
}

impl Branch {
    /// `codec` selects the table's records, and `cells` has only the table's pointers.
    pub(super) fn new(
        (table, flag): (&str, usize),
        codec: &Codec,
        cells: &[Option<Box<str>>],
        syntax: &Syntax,
    ) -> Option<Branch> {
        let (format, plain) = (format::compile(codec, cells, syntax), syntax.plain_columns(cells));
        Some(Branch { table: table.into(), flag, format, plain, each: Message::new(codec, cells, syntax)? })
    }
}

/// The state of a message that becomes several rows.
pub(super) struct Expansion {
    /// The bytes of enclosing text that are left for rows, and for records that the codec rejects.
    room: [usize; 2],
    /// The bytes that may still be copied from enclosing elements.
    copy_room: usize,
    /// Maximum memory for the values of the enclosing elements.
    limit: usize,
    /// The section of the latest row, if its enclosing text was kept.
    section: Option<u64>,
    /// The values for each branch, and whether the message meets that branch's conditions.
    branches: Vec<Option<(EnclosingValues, bool)>>,
    /// Whether a record has lacked the field of a branch, and whether any record has had one.
    has_missed: bool,
    has_arrived: bool,
    pub(super) evidence: StepEvidence,
}

impl Expansion {
    /// `limit` is the maximum memory for the rows of `message`.
    pub(super) fn new(reader: &RowReader, message: &str, limit: usize) -> Expansion {
        let mut all = reader.plan.each.iter().chain(reader.plan.branches.iter().map(|branch| &branch.each));
        let least = if all.any(|each| each.origins.has_parallel_array()) { MIN_PARALLEL_BYTES } else { 0 };
        let room = [(message.len() * MAX_ENCLOSING_FACTOR).clamp(least, MAX_ENCLOSING_BYTES); 2];
        let copy_room = limit.saturating_mul(MAX_COPY_FACTOR);
        Expansion {
            room,
            copy_room,
            limit,
            section: None,
            branches: Vec::new(),
            has_missed: false,
            has_arrived: false,
            evidence: StepEvidence::default(),
        }
    }

    /// True if the branches have searched records, and none of those had the field of any branch.
    pub(super) fn lacks_branches(&self) -> bool {
        self.has_missed && !self.has_arrived
    }

    /// Brings `values` up to date for the record at the end of `path`. Returns true if they may have changed.
    pub(super) fn update(
        &mut self,
        each: &Message,
        values: &mut EnclosingValues,
        path: &Path<'_, '_>,
    ) -> Result<bool, Stop> {
        let has_changed = each.origins.update(values, path, each.width, self.limit)?;
        self.copy_room = self.copy_room.checked_sub(values.rows.weight()).ok_or(Stop::TooHeavy)?;
        Ok(has_changed)
    }

    /// Notes what a replay needs to know about the record at the end of `path`. `since` has the batch's rows and its
    /// number of rejected records before that record. Returns the number of bytes that were added to the rows.
    pub(super) fn note_record(
        &mut self,
        reader: &RowReader,
        branch: Option<&Branch>,
        path: &Path<'_, '_>,
        since: (Extent, usize),
        batch: &mut Batch,
    ) -> usize {
        let Some(each) = branch.map(|branch| &branch.each).or(reader.plan.each.as_ref()) else { return 0 };
        let nesting = || Nesting { path: path.outer_indexes(), table: branch.map(|branch| branch.table.clone()) };
        let (size, [for_rows, for_rejected]) = (path.enclosing_bytes(), &mut self.room);
        let take = |room: &mut usize| room.checked_sub(size).map(|rest| *room = rest).is_some();
        for rejected in &mut batch.rejected[since.1..] {
            let context = rejected.context_mut();
            context.nesting = nesting();
            context.message = take(for_rejected).then(|| {
                let [before, after] = path.enclosing_text().map(Box::from);
                EnclosingMessage { before, after }
            });
        }
        if !batch.rows.has_original_since(since.0) {
            return 0;
        }
        let section = (!each.reads_records && take(for_rows)).then_some(path.last().section);
        let (previous, keys) =
            (std::mem::replace(&mut self.section, section), reader.arrival().map(ArrivalColumns::keys));
        if section.is_some() && section != previous {
            let [before, after] = path.enclosing_text();
            batch.rows.surround(since.0, None, Some(([&before, &after], nesting())), keys);
            return size;
        } else if section.is_none() && (branch.is_some() || reader.plan.needs_enclosing_text()) {
            // The original could not be decoded again, so a rejected row is replayed from its values.
            batch.rows.forget_originals(since.0);
        } else if section.is_none() {
            batch.rows.surround(since.0, None, None, keys);
        }
        0
    }

    /// Adds the records within the record at the end of `parent`, for each table that has its own `each`. `max_weight`
    /// limits the memory of the batch's rows.
    pub(super) fn read_branches(
        &mut self,
        reader: &RowReader,
        parent: &Path<'_, '_>,
        (batch, max_weight): (&mut Batch, &mut usize),
        note_row: &mut dyn FnMut(&str, &Rows),
    ) -> Result<Decoded, Stop> {
        let (text, mut decoded) = (reader.plan.embedded.expand(parent.last().text), Decoded::default());
        let mut path = parent.with_text(&text);
        self.branches.resize_with(reader.plan.branches.len(), || None);
        for (at, branch) in reader.plan.branches.iter().enumerate() {
            let (mut values, is_wanted) = match self.branches[at].take() {
                Some(known) => known,
                None => {
                    let mut values = EnclosingValues::default();
                    let message = branch.each.read(path.elements[0].text, &mut values.rows, self.limit);
                    let is_wanted = message.map_err(Stop::Shape)?.is_wanted;
                    (values, is_wanted)
                }
            };
            if is_wanted {
                branch.each.steps.walk(&mut path, &mut |path| {
                    self.update(&branch.each, &mut values, path)?;
                    let since = (batch.rows.extent(), batch.rejected.len());
                    let record = reader.add_element(Some(branch), &values, path, batch, max_weight)?;
                    if record.rows > 0 {
                        note_row(path.last().text, &batch.rows);
                    }
                    *max_weight += self.note_record(reader, Some(branch), path, since, batch);
                    decoded += record;
                    Ok(())
                })?;
                self.evidence.note(&reader.plan, (&branch.each, Some(at)), &path);
                self.has_missed |= std::mem::take(&mut path.has_missed);
                self.has_arrived |= std::mem::take(&mut path.has_arrived);
            }
            self.branches[at] = Some((values, is_wanted));
        }
        Ok(decoded)
    }
}

impl RowReader {
    /// Adds the record at the end of `path` to the batch, without checking whether it is a repeat. A record that only
    /// contains the records of branches is not counted.
    pub(super) fn add_element(
        &self,
        branch: Option<&Branch>,
        values: &EnclosingValues,
        path: &Path<'_, '_>,
        batch: &mut Batch,
        max_weight: &mut usize,
    ) -> Result<Decoded, Stop> {
        if !values.is_wanted() {
            return Ok(Decoded::FILTERED);
        }
        let (text, index) = (path.last().text, Some(path.last().index));
        let content = self.read_for(branch, text, Some(&values.rows), &mut batch.rows, *max_weight).content;
        if batch.rows.weight() > *max_weight {
            return Err(Stop::TooHeavy);
        }
        let decoded = match content {
            Content::Row | Content::NullRow => {
                batch.rows.keep_original(text, index);
                *max_weight += text.len();
                return Ok(Decoded { rows: 1, ..Decoded::default() });
            }
            Content::Enclosing => Decoded::default(),
            Content::Filtered => Decoded::FILTERED,
            Content::Invalid(error) => {
                let rejected = Rejected::valid(error, text.as_bytes()).at_index(index);
                *max_weight = max_weight.saturating_sub(rejected.weight());
                batch.rejected.push(rejected);
                Decoded::REJECTED
            }
        };
        batch.rows.pop();
        Ok(decoded)
    }
}
