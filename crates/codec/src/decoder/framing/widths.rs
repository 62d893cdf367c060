//! Tells the records of a CSV feed from the lines of a quoted value, by their number of fields.

use super::dialect::CsvDialect;

/// Number of lines at the start of a connection whose fields are counted. Counting every line would slow the feed down.
const FIRST_SAMPLED_LINES: u64 = 100;
/// After those lines, one line in this many is counted, because a feed may add a field at any time.
const SAMPLE_INTERVAL_LINES: u64 = 16;

/// The numbers of fields that the records of one connection have had.
#[derive(Debug, Default)]
pub(super) struct RecordWidths {
    /// The lowest and the highest number. A line with one field does not count, because it may be a title or a
    /// heartbeat.
    range: Option<(usize, usize)>,
    lines: u64,
}

impl RecordWidths {
    /// Notes a line that is not part of a longer record.
    #[inline]
    pub(super) fn sample(&mut self, line: &[u8], dialect: &CsvDialect) {
        if line.is_empty() {
            return;
        }
        self.lines += 1;
        if (self.lines <= FIRST_SAMPLED_LINES || self.lines.is_multiple_of(SAMPLE_INTERVAL_LINES))
            && !dialect.ignores(line)
            && let width @ 2.. = dialect.count_fields(line)
        {
            let (lowest, highest) = self.range.unwrap_or((width, width));
            self.range = Some((lowest.min(width), highest.max(width)));
        }
    }

    /// True if `line` has as many fields as a record.
    pub(super) fn fits(&self, line: &[u8], dialect: &CsvDialect) -> bool {
        let width = dialect.count_fields(line);
        match self.range {
            Some((lowest, highest)) => (lowest..=highest).contains(&width) || width == dialect.named_fields,
            None => width >= dialect.named_fields,
        }
    }
}
