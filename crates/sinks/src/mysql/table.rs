//! Creates tables, and derives the `INSERT` for a flow's rows from the table's current definition.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tenure_codec::record::Row;
use tenure_connector::{committer::Target, sink::ledger::Ledger};
use tenure_document::flow::spec::{MySqlSink, OnConflict};

use super::{
    column::StoredColumn,
    error::{ErrorClass, NO_SUCH_TABLE, PRIMARY_KEY_REQUIRED, SqlError},
    kind::{JsonNumbers, Kind, declared},
    pool::Pool,
    session::{Reply, Session},
    sql::{TABLE_OPTIONS, identifier, table_name},
};
use crate::{
    conflict_key::{TableKey, choose},
    convert::{is_null, round::with_rounded},
    repeat_key::{IndexFlaw, RepeatKey, UniqueIndex},
    wanted_table::{SqlDialect, WantedTable},
};

pub(super) static DIALECT: SqlDialect = SqlDialect {
    quote: identifier,
    column_type: declared,
    // A key has at most 768 characters of four bytes.
    key_text_type: |columns| Some(format!("varchar({})", (768 / columns).min(255))),
    record_type: None,
    ignores_case: true,
    add_column: "ADD COLUMN",
};

/// The column that a new table without a primary key gets if the server requires one. `SELECT *` does not show it.
const ROW_ID: &str = "tenure_row_id bigint unsigned NOT NULL AUTO_INCREMENT INVISIBLE PRIMARY KEY";

/// How often a flow checks whether another flow has found their table unlocked.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// More `AUTO_INCREMENT` values than all writers of a table use during one transaction.
const ID_MARGIN: i128 = 1 << 24;

/// What a flow document says about its table.
pub(super) struct Shape {
    /// Flows with the same target can share a statement.
    pub(super) target: Target,
    table: String,
    pub(super) columns: Vec<Box<str>>,
    /// The column definitions with which the table is created.
    definitions: String,
    pub(super) wanted: WantedTable,
    /// The `INSERT` up to its rows.
    pub(super) insert: String,
    empty_as_null: bool,
    layout: Mutex<Option<Arc<Layout>>>,
    /// Whether the table was locked at the last attempt to use it.
    pub(super) is_locked: AtomicBool,
    /// See [`Shape::report_creation`].
    is_new: AtomicBool,
    lock_test: tokio::sync::Mutex<()>,
}

/// What the server says about a flow's table.
pub(super) struct Layout {
    definition: String,
    json_numbers: JsonNumbers,
    pub(super) columns: Vec<StoredColumn>,
    /// The indexes of the columns that identify a row, if the flow needs them.
    pub(super) key: Vec<usize>,
    /// The highest value of the column that the server numbers, if there is one.
    max_id: Option<i128>,
    /// Whether the server has fewer than [`ID_MARGIN`] values left for that column.
    has_few_ids: AtomicBool,
    /// The clause that follows the rows of an `INSERT`.
    pub(super) on_duplicate: String,
}

/// Lets flows with the same table and columns share one [`Shape`].
#[derive(Default)]
pub(super) struct Shapes(Mutex<HashMap<ShapeKey, Arc<Shape>>>);

/// The target, the column definitions and `add_columns`.
type ShapeKey = (Target, String, bool);

impl Shapes {
    pub(super) fn of(&self, sink: &MySqlSink) -> Arc<Shape> {
        let shape = Arc::new(Shape::of(sink));
        let key = (Arc::clone(&shape.target), shape.definitions.clone(), sink.add_columns);
        let mut all = self.0.lock();
        all.get(&key).cloned().unwrap_or_else(|| {
            // A lock is remembered between a flow's attempts, so that it delays the other tables only once.
            all.retain(|_, shape| Arc::strong_count(shape) > 1 || shape.is_locked.load(Ordering::Relaxed));
            all.insert(key, Arc::clone(&shape));
            shape
        })
    }
}

