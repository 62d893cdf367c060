//! The records that the paced feeds send, and the check that they were stored exactly once.

use std::io::Write;

use serde_json::{Value, json};

/// The approximate size of a record whose `note` has no padding.
pub(crate) const MIN_RECORD_BYTES: usize = 100;

/// Returns the name of a feed, which is also the ID of the flow that reads the feed.
pub(crate) fn name(feed: usize) -> String {
    format!("f{feed:06}")
}

/// Returns the number of the feed with the given name.
pub(crate) fn number(name: &str) -> Option<usize> {
    name.strip_prefix('f')?.parse().ok()
}

/// Returns the `columns` of an SQL sink.
pub(crate) fn columns() -> Value {
    let column = |field: &str, kind: &str| json!({ "at": format!("/{field}"), "type": kind });
    json!({
        "feed": column("feed", "text"),
        "seq": column("seq", "bigint"),
        "at": column("at", "timestamptz"),
        "price": column("price", "numeric"),
        "size": column("size", "bigint"),
        "note": column("note", "text"),
    })
}

/// One record. Its content depends only on its feed, sequence number and size.
pub(crate) struct Record {
    pub(crate) feed: String,
    /// The position of the record in its feed, starting at 1.
    pub(crate) seq: i64,
    pub(crate) at: String,
    pub(crate) price: f64,
    pub(crate) size: i64,
    pub(crate) note: String,
}

impl Record {
    /// Creates a record whose JSON has about `bytes` bytes.
    pub(crate) fn new(feed: usize, seq: u64, bytes: usize) -> Record {
        let mixed = feed as u64 * 7_919 + seq * 104_729;
        Record {
            feed: name(feed),
            seq: seq.cast_signed(),
            at: format!("2026-01-31T12:{:02}:{:02}.{:06}Z", seq / 60 % 60, seq % 60, mixed % 1_000_000),
            price: (6_400_000 + mixed % 100_000) as f64 / 100.0,
            size: (mixed % 500 + 1).cast_signed(),
            note: "buy".to_owned() + &".".repeat(bytes - MIN_RECORD_BYTES),
        }
    }

    /// Appends the record as JSON, without a line break.
    pub(crate) fn write_json(&self, out: &mut Vec<u8>) {
        let Record { feed, seq, at, price, size, note } = self;
        write!(out, r#"{{"feed":"{feed}","seq":{seq},"at":"{at}","price":{price},"size":{size},"note":"{note}"}}"#)
            .expect("writing to memory succeeds");
    }
}

/// A summary of a set of rows. A lost row or a doubled row changes at least one of the fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Tally {
    pub(crate) rows: u64,
    /// Number of distinct pairs of feed and sequence number.
    pub(crate) distinct: u64,
    pub(crate) seq_sum: u64,
}

impl Tally {
    /// Returns the tally of the first `total` records of `feeds` feeds that send in turn.
    pub(crate) fn of_first(total: u64, feeds: usize) -> Tally {
        let seq_sum = (0..total).map(|index| index / feeds as u64 + 1).sum();
        Tally { rows: total, distinct: total, seq_sum }
    }

    /// Returns the SQL query that computes the three fields for `rows`, which is a table or a subquery.
    pub(crate) fn query(rows: &str) -> String {
        format!(
            "SELECT cast(coalesce(sum(copies), 0) AS bigint), count(*), cast(coalesce(sum(seq * copies), 0) AS bigint) \
             FROM (SELECT seq, count(*) AS copies FROM {rows} AS stored GROUP BY feed, seq) AS counted"
        )
    }

    /// Converts the result of [`Tally::query`]. `column` returns the column with the given index.
    pub(crate) fn from_columns(column: impl Fn(usize) -> i64) -> Tally {
        let [rows, distinct, seq_sum] = [0, 1, 2].map(|index| column(index).cast_unsigned());
        Tally { rows, distinct, seq_sum }
    }
}
