//! Counts each flow's consecutive rejected rows since the last row that its table accepted.
//!
//! The count is kept when a flow restarts. Otherwise a flow that failed because of too many rejected rows would skip
//! the same number of rows again after every restart.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use parking_lot::{Mutex, MutexGuard};
use tenure_connector::{committer::too_many_rejected, sink::Written};
use tenure_document::id::FlowId;

/// The number of consecutive rejected rows per flow. Each node has one such map, which contains only the flows whose
/// rows are currently being rejected.
#[derive(Clone, Default, Debug)]
pub(crate) struct RejectionStreaks(Arc<Streaks>);

#[derive(Default, Debug)]
struct Streaks {
    of_flows: Mutex<HashMap<FlowId, u32>>,
    /// For a flow with routes, the number for each of its tables.
    of_routes: Mutex<HashMap<FlowId, TableStreaks>>,
}

/// The numbers that are not zero, by the table's name.
type TableStreaks = BTreeMap<Box<str>, u32>;

impl RejectionStreaks {
    fn counts(&self) -> MutexGuard<'_, HashMap<FlowId, u32>> {
        // A panic while the lock was held cannot have left this map of counters inconsistent.
        self.0.of_flows.lock()
    }

    /// Returns the flow's current number of consecutive rejected rows.
    pub(crate) fn of(&self, flow: &FlowId) -> u32 {
        self.counts().get(flow).copied().unwrap_or(0)
    }

    /// Updates the flow's count of consecutive rejected rows after a batch with `rows` rows. A row that was skipped as
    /// a repeat ends the streak, as a stored row does. `unreadable` is the number of the batch's records that were
    /// rejected before they reached the table. Those records are not counted.
    pub(crate) fn note(&self, flow: &FlowId, written: &Written, rows: u64, unreadable: u64) {
        let Written::Committed { rejected, .. } = written else { return };
        let refused = rejected.saturating_sub(unreadable);
        if rows > refused {
            // The map is almost always empty, and checking that is cheaper than hashing the flow's ID.
            let mut counts = self.counts();
            if !counts.is_empty() {
                counts.remove(flow);
            }
        } else if refused > 0 {
            let refused = u32::try_from(refused).unwrap_or(u32::MAX);
            let mut counts = self.counts();
            let count = counts.entry(flow.clone()).or_default();
            *count = count.saturating_add(refused);
        }
    }
}

/// Counts the consecutive rejected rows for each table of one flow. The flow's own count would be reset by the rows of
/// its other tables, so one table could reject all of its rows without end.
#[derive(Debug)]
pub(crate) struct RouteStreaks {
    node: RejectionStreaks,
    flow: FlowId,
    /// The counts that apply if the latest attempt to commit succeeds.
    attempted: Mutex<TableStreaks>,
}

impl RouteStreaks {
    pub(crate) fn new(node: RejectionStreaks, flow: FlowId) -> RouteStreaks {
        RouteStreaks { node, flow, attempted: Mutex::default() }
    }

    /// Notes an attempt to commit a batch. `count` returns how many rows are accepted and rejected for the table with an
    /// index. Fails with the index of a table that has reached the limit, and its count.
    pub(crate) fn attempt<'t>(
        &self,
        tables: impl Iterator<Item = &'t str>,
        has_rejected: bool,
        count: impl Fn(usize) -> (usize, usize),
    ) -> Result<(), (usize, usize)> {
        let before = self.node.0.of_routes.lock().get(&self.flow).cloned().unwrap_or_default();
        let mut after = TableStreaks::new();
        for (index, table) in tables.enumerate().filter(|(_, table)| has_rejected || before.contains_key(*table)) {
            let (streak, (accepted, rejected)) = (before.get(table).copied().unwrap_or(0), count(index));
            let total = streak as usize + rejected;
            if too_many_rejected(streak, accepted, rejected) {
                return Err((index, total));
            }
            after.extend((accepted == 0 && total > 0).then(|| (table.into(), total as u32)));
        }
        *self.attempted.lock() = after;
        Ok(())
    }

    /// Notes that the latest attempt has succeeded.
    pub(crate) fn committed(&self) {
        let (streaks, mut all) = (std::mem::take(&mut *self.attempted.lock()), self.node.0.of_routes.lock());
        if streaks.is_empty() {
            all.remove(&self.flow);
        } else {
            all.insert(self.flow.clone(), streaks);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_row_resets_the_count_of_consecutive_rejections() {
        let (rejections, flow) = (RejectionStreaks::default(), FlowId::new("f").unwrap());
        let committed = |rows, rejected| Written::Committed { rows, rejected };
        rejections.note(&flow, &committed(0, 3), 3, 0);
        rejections.note(&flow, &committed(0, 4), 2, 2);
        assert_eq!(rejections.of(&flow), 5);
        rejections.note(&flow, &committed(0, 1), 0, 1);
        assert_eq!(rejections.of(&flow), 5, "records that could not be parsed do not count against the table");
        rejections.note(&flow, &committed(1, 9), 10, 0);
        assert_eq!(rejections.of(&flow), 0);
    }

    #[test]
    fn a_skipped_row_resets_the_count_of_consecutive_rejections() {
        let (rejections, flow) = (RejectionStreaks::default(), FlowId::new("f").unwrap());
        let written = Written::Committed { rows: 0, rejected: 3 };
        rejections.note(&flow, &written, 3, 0);
        rejections.note(&flow, &written, 4, 0);
        assert_eq!(rejections.of(&flow), 0);
    }
}