impl Shape {
    fn of(sink: &MySqlSink) -> Shape {
        let wanted = WantedTable::of(sink, &DIALECT);
        let columns = wanted.column_names();
        let names = Vec::from_iter(columns.iter().map(|name| identifier(name))).join(", ");
        let conflicts = match sink.on_conflict {
            Some(OnConflict::Skip) => "; on_conflict: skip",
            Some(OnConflict::Update) => "; on_conflict: update",
            Some(OnConflict::Merge) => "; on_conflict: merge",
            None => "",
        };
        let empty = if sink.empty_as_null { "; empty_as_null" } else { "" };
        Shape {
            target: format!("table {} ({}{conflicts}{empty}{})", sink.table, columns.join(", "), wanted.options())
                .into(),
            table: sink.table.clone(),
            columns,
            definitions: wanted.definitions(),
            wanted,
            insert: format!("INSERT INTO {} ({names})", table_name(&sink.table)),
            empty_as_null: sink.empty_as_null,
            layout: Mutex::default(),
            is_locked: AtomicBool::new(false),
            is_new: AtomicBool::new(false),
            lock_test: tokio::sync::Mutex::default(),
        }
    }

    /// Adds the table's name to an error, for a flow with several tables. The server's messages often lack it.
    pub(super) fn locate(&self, error: &SqlError) -> SqlError {
        SqlError { message: format!("table {}: {}", self.table, error.message), ..*error }
    }

    /// Creates the table if it is missing, and checks that the flow can write to it.
    pub(super) async fn prepare(&self, pool: &Pool) -> Result<(), SqlError> {
        self.ensure(pool).await?;
        self.check(pool).await
    }

    async fn ensure(&self, pool: &Pool) -> Result<(), SqlError> {
        self.is_new.fetch_or(ensure(pool, &self.table, &self.definitions).await?, Ordering::Relaxed);
        Ok(())
    }

    /// Notifies the ledger if the table was created since the last call.
    pub(super) fn report_creation(&self, ledger: &Ledger) {
        if self.is_new.swap(false, Ordering::Relaxed) {
            ledger.note_created(&self.table);
        }
    }

    pub(super) async fn is_missing(&self, pool: &Pool) -> Result<bool, SqlError> {
        match pool.run(&[show_create(&self.table)]).await {
            Err(error) if error.code == NO_SUCH_TABLE => Ok(true),
            replies => replies.map(|_| false),
        }
    }

    /// Like [`Shape::prepare`], but does not wait for the table's lock, and therefore does not check the privileges.
    pub(super) async fn prepare_without_lock(&self, pool: &Pool) -> Result<(), SqlError> {
        self.ensure(pool).await?;
        self.read_layout(&pool.run(&self.describe()).await?, JsonNumbers::Nearest).map(drop)
    }

    /// Checks that the flow can write to the table, without changing anything.
    pub(super) async fn check(&self, pool: &Pool) -> Result<(), SqlError> {
        let layout = self.read_layout(&pool.run(&self.describe()).await?, JsonNumbers::Nearest)?;
        let result = pool.query(format!("{} {}", self.insert_nothing(), layout.on_duplicate)).await;
        let is_locked = result.as_ref().is_err_and(|error| error.class == ErrorClass::Locked);
        self.is_locked.store(is_locked, Ordering::Relaxed);
        if is_locked { Ok(()) } else { result.map(drop) }
    }

    /// Reads the table's primary key and unique indexes.
    pub(super) async fn unique_indexes(&self, pool: &Pool) -> Result<Vec<UniqueIndex>, SqlError> {
        let rows = pool.query(format!("SHOW INDEX FROM {}", table_name(&self.table))).await?;
        let mut indexes = BTreeMap::new();
        for row in rows.iter().filter(|row| row.integer(1) == Some(0)) {
            let index = indexes.entry(row.text(2)).or_insert(UniqueIndex { columns: Vec::new(), flaw: None });
            match row.text(4) {
                Some(column) => index.columns.push(column),
                None => index.flaw = Some(IndexFlaw::Expression),
            }
        }
        Ok(indexes.into_values().collect())
    }

    /// Waits briefly for the table's lock and updates `is_locked`. If another flow is doing so, only waits.
    pub(super) async fn test_lock(&self, pool: &Pool) {
        let Ok(_testing) = self.lock_test.try_lock() else { return pool.world.sleep(LOCK_POLL_INTERVAL).await };
        let _permit = pool.lock_tests.acquire().await;
        let result = pool.query(self.insert_nothing()).await;
        self.is_locked.store(result.is_err_and(|error| error.class == ErrorClass::Locked), Ordering::Relaxed);
    }

    fn insert_nothing(&self) -> String {
        format!("{} SELECT {} FROM DUAL WHERE FALSE", self.insert, vec!["NULL"; self.columns.len()].join(","))
    }

