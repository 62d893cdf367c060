//! Estimates how much of a transaction's duration is due to each table's rows. A flow uses this time to decide whether
//! to shrink its batches. Smaller batches would not reduce the costs that are per table, so those costs are left out.

use std::time::Duration;

use tenure_connector::committer::TABLE_ALLOWANCE_PERIOD;

use super::table::Layout;

/// How long the server may take to parse and start one statement, regardless of its number of rows.
const STATEMENT_ALLOWANCE_PERIOD: Duration = Duration::from_millis(3);

/// The timing of the statement that wrote one table's rows.
#[derive(Clone, Copy)]
pub(super) struct Statement {
    took: Duration,
    /// The part of `took` that may not depend on the number of rows.
    allowance: Duration,
}

impl Statement {
    /// `waited` is the time of the round trips that the statement did not share with other statements.
    pub(super) fn new(layout: &Layout, took: Duration, waited: Duration) -> Statement {
        let on_server = if layout.has_statement_cost { TABLE_ALLOWANCE_PERIOD } else { STATEMENT_ALLOWANCE_PERIOD };
        Statement { took, allowance: on_server + waited }
    }

    fn for_rows(self) -> Duration {
        self.took.saturating_sub(self.allowance)
    }

    /// Returns the time for which this statement's flows are responsible, in a transaction that consists of `all`.
    ///
    /// Every other statement counts too, but for no longer than this statement took. So if many tables are equally
    /// slow, all their flows shrink their batches. If only one table is slow, only its flows do.
    pub(super) fn share_of(self, all: &[Statement]) -> Duration {
        all.iter().map(|other| other.for_rows().min(self.for_rows())).sum::<Duration>().max(self.took)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the share of the first table in each group. A group is a number of tables, and the duration and the
    /// allowance of each of them in milliseconds.
    fn shares<const N: usize>(groups: [(usize, u64, u64); N]) -> [u128; N] {
        let statement = |(_, took, allowance)| Statement {
            took: Duration::from_millis(took),
            allowance: Duration::from_millis(allowance),
        };
        let all: Vec<Statement> = groups.iter().flat_map(|group| vec![statement(*group); group.0]).collect();
        groups.map(|group| statement(group).share_of(&all).as_millis())
    }

    #[test]
    fn the_estimated_write_time_covers_the_entire_transaction_if_all_tables_are_slow() {
        assert_eq!(shares([(50, 123, 3)]), [6000]);
    }

    #[test]
    fn one_slow_table_does_not_make_the_other_tables_appear_slow() {
        assert_eq!(shares([(1, 5003, 3), (99, 5, 3)]), [5198, 200]);
    }

    #[test]
    fn the_write_time_of_a_table_excludes_the_fixed_overhead_of_other_tables() {
        assert_eq!(shares([(199, 22, 23), (1, 80, 23)]), [22, 80]);
    }
}
