//! The table `tenure_usage`, which counts what each flow stores.
//!
//! Each transaction appends one row with the amounts of all its flows, so the counts are exact whatever happens to a
//! node, and no row is updated for each flow. A writer occasionally *folds* the rows of each day into one.
//!
//! The column `counts` has a line for each flow: the number of leading bytes that its ID shares with the previous ID,
//! the rest of the ID, the records and the bytes. Spaces separate them.

use core::fmt::NumBuffer;
use std::time::Duration;

use parking_lot::Mutex;
use tenure_connector::{
    committer::{Member, Nonce, Payload as _, RejectedRow},
    sink::archive::{DailyUsage, StoredAmount},
    world::World,
};
use tenure_document::moment::Moment;
use time::UtcDateTime;

use crate::{
    load::{Load, OwnLoad},
    own_tables::OwnRow,
};

/// Query for the rows that a fold replaces. The limit keeps a fold short.
pub(crate) const SELECT_UNFOLDED: &str = "SELECT day, counts, id FROM tenure_usage
    WHERE day IN (SELECT day FROM tenure_usage GROUP BY day HAVING count(*) > 1) LIMIT 5000";
/// Minimum number of transactions between two folds.
pub(crate) const MIN_FOLD_COMMITS: u32 = 256;
/// Minimum time between two folds, and between two checks of a table that cannot be used.
const MIN_UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time for a fold or a check. The writer takes no batch meanwhile.
pub(crate) const UPKEEP_TIMEOUT: Duration = Duration::from_secs(3);

/// Decides whether the transactions of one database are counted, and when its table needs work.
#[derive(Default)]
pub(crate) struct UsageLog(Mutex<LogState>);

#[derive(Default)]
struct LogState {
    is_available: bool,
    /// The number of transactions since the last upkeep, and the time of that upkeep.
    commits: u32,
    upkeep_at: Moment,
}

/// Work on the table that a writer does between two transactions.
pub(crate) enum Upkeep {
    /// Create the table if it is missing, and check the privileges.
    Check,
    Fold,
}

impl UsageLog {
    /// True if the table could be used at the last check. Flows also run without it.
    pub(crate) fn is_available(&self) -> bool {
        self.0.lock().is_available
    }

    pub(crate) fn set_available(&self, is_available: bool) {
        self.0.lock().is_available = is_available;
    }

    /// Notes a committed transaction, and returns the work that is now due.
    pub(crate) fn committed(&self, now: Moment) -> Option<Upkeep> {
        let mut state = self.0.lock();
        state.commits = state.commits.saturating_add(1);
        let is_needed = !state.is_available || state.commits >= MIN_FOLD_COMMITS;
        (is_needed && now.since(state.upkeep_at) >= MIN_UPKEEP_INTERVAL).then(|| {
            (state.commits, state.upkeep_at) = (0, now);
            if state.is_available { Upkeep::Fold } else { Upkeep::Check }
        })
    }
}

/// The value of the column `counts`.
#[derive(Default)]
pub(crate) struct Counts<'f> {
    text: String,
    previous: &'f str,
}

impl<'f> Counts<'f> {
    /// Adds the rows that the attempt `nonce` has stored for a flow. `refused` are those that the writer has left out.
    pub(crate) fn add<T: OwnLoad>(&mut self, member: &'f Member<Load<T>>, refused: &[RejectedRow], nonce: Nonce) {
        let (load, ranges) = (&member.submission.load, || member.rows.iter().cloned());
        let sent = (ranges().map(|range| range.len()).sum::<usize>() - refused.len()) as u64;
        let bytes = ranges().map(|range| load.batch.rows.value_bytes(range)).sum::<u64>()
            - refused.iter().map(|it| load.batch.rows.value_bytes(it.row..it.row + 1)).sum::<u64>();
        // A database does not report which rows it has skipped, so these count with the mean length.
        if let stored @ 1.. = sent.saturating_sub(load.skipped(nonce)) {
            self.push(member.submission.flow.as_str(), StoredAmount(stored, bytes * stored / sent));
        }
    }

