//! Counts the rows of a batch that `on_conflict: skip` or `newer_by` left out.

use parking_lot::Mutex;
use tenure_connector::committer::Nonce;

/// The number of skipped rows in each attempt to commit one batch. It is always 0 if the flow does not count them.
///
/// A writer notes the number before it commits, because the commit may get no response. Attempts can differ: if an
/// earlier attempt commits late, the retry skips all the rows that the earlier attempt has inserted.
#[derive(Debug)]
pub(crate) struct SkippedRows(Option<Box<Attempts>>);

#[derive(Debug, Default)]
struct Attempts(Mutex<Vec<(Nonce, u64)>>);

impl SkippedRows {
    pub(crate) fn new(is_counted: bool) -> SkippedRows {
        SkippedRows(is_counted.then(Box::default))
    }

    pub(crate) fn is_counted(&self) -> bool {
        self.0.is_some()
    }

    /// Sets the number for an attempt. It replaces an earlier number for the same nonce.
    pub(crate) fn note(&self, nonce: Nonce, rows: u64) {
        let Some(attempts) = &self.0 else { return };
        let mut attempts = attempts.0.lock();
        attempts.retain(|(attempt, _)| *attempt != nonce);
        attempts.extend((rows > 0).then_some((nonce, rows)));
    }

    pub(crate) fn of(&self, nonce: Nonce) -> u64 {
        let Some(attempts) = &self.0 else { return 0 };
        attempts.0.lock().iter().find(|(attempt, _)| *attempt == nonce).map_or(0, |(_, rows)| *rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_rows_are_counted_separately_for_each_write_attempt() {
        for (is_counted, expected) in [(true, [2, 5, 0, 0]), (false, [0; 4])] {
            let skipped = SkippedRows::new(is_counted);
            for (nonce, rows) in [(1, 2), (2, 5), (3, 4), (3, 0)] {
                skipped.note(Nonce(nonce), rows);
            }
            assert_eq!([1, 2, 3, 4].map(|nonce| skipped.of(Nonce(nonce))), expected);
        }
    }
}
