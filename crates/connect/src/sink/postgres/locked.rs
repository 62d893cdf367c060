//! The tables that a writer could not lock lately, so that their flows say why they store nothing.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tenure_core::{flow::supervisor::BACKOFF_MAX, moment::Moment};

/// A table that no write has tried for so long may be free again. It outlasts the longest pause between two attempts.
const REMEMBERED_FOR: Duration = BACKOFF_MAX.saturating_add(Duration::from_secs(5));

/// When each table, by its quoted name, was last found locked.
#[derive(Default)]
pub(super) struct LockedTables(Mutex<HashMap<Box<str>, Moment>>);

impl LockedTables {
    pub(super) fn note(&self, table: &str, now: Moment) {
        self.all().insert(table.into(), now);
    }

    /// Rows went into these tables.
    pub(super) fn release<'t>(&self, tables: impl Iterator<Item = &'t str>) {
        let mut all = self.all();
        tables.for_each(|table| _ = all.remove(table));
    }

    pub(super) fn contains(&self, table: &str, now: Moment) -> bool {
        self.all().get(table).is_some_and(|found| now.since(*found) < REMEMBERED_FOR)
    }

    fn all(&self) -> MutexGuard<'_, HashMap<Box<str>, Moment>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