    /// Returns the statements that keep the table from being altered until the transaction ends, and then read its
    /// definition.
    pub(super) fn lock(&self) -> [String; 2] {
        [self.insert_nothing(), show_create(&self.table)]
    }

    /// Returns the layout of the locked table. `current` is the reply to the last statement of [`Shape::lock`].
    pub(super) async fn layout(&self, session: &mut Session, current: &Reply) -> Result<Arc<Layout>, SqlError> {
        let (current, next_id) = definition(&self.table, current)?;
        let known = self.layout.lock().clone();
        let layout =
            match known.filter(|known| known.definition == current && known.json_numbers == session.json_numbers) {
                Some(known) => known,
                None => Arc::new(self.read_layout(&session.run(&self.describe()).await?, session.json_numbers)?),
            };
        *self.layout.lock() = Some(Arc::clone(&layout));
        // MySQL would repeat the highest value, and every row would then count as a duplicate.
        if layout.max_id.is_some_and(|max| next_id >= max) {
            let table = &self.table;
            return Err(SqlError::refused(format!(
                "table {table} has used up its AUTO_INCREMENT values; widen that column"
            )));
        }
        layout.has_few_ids.fetch_or(layout.max_id.is_some_and(|max| max - next_id < ID_MARGIN), Ordering::Relaxed);
        Ok(layout)
    }

    /// Fails if the `AUTO_INCREMENT` values have run out during the transaction, which another writer can cause.
    pub(super) async fn check_ids(&self, session: &mut Session, layout: &Layout) -> Result<(), SqlError> {
        if layout.has_few_ids.load(Ordering::Relaxed) {
            let replies = session.run(&[show_create(&self.table)]).await?;
            self.layout(session, &replies[0]).await?;
        }
        Ok(())
    }

    fn describe(&self) -> [String; 3] {
        let table = table_name(&self.table);
        [show_create(&self.table), format!("SHOW FULL COLUMNS FROM {table}"), format!("SHOW INDEX FROM {table}")]
    }

    fn read_layout(&self, replies: &[Reply], json_numbers: JsonNumbers) -> Result<Layout, SqlError> {
        let (definition, _) = definition(&self.table, &replies[0])?;
        let stored =
            Vec::from_iter(replies[1].rows.iter().map(|row| StoredColumn::read(row, &definition, json_numbers)));
        let find = |column: &str| match stored.iter().find(|it| it.name.eq_ignore_ascii_case(column)) {
            Some(found) => Ok(found.clone()),
            None => {
                Err(SqlError::refused(self.wanted.no_column_error(column, stored.iter().map(|it| it.name.as_str()))))
            }
        };
        let columns = self.columns.iter().map(|column| find(column)).collect::<Result<Vec<_>, _>>()?;
        let is_text =
            |cell: &usize| columns[*cell].kind.is_text() || matches!(columns[*cell].kind, Kind::Members { .. });
        if let Some(cell) = self.wanted.newer_by.filter(is_text) {
            return Err(SqlError::refused(self.wanted.text_version_error(cell)));
        }
        let keys = table_keys(&replies[2], &stored);
        let key =
            if self.wanted.needs_key() { choose(&self.wanted, &keys).map_err(SqlError::refused)? } else { Vec::new() };
        let on_duplicate = match self.wanted.on_conflict {
            None => String::new(),
            Some(OnConflict::Skip) => self.skip_clause(&keys),
            Some(OnConflict::Update | OnConflict::Merge) => self.update_clause(&key, |_| true),
        };
        let max_id = stored.iter().find_map(|column| match column.kind {
            Kind::Integer { max, .. } if column.is_auto_increment && self.wanted.index_of(&column.name).is_none() => {
                Some(max)
            }
            _ => None,
        });
        Ok(Layout { definition, json_numbers, columns, key, max_id, has_few_ids: AtomicBool::new(false), on_duplicate })
    }

    /// Applies [`RepeatKey::check_row`] to the values that `row` would store.
    pub(super) fn check_key(&self, layout: &Layout, row: Row<'_>, key: &RepeatKey) -> Result<(), String> {
        key.check_row(|column| self.is_null(layout, row, column.cell))
    }

    fn is_null(&self, layout: &Layout, row: Row<'_>, cell: usize) -> bool {
        is_null(row.cell(cell), self.empty_as_null && !layout.columns[cell].kind.is_text())
    }

