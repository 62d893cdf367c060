//! An in-memory journal table. It is the reference implementation of [`Driver`], used by tests and the simulator.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::{BoxFuture, ready};
use parking_lot::{Mutex, MutexGuard};

use crate::driver::{Driver, DriverError, If, JournalRow, MAX_BODY_BYTES, Page, Space};

/// Maximum number of rows in a page. It is small so that tests exercise paging.
const MAX_PAGE_ROWS: usize = 100;

/// All rows of a table. Cloning makes an independent copy.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemoryTable(BTreeMap<(Space, u64), (u64, Vec<u8>)>);

impl MemoryTable {
    /// See [`Driver::read`].
    pub fn read(&self, space: Space, from: u64) -> Page {
        let row = |((_, at), (tag, body)): (&(Space, u64), &(u64, Vec<u8>))| JournalRow {
            at: *at,
            tag: *tag,
            body: body.clone(),
        };
        let rows: Vec<JournalRow> =
            self.0.range((space, from)..=(space, u64::MAX)).take(MAX_PAGE_ROWS).map(row).collect();
        Page { more: rows.len() == MAX_PAGE_ROWS, rows }
    }

    /// See [`Driver::put`].
    ///
    /// # Panics
    /// Panics if the row's body exceeds the size that real databases accept.
    pub fn put(&mut self, space: Space, row: JournalRow, condition: If) -> bool {
        assert!(row.body.len() <= MAX_BODY_BYTES, "a row of {} bytes exceeds the size limit", row.body.len());
        let holds = match condition {
            If::Absent => self.tag(space, row.at).is_none(),
            If::After(tag) => {
                let before = row.at.checked_sub(1).and_then(|at| self.tag(space, at));
                self.tag(space, row.at).is_none() && before == Some(tag)
            }
            If::Tagged(tag) => self.tag(space, row.at) == Some(tag),
        };
        if holds {
            self.0.insert((space, row.at), (row.tag, row.body));
        }
        holds
    }

    /// See [`Driver::remove`].
    pub fn remove(&mut self, space: Space, at: u64, tag: u64) -> bool {
        let there = self.tag(space, at) == Some(tag);
        if there {
            self.0.remove(&(space, at));
        }
        there
    }

    /// See [`Driver::trim`].
    pub fn trim(&mut self, space: Space, below: u64) {
        self.0.retain(|(of, at), _| *of != space || *at >= below);
    }

    fn tag(&self, space: Space, at: u64) -> Option<u64> {
        self.0.get(&(space, at)).map(|(tag, _)| *tag)
    }
}

/// An in-memory table shared by several servers in one process.
#[derive(Clone, Debug, Default)]
pub struct SharedTable(Arc<Mutex<MemoryTable>>);

impl SharedTable {
    /// Locks the table and returns its rows.
    pub fn rows(&self) -> MutexGuard<'_, MemoryTable> {
        self.0.lock()
    }
}

impl Driver for SharedTable {
    fn read(&self, space: Space, from: u64) -> BoxFuture<'_, Result<Page, DriverError>> {
        Box::pin(ready(Ok(self.rows().read(space, from))))
    }

    fn put(&self, space: Space, row: JournalRow, condition: If) -> BoxFuture<'_, Result<bool, DriverError>> {
        Box::pin(ready(Ok(self.rows().put(space, row, condition))))
    }

    fn remove(&self, space: Space, at: u64, tag: u64) -> BoxFuture<'_, Result<bool, DriverError>> {
        Box::pin(ready(Ok(self.rows().remove(space, at, tag))))
    }

    fn trim(&self, space: Space, below: u64) -> BoxFuture<'_, Result<(), DriverError>> {
        self.rows().trim(space, below);
        Box::pin(ready(Ok(())))
    }
}
