//! Tracks the tables that a writer recently failed to lock, so that their flows can report why no rows are being
//! stored.

use std::{collections::HashMap, time::Duration};

use parking_lot::{Mutex, MutexGuard};
use tenure_document::moment::Moment;
use tenure_flow_rules::supervisor::MAX_BACKOFF;

/// How long a table is reported as locked after a write last failed to lock it. This is longer than the maximum
/// backoff, so the report does not expire between two attempts.
const LOCKED_TTL: Duration = MAX_BACKOFF.saturating_add(Duration::from_secs(5));

/// The time at which each table was last found locked, by quoted table name.
#[derive(Default)]
pub(super) struct LockedTables(Mutex<HashMap<Box<str>, Moment>>);

impl LockedTables {
    pub(super) fn note(&self, table: &str, now: Moment) {
        self.all().insert(table.into(), now);
    }

    /// Marks these tables as no longer locked, after rows were written to them.
    pub(super) fn release<'t>(&self, tables: impl Iterator<Item = &'t str>) {
        let mut all = self.all();
        tables.for_each(|table| _ = all.remove(table));
    }

    pub(super) fn contains(&self, table: &str, now: Moment) -> bool {
        self.all().get(table).is_some_and(|found| now.since(*found) < LOCKED_TTL)
    }

    fn all(&self) -> MutexGuard<'_, HashMap<Box<str>, Moment>> {
        self.0.lock()
    }
}
