//! Limits the space that one flow's rejected records take in a database.
//!
//! Identical records share one row, which counts them. A batch replaces that row instead of updating it, so the row
//! stays among the flow's newest. If the flow still has too many records or bytes, the batch deletes the oldest ones.

use std::{
    borrow::Cow,
    collections::{HashMap, VecDeque, hash_map::Entry},
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use parking_lot::Mutex;
use tenure_codec::record::{MAX_REJECTED_BYTES_PER_FLOW, MAX_REJECTED_PER_FLOW, Rejected, RejectedId, StoredDetails};
use tenure_connector::{
    committer::{Member, RejectedRow, Submission},
    sink::archive::StoredRejected,
};
use tenure_document::{id::FlowId, token::Token};

use crate::{
    cleanup::Cleanup,
    load::{Load, OwnLoad},
    own_tables::{OwnRow, rejected::details_size},
};

/// A flow's oldest records are deleted after it has stored this many records or bytes, because finding them takes long.
const RECORDS_PER_CLEANUP: usize = 1_000;
const BYTES_PER_CLEANUP: usize = 16 * 1024 * 1024;
/// Limits how long a cleanup delays its transaction. Release 0.4.0 may have stored far more bytes than a flow may have.
pub(crate) const MAX_CLEANUP_BYTES: usize = 8 * BYTES_PER_CLEANUP;
/// Number of a flow's latest distinct records for which a repeat is recognised.
const MAX_RECENT_RECORDS: usize = 1_024;

/// What this process knows about the rejected records of each flow in one database.
#[derive(Default)]
pub(crate) struct RejectedHistory(Mutex<HashMap<FlowId, FlowHistory>>);

struct FlowHistory {
    /// The hashes of the latest records, oldest first, each with the low bits of the number of the first batch that had
    /// the record. A match only shows that a query is worthwhile.
    recent: VecDeque<(u32, u32)>,
    /// The records and bytes that were added since the last cleanup.
    added: (usize, usize),
}

/// The rejected records that one attempt to commit stores for one flow.
pub(crate) struct RejectedWrite<'m, T> {
    pub(crate) submission: &'m Submission<Load<T>>,
    pub(crate) records: Vec<Rejected>,
    /// The stored rows that the attempt deletes first: those that it replays, and those that `records` include.
    pub(crate) replaced: Vec<RejectedId>,
    /// The indexes of the records that may be stored already. Pass the result of each search to [`Self::include`].
    pub(crate) seen_before: Vec<usize>,
    pub(crate) cleanup: Option<Cleanup>,
}

impl RejectedHistory {
    /// Collects a member's rejected records, including the rows that the transaction has `found`. A table of release
    /// 0.3.0 cannot count records, so `can_count` is false for it.
    pub(crate) fn prepare<'m, T: OwnLoad>(
        &self,
        member: &'m Member<Load<T>>,
        found: &[RejectedRow],
        can_count: bool,
    ) -> RejectedWrite<'m, T> {
        let (submission, load) = (&*member.submission, &member.submission.load);
        let rows = member.rejected_rows.iter().chain(found).map(|row| load.rejected_record(row));
        let (records, hashes) = merged(load.batch.rejected.iter().cloned().chain(rows), can_count);
        let replaced = load.batch.replayed.to_vec();
        let mut write = RejectedWrite { submission, records, replaced, seen_before: Vec::new(), cleanup: None };
        if write.records.is_empty() {
            return write;
        }
        let mut all = self.0.lock();
        // It is unknown how many records a flow has when this process first sees it.
        let unknown = || FlowHistory { recent: VecDeque::new(), added: (0, BYTES_PER_CLEANUP) };
        let FlowHistory { recent, added } = all.entry(submission.flow.clone()).or_insert_with(unknown);
        for &(index, hash) in &hashes[hashes.len().saturating_sub(MAX_RECENT_RECORDS)..] {
            let (known, seq) = (recent.iter().rposition(|(known, _)| *known == hash), submission.seq as u32);
            let (_, first_seq) = known.and_then(|at| recent.remove(at)).unwrap_or((hash, seq));
            // An earlier attempt of the same batch has stored nothing, and a search without a result reads every row.
            write.seen_before.extend((first_seq != seq).then_some(index));
            if recent.len() == MAX_RECENT_RECORDS {
                recent.pop_front();
            }
            recent.push_back((hash, first_seq));
        }
        write.cleanup = *load.cleanup.get_or_init(|| {
            let (records, bytes) = added;
            *records += write.records.len();
            *bytes += write.records.iter().map(Rejected::weight).sum::<usize>();
            if *bytes >= BYTES_PER_CLEANUP {
                (*records, *bytes) = (0, 0);
                return Some(Cleanup::NumberAndSize);
            }
            (*records >= RECORDS_PER_CLEANUP).then(|| {
                *records = 0;
                Cleanup::Number
            })
        });
        write
    }
}

