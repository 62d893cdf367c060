//! What the sinks share about Tenure's own tables: their columns, their queries, and how their rows are read.

pub(crate) mod gaps;
pub(crate) mod rejected;

use tenure_document::{id::FlowId, token::Token};
use tenure_flow_rules::gap::SinkTime;

/// A row of a query on one of Tenure's tables. Each method returns `None` for NULL, and for a value of another type.
pub(crate) trait OwnRow {
    fn bytes_at(&self, column: usize) -> Option<&[u8]>;

    fn integer_at(&self, column: usize) -> Option<i64>;

    fn text_at(&self, column: usize) -> Option<String> {
        self.bytes_at(column).map(|bytes| String::from_utf8_lossy(bytes).into_owned())
    }

    /// Reads a time that the query has selected with its database's [`SelectTime`].
    fn time_at(&self, column: usize) -> Option<SinkTime> {
        self.integer_at(column)
    }

    fn flag_at(&self, column: usize) -> Option<bool> {
        self.integer_at(column).map(|number| number != 0)
    }

    fn flow_at(&self, column: usize) -> Option<FlowId> {
        FlowId::new(&self.text_at(column)?).ok()
    }

    /// Reads the three columns of a fencing token.
    fn token_at(&self, first: usize) -> Option<Token> {
        let [lineage, epoch, attempt] = [0, 1, 2].map(|offset| self.integer_at(first + offset));
        Some(Token { lineage: lineage? as u64, epoch: epoch? as u64, attempt: attempt? as u32 })
    }
}

/// Returns the expression with which a query selects a column that holds a time.
pub(crate) type SelectTime = fn(&str) -> String;

/// Converts a number to a `bigint`. A number that is too large becomes the largest `bigint`.
pub(crate) fn saturated(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
