//! Decides which missing rows the rejected records explain.

use std::{collections::BTreeSet, mem};

use serde_json::Value;
use tenure_codec::record::{MAX_REJECTED_PER_FLOW, StoredDetails};

use super::number_set::NumberSet;
use crate::target::Sequence;

/// If a flow has at least this number of records in `tenure_rejected`, its older records may have been deleted. Release
/// 0.1.0 kept only this number of rejected records per flow.
const PRUNING_THRESHOLD: i64 = 1_000;
/// Limits the memory for [`RejectedRecords::mentioned`]. Further records count as truncated.
const MAX_MENTIONED_NUMBERS: usize = 1_000_000;

/// A flow's records in `tenure_rejected`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RejectedRecords {
    /// The number of records. The oldest ones may already have been deleted.
    pub count: i64,
    /// The number of entries that record a loss at a broker. They are included in `count`.
    pub losses: i64,
    /// The number of further records that were identical to one of those in `count`.
    pub repeats: i64,
    /// The sequence numbers of the records that can be parsed.
    pub(super) numbers: Vec<i64>,
    /// All integers in the text of the other records. Any of them may be a sequence number.
    pub(super) mentioned: BTreeSet<i64>,
    /// The number of truncated records, whose sequence number may be in the part that was not kept.
    pub(super) cut: i64,
}

impl RejectedRecords {
    /// Creates the counts of a flow whose records have not been read.
    pub fn counted(count: i64, losses: i64) -> RejectedRecords {
        RejectedRecords { count, losses, ..RejectedRecords::default() }
    }

    /// Counts the repeats of a record whose stored `context` starts like this.
    pub fn add_repeats(&mut self, context: &str) {
        self.repeats = self.repeats.saturating_add_unsigned(StoredDetails::count_in(context) - 1);
    }

    /// Looks for the sequence number of one record. `raw` is either the original record, or the rejected row as a JSON
    /// object keyed by column name. `length` is the record's length before any truncation.
    pub fn read(&mut self, raw: &[u8], length: i64, sequence: &Sequence) {
        if let Some(number) = sequence_number(raw, sequence) {
            self.numbers.push(number);
            return;
        }
        let has_room = self.mentioned.len() < MAX_MENTIONED_NUMBERS;
        self.cut += i64::from(!has_room || length > raw.len() as i64);
        if has_room {
            // A decimal point does not end a word, so that `1.5` mentions neither 1 nor 5.
            let words = raw.split(|byte| !byte.is_ascii_digit() && *byte != b'.');
            let integer = |word: &[u8]| str::from_utf8(word).ok()?.trim_matches('.').parse::<i64>().ok();
            self.mentioned.extend(words.filter_map(integer));
        }
    }

    /// Removes the numbers of rejected records from `missing`, and returns them.
    pub(super) fn take_explained(&self, missing: &mut NumberSet) -> NumberSet {
        missing.remove(&self.numbers.iter().map(|n| (*n, *n)).collect())
    }

    /// Removes the numbers whose records may have been rejected from `missing`, and returns them. Such a number occurs
    /// in a record that cannot be parsed, or may belong to a record that was truncated or deleted. A complete record
    /// without a number, such as an upstream's error message, accounts for nothing.
    pub(super) fn take_possible(&self, missing: &mut NumberSet) -> NumberSet {
        let deleted = match self.numbers.iter().min() {
            Some(oldest) => (self.count >= PRUNING_THRESHOLD).then_some((i64::MIN, *oldest)),
            None => (self.count >= MAX_REJECTED_PER_FLOW as i64).then_some((i64::MIN, i64::MAX)),
        };
        let mut possible = missing.remove(&self.mentioned.iter().map(|n| (*n, *n)).chain(deleted).collect());
        if missing.count() <= self.cut {
            possible.insert(&mem::take(missing));
        }
        possible
    }

    /// Returns whether the record at `position` may be among the rejected records.
    pub(super) fn may_hold(&self, position: i64) -> bool {
        self.cut > 0 || self.numbers.contains(&position) || self.mentioned.contains(&position)
    }

    /// Returns true if it is possible that all of the flow's records were rejected. That requires at least one rejected
    /// record per committed batch. `batches` is the number of committed batches.
    pub(super) fn may_be_all(&self, batches: i64) -> bool {
        self.count > 0 && self.count.saturating_add(self.repeats) >= batches.min(PRUNING_THRESHOLD)
    }
}

fn sequence_number(raw: &[u8], sequence: &Sequence) -> Option<i64> {
    let json: Value = serde_json::from_slice(raw).ok()?;
    let found = json.get(&sequence.column).or_else(|| json.pointer(sequence.pointer.as_deref()?))?;
    found.as_i64().or_else(|| found.as_str()?.parse().ok())
}