    fn push(&mut self, flow: &'f str, StoredAmount(records, bytes): StoredAmount) {
        // A flow's ID is ASCII.
        let shared = flow.bytes().zip(self.previous.bytes()).take_while(|(one, other)| one == other).count();
        let (text, digits) = (&mut self.text, &mut NumBuffer::new());
        text.extend([(shared as u64).format_into(digits), " ", &flow[shared..], " "]);
        text.extend([records.format_into(digits), " "]);
        text.extend([bytes.format_into(digits), "\n"]);
        self.previous = flow;
    }

    /// Returns `None` if nothing was stored.
    pub(crate) fn finish(self) -> Option<String> {
        Some(self.text).filter(|text| !text.is_empty())
    }
}

/// Returns the current UTC date on this node's clock.
pub(crate) fn today(world: &dyn World) -> String {
    UtcDateTime::from_unix_timestamp(world.unix_micros() / 1_000_000)
        .unwrap_or(UtcDateTime::UNIX_EPOCH)
        .date()
        .to_string()
}

/// Adds a row that starts with `day` and `counts`. Returns `None` if the row is malformed.
pub(crate) fn add_row(usage: &mut DailyUsage, row: &impl OwnRow) -> Option<()> {
    add_counts(usage, row.text_at(0)?, std::str::from_utf8(row.bytes_at(1)?).ok()?)
}

fn add_counts(usage: &mut DailyUsage, day: String, counts: &str) -> Option<()> {
    let (flows, mut flow) = (usage.entry(day).or_default(), String::new());
    for line in counts.lines() {
        let mut fields = line.split(' ');
        let (shared, rest) = (fields.next()?.parse().ok()?, fields.next().filter(|rest| rest.is_ascii())?);
        let amount = StoredAmount(fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        flow.truncate(shared);
        flow.push_str(rest);
        match flows.get_mut(&flow) {
            Some(sum) => *sum += amount,
            None => drop(flows.insert(flow.clone(), amount)),
        }
    }
    Some(())
}

/// Sums up rows that start with `day` and `counts`.
pub(crate) fn sum<'r, R: OwnRow + 'r>(rows: impl IntoIterator<Item = &'r R>) -> Option<DailyUsage> {
    let mut usage = DailyUsage::new();
    rows.into_iter().try_for_each(|row| add_row(&mut usage, row))?;
    Some(usage)
}

/// The error for a table whose rows cannot be summed up.
pub(crate) const MALFORMED: &str = "tenure_usage has a row that Tenure has not written; delete that row";

/// Returns `day` and `counts` of one row for each day.
pub(crate) fn folded(usage: &DailyUsage) -> impl Iterator<Item = (&str, String)> {
    usage.iter().filter_map(|(day, flows)| {
        let mut counts = Counts::default();
        flows.iter().for_each(|(flow, amount)| counts.push(flow, *amount));
        Some((day.as_str(), counts.finish()?))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_fold_keeps_the_sum_of_each_flow(lines in prop::collection::vec(("[ab.]{1,4}", 1..9_u64, 0..99_u64), 0..30)) {
            let (mut counts, mut expected) = (Counts::default(), DailyUsage::from([("d".to_owned(), Default::default())]));
            for (flow, records, bytes) in &lines {
                counts.push(flow, StoredAmount(*records, *bytes));
                *expected.entry("d".to_owned()).or_default().entry(flow.clone()).or_default() += StoredAmount(*records, *bytes);
            }
            let folded = folded(&expected).next().map(|(_, counts)| counts);
            for text in [counts.finish(), folded] {
                let mut usage = DailyUsage::new();
                add_counts(&mut usage, "d".to_owned(), &text.unwrap_or_default()).unwrap();
                prop_assert_eq!(&usage, &expected);
            }
        }
    }
}