    /// Replaces the contents of `out` with the comma-separated values of `row`.
    pub(super) fn encode(&self, layout: &Layout, row: Row<'_>, out: &mut String) -> Result<(), String> {
        self.wanted.required.check_cells(|cell| self.is_null(layout, row, cell))?;
        out.clear();
        for column in 0..self.columns.len() {
            let is_absent = self.keeps(layout, row, column);
            if is_absent && layout.columns[column].has_default {
                out.push_str("DEFAULT");
            } else if is_absent && layout.columns[column].is_required {
                out.push_str(&self.stored_value(layout, row, column)?);
            } else {
                self.encode_cell(layout, row, column, out)?;
            }
            out.push(',');
        }
        out.pop();
        Ok(())
    }

    #[inline]
    pub(super) fn encode_cell(&self, layout: &Layout, row: Row<'_>, at: usize, out: &mut String) -> Result<(), String> {
        let column = &layout.columns[at];
        let precision = self.wanted.rounds(at).then(|| column.kind.precision()).flatten();
        let encoded = with_rounded(row.cell(at), precision, |cell| column.encode(cell, self.empty_as_null, out));
        encoded.map_err(|why| format!("column {}: {why}", self.columns[at]))
    }
}

/// Reads the unique indexes from the reply to `SHOW INDEX`. `stored` has all columns of the table.
fn table_keys(indexes: &Reply, stored: &[StoredColumn]) -> Vec<TableKey> {
    let mut keys: BTreeMap<String, TableKey> = BTreeMap::new();
    for row in indexes.rows.iter().filter(|row| row.integer(1) == Some(0)) {
        let name = row.text(2).unwrap_or_default();
        let is_primary = name == "PRIMARY";
        let key = keys.entry(name).or_insert_with(|| TableKey { is_primary, ..TableKey::default() });
        let Some(column) = row.text(4) else {
            key.is_special = true;
            continue;
        };
        if stored.iter().any(|it| it.is_generated && it.name.eq_ignore_ascii_case(&column)) {
            key.generated.push(column.clone());
        }
        key.columns.push(column);
    }
    keys.into_values().collect()
}

/// Creates a table only if it is missing, because `CREATE TABLE IF NOT EXISTS` needs the privilege in any case.
/// Returns whether the table was missing.
pub(super) async fn ensure(pool: &Pool, table: &str, columns: &str) -> Result<bool, SqlError> {
    match pool.run(&[show_create(table)]).await {
        Err(error) if error.code == NO_SUCH_TABLE => {
            let create = |columns: &str| {
                pool.query(format!("CREATE TABLE IF NOT EXISTS {} ({columns}) {TABLE_OPTIONS}", table_name(table)))
            };
            let created = match create(columns).await {
                Err(error) if PRIMARY_KEY_REQUIRED.contains(&error.code) => {
                    create(&format!("{columns}, {ROW_ID}")).await
                }
                created => created,
            };
            created.map(|_| true).map_err(|error| error.within(&format!("cannot create table {table}")))
        }
        replies => definition(table, &replies?[0]).map(|_| false),
    }
}

pub(super) fn show_create(table: &str) -> String {
    format!("SHOW CREATE TABLE {}", table_name(table))
}

/// Returns the columns and indexes from the reply to [`show_create`], and the next `AUTO_INCREMENT` value. Fails if the
/// table cannot roll back its rows.
pub(super) fn definition(table: &str, reply: &Reply) -> Result<(String, i128), SqlError> {
    let text = reply.rows.first().and_then(|row| row.text(1)).unwrap_or_default();
    let (definition, options) = text.split_once("\n) ").unwrap_or_default();
    let option = |name: &str| options.split_whitespace().find_map(|option| option.strip_prefix(name));
    match option("ENGINE=") {
        Some("InnoDB") => {
            Ok((definition.to_owned(), option("AUTO_INCREMENT=").and_then(|next| next.parse().ok()).unwrap_or(1)))
        }
        Some(engine) => Err(SqlError::refused(format!(
            "table {table} uses the engine {engine}, but exactly-once delivery needs InnoDB's transactions; run ALTER \
             TABLE {table} ENGINE=InnoDB"
        ))),
        None => Err(SqlError::refused(format!("{table} is a view; write to an InnoDB table instead"))),
    }
}