/// Merges identical records if `can_count` is true. Also returns the index and the hash of each that can have repeats.
fn merged(records: impl Iterator<Item = Rejected>, can_count: bool) -> (Vec<Rejected>, Vec<(usize, u32)>) {
    let (mut all, mut places, mut hashes) = (Vec::<Rejected>::new(), HashMap::new(), Vec::new());
    for record in records {
        if can_count && record.kept_token().is_none() {
            let hash = hash_of(&record);
            match places.entry(hash) {
                Entry::Occupied(place) if add_if_identical(&mut all[*place.get()], &record) => continue,
                Entry::Occupied(_) => (),
                Entry::Vacant(place) => hashes.push((*place.insert(all.len()), hash as u32)),
            }
        }
        all.push(record);
    }
    (all, hashes)
}

fn uncounted(record: &Rejected) -> Cow<'_, Rejected> {
    let mut record = Cow::Borrowed(record);
    if record.count() > 1 {
        record.to_mut().set_count(1);
    }
    record
}

fn hash_of(record: &Rejected) -> u64 {
    let (mut hasher, record) = (DefaultHasher::new(), uncounted(record));
    let StoredDetails { original, context, .. } = record.details(usize::MAX);
    (&record.raw, &record.error, original, context).hash(&mut hasher);
    hasher.finish()
}

fn add_if_identical(record: &mut Rejected, other: &Rejected) -> bool {
    let is_identical = uncounted(record) == uncounted(other);
    if is_identical {
        record.set_count(record.count().saturating_add(other.count()));
    }
    is_identical
}

impl<T> RejectedWrite<'_, T> {
    pub(crate) fn flow(&self) -> &str {
        self.submission.flow.as_str()
    }

    pub(crate) fn token_of(&self, record: &Rejected) -> Token {
        record.kept_token().unwrap_or(self.submission.token)
    }

    /// Returns the IDs in [`Self::replaced`], for a database that numbers its rows.
    pub(crate) fn replaced_numbers(&self) -> Vec<i64> {
        self.replaced.iter().filter_map(|id| id.0.parse().ok()).collect()
    }

    /// Lets the record at `index` replace the newest stored one that has the same `raw`, if the two are identical.
    pub(crate) fn include(&mut self, index: usize, stored: Option<StoredRejected>) {
        // A replay may already have read a record of an earlier token.
        let is_free = |stored: &StoredRejected| {
            !self.submission.load.batch.is_during_replay || stored.token == self.submission.token
        };
        if let Some(stored) = stored.filter(is_free).filter(|stored| !self.replaced.contains(&stored.id))
            && add_if_identical(&mut self.records[index], &stored.record)
        {
            self.replaced.push(stored.id);
        }
    }

    /// Notes the number of records that the attempt's cleanup has deleted.
    pub(crate) fn note_deleted(&self, records: u64) {
        self.submission.load.retries.deleted.set_attempt(records);
    }
}

/// Returns the query for a flow's rows that exceed a limit. `flow` is an SQL expression. See [`read_excess`].
pub(crate) fn excess_query(flow: &str, cleanup: Cleanup, has_details: bool) -> String {
    let start =
        if has_details { format!("substr(context, 1, {})", StoredDetails::COUNT_BYTES) } else { "''".to_owned() };
    let rows = format!("tenure_rejected WHERE flow = {flow}");
    let too_many = format!(
        "SELECT id, {start} FROM {rows} AND id <= (
           SELECT id FROM {rows} ORDER BY id DESC LIMIT 1 OFFSET {MAX_REJECTED_PER_FLOW})"
    );
    if cleanup == Cleanup::Number {
        return too_many;
    }
    let size = format!("octet_length(raw) + octet_length(error) + {}", details_size(has_details, "octet_length"));
    let all_bytes = format!("(SELECT sum({size}) FROM {rows})");
    // The running total is slow, so it is computed only if the flow has too many bytes.
    format!(
        "{too_many} UNION SELECT id, head FROM (
           SELECT id, {start} AS head, sum({size}) OVER (ORDER BY id DESC ROWS UNBOUNDED PRECEDING) AS total
           FROM {rows} AND {all_bytes} > {MAX_REJECTED_BYTES_PER_FLOW}) AS newest
         WHERE total > {MAX_REJECTED_BYTES_PER_FLOW} AND total > {all_bytes} - {MAX_CLEANUP_BYTES}"
    )
}

/// Returns the ID of a row of [`excess_query`], and the number of records that it stands for.
pub(crate) fn read_excess(row: &impl OwnRow) -> Option<(i64, u64)> {
    Some((row.integer_at(0)?, StoredDetails::count_in(&row.text_at(1).unwrap_or_default())))
}
