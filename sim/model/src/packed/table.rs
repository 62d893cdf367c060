//! A PostgreSQL table at `READ COMMITTED`, with row versions and row locks.

/// Identifies an open transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum TransactionId {
    /// A query that takes no locks.
    Query,
    /// The claim with this index in the scope.
    Claim(u8),
    /// The write with this nonce.
    Write(u8),
    /// The fold or retirement with this index in the scope.
    Job(u8),
}

/// The reason why a statement did not complete. Such a statement has changed nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Interruption {
    /// The statement needs a lock that this transaction holds.
    Blocked(TransactionId),
    Failed(SqlError),
}

/// An error that rolls a transaction back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SqlError {
    /// A fence does not have the expected values.
    Fenced,
    /// The SQLSTATE `TN002`, which means that the node must start a new writer.
    WriterUnusable,
    DuplicateKey,
    Deadlock,
}

/// The rows, sorted by primary key.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Table<K, V>(Vec<Row<K, V>>);

/// The versions of a row. `None` is a row that is not inserted yet, or is deleted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Row<K, V> {
    key: K,
    committed: Option<V>,
    /// The transaction that has locked the row, and its version.
    uncommitted: Option<(TransactionId, Option<V>)>,
}

impl<K, V: Copy> Row<K, V> {
    fn visible_to(&self, reader: TransactionId) -> Option<V> {
        match self.uncommitted {
            Some((holder, version)) if holder == reader => version,
            _ => self.committed,
        }
    }

    fn wait(&self, me: TransactionId) -> Result<(), Interruption> {
        match self.uncommitted {
            Some((holder, _)) if holder != me => Err(Interruption::Blocked(holder)),
            _ => Ok(()),
        }
    }
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Table(Vec::new())
    }
}

impl<K: Copy + Ord, V: Copy> Table<K, V> {
    /// Creates a table with committed rows, which must be sorted.
    pub(super) fn with(rows: impl Iterator<Item = (K, V)>) -> Self {
        Table(rows.map(|(key, value)| Row { key, committed: Some(value), uncommitted: None }).collect())
    }

    /// Returns the rows in the snapshot of a statement that starts now.
    pub(super) fn scan(&self, reader: TransactionId) -> impl DoubleEndedIterator<Item = (K, V)> {
        self.0.iter().filter_map(move |row| Some((row.key, row.visible_to(reader)?)))
    }

    pub(super) fn get(&self, reader: TransactionId, key: K) -> Option<V> {
        self.0.iter().find(|row| row.key == key)?.visible_to(reader)
    }

    pub(super) fn insert(&mut self, me: TransactionId, key: K, value: V) -> Result<(), Interruption> {
        let uncommitted = Some((me, Some(value)));
        match self.0.binary_search_by_key(&key, |row| row.key) {
            Ok(at) => {
                self.0[at].wait(me)?;
                if self.0[at].visible_to(me).is_some() {
                    return Err(Interruption::Failed(SqlError::DuplicateKey));
                }
                self.0[at].uncommitted = uncommitted;
            }
            Err(at) => self.0.insert(at, Row { key, committed: None, uncommitted }),
        }
        Ok(())
    }

    /// Locks and replaces a row, unless it is missing or `change` returns `None`. Returns whether it was replaced.
    ///
    /// A row whose committed version does not match is skipped without a wait. A blocked statement runs again later,
    /// which is PostgreSQL's second check of the condition against the newest version.
    pub(super) fn update(
        &mut self,
        me: TransactionId,
        key: K,
        change: impl FnOnce(V) -> Option<V>,
    ) -> Result<bool, Interruption> {
        let Some(row) = self.0.iter_mut().find(|row| row.key == key) else { return Ok(false) };
        let Some(changed) = row.visible_to(me).and_then(change) else { return Ok(false) };
        row.wait(me)?;
        row.uncommitted = Some((me, Some(changed)));
        Ok(true)
    }

    /// Deletes and returns the matching rows, once none of them is locked.
    pub(super) fn delete(
        &mut self,
        me: TransactionId,
        matches: impl Fn(K, V) -> bool,
    ) -> Result<Vec<(K, V)>, Interruption> {
        let deleted: Vec<_> = self.scan(me).filter(|&(key, value)| matches(key, value)).collect();
        let is_deleted = |row: &Row<K, V>| deleted.iter().any(|(key, _)| *key == row.key);
        self.0.iter().filter(|row| is_deleted(row)).try_for_each(|row| row.wait(me))?;
        self.0.iter_mut().filter(|row| is_deleted(row)).for_each(|row| row.uncommitted = Some((me, None)));
        Ok(deleted)
    }

    /// Commits or rolls back a transaction's changes, and releases its row locks.
    pub(super) fn end(&mut self, me: TransactionId, commits: bool) {
        self.0.retain_mut(|row| {
            if let Some((_, version)) = row.uncommitted.take_if(|(holder, _)| *holder == me)
                && commits
            {
                row.committed = version;
            }
            row.committed.is_some() || row.uncommitted.is_some()
        });
    }
}
