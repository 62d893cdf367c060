//! The user's table. It is created if it is missing, and its definition is read from the system catalog.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tenure_connector::{committer::Target, sink::ledger::Ledger, world::World};
use tenure_document::flow::{Reason, reason::Code};
use tokio_postgres::types::Type;

use super::{
    definition::{Column, TableSpec, table_error},
    insert,
    insert::Key,
    kind::{ColumnKind, Kind, SqlType},
    latest,
    session::Session,
    shape,
    sql::{SCHEMA_LOCK, SCHEMA_LOCK_TIMEOUT_SQL, quoted},
};
use crate::{convert::round::Precision, required::RequiredColumns};

/// The method by which rows are written to a table.
#[derive(Debug)]
pub(super) enum LoadMethod {
    /// `COPY` in binary format.
    Binary(Vec<Kind>),
    /// `COPY` in text format, because the table has a column that only the server can parse.
    Text,
    /// An `INSERT` statement, because the flow sets `on_conflict` or the server may refuse `COPY`. Contains the
    /// statement's SQL.
    Insert(String),
    /// The statement of [`latest`], because the flow has `on_conflict: merge` or `newer_by`.
    Latest { statement: String, merges: bool },
}

/// A table's definition as it was read from the server, and how to write rows to it.
#[derive(Debug)]
pub(super) struct Layout {
    /// Identifies this layout when rows from several flows are combined into one commit. Each read of the table's
    /// definition produces a new value. As a result, one statement never mixes rows that were encoded for different
    /// versions of the table.
    pub(super) target: Target,
    key: Arc<str>,
    pub(super) name: Box<str>,
    /// The table's name, quoted for SQL.
    pub(super) quoted: String,
    /// The names and types of the table's columns. See [`shape`].
    pub(super) shape: String,
    pub(super) columns: Vec<Box<str>>,
    pub(super) takes: Vec<ColumnKind>,
    pub(super) required: Arc<RequiredColumns>,
    /// The columns whose values Tenure rounds.
    pub(super) rounded: Vec<(usize, Precision)>,
    pub(super) method: LoadMethod,
    /// The COPY statement.
    pub(super) copy: String,
    /// An `INSERT` statement that has the same effect as the COPY statement, if the table allows one.
    pub(super) plain_insert: Option<String>,
    /// A layout of the same table that uses the text format of `COPY`. It is used when a batch contains a timestamp
    /// that only PostgreSQL can parse. Set only with [`LoadMethod::Binary`].
    pub(super) text_fallback: Option<Arc<Layout>>,
    /// Whether PostgreSQL has to parse timestamps in these rows. If so, the time zone is set to UTC when the rows are
    /// sent.
    pub(super) in_utc: bool,
    /// Whether an empty string becomes NULL in columns that do not hold text.
    pub(super) empty_as_null: bool,
    /// The warnings about the table to show to the user.
    pub(super) warnings: Vec<Reason>,
    /// Set when the table is found to have changed.
    stale: Arc<AtomicBool>,
    /// Whether each statement may take long regardless of its rows, for example because of a statement-level trigger.
    pub(super) has_statement_cost: bool,
    /// The table's share of its latest transaction, in milliseconds. See [`row_time`](super::row_time).
    row_time_ms: Arc<AtomicU64>,
}

impl Layout {
    /// Returns whether the table has changed since it was read.
    pub(super) fn is_stale(&self) -> bool {
        self.stale.load(Ordering::Acquire)
    }

    pub(super) fn row_time(&self) -> Duration {
        Duration::from_millis(self.row_time_ms.load(Ordering::Relaxed))
    }

    pub(super) fn set_row_time(&self, took: Duration) {
        self.row_time_ms.store(took.as_millis() as u64, Ordering::Relaxed);
    }
}

/// A cache of table layouts. An entry is removed when its table turns out to have changed.
#[derive(Default)]
pub(super) struct Layouts {
    known: Mutex<HashMap<Arc<str>, Arc<Layout>>>,
    reads: AtomicU64,
    /// The tables that have been looked up before. If one of them is missing, it is recreated only after
    /// `RECREATE_DELAY`.
    seen: Mutex<HashSet<String>>,
}

/// How long to wait before recreating a table that has disappeared. The user may have just renamed the table and be
/// about to create its replacement.
const RECREATE_DELAY: Duration = Duration::from_secs(1);

impl Layouts {
    pub(super) fn known(&self, wanted: &TableSpec) -> Option<Arc<Layout>> {
        self.known.lock().get(&wanted.key).cloned()
    }

    pub(super) fn forget(&self, layout: &Layout) {
        layout.stale.store(true, Ordering::Release);
        self.evict(layout);
    }

    /// Removes the layout from the cache. The next flow to claim its fence then reads the table's definition again, and
    /// sees any fix that the user has made.
    pub(super) fn evict(&self, layout: &Layout) {
        let mut known = self.known.lock();
        if known.get(&layout.key).is_some_and(|newest| newest.target == layout.target) {
            known.remove(&layout.key);
        }
    }

    /// Reads the table's layout, creating the table if it is missing. Returns `Err(None)` if the connection failed,
    /// because that does not indicate a problem with the table. With `if_missing`, a missing table causes that error.
    pub(super) async fn read(
        &self,
        session: &Session,
        wanted: &TableSpec,
        if_missing: Option<&str>,
        world: &dyn World,
        ledger: &Ledger,
    ) -> Result<Arc<Layout>, Option<Reason>> {
        let mut found = TableInfo::read(session, wanted).await?;
        if let Some(why) = if_missing.filter(|_| found.columns.is_empty()) {
            return Err(Some(Reason::new(Code::SinkRefuses, format!("postgres {why}"))));
        }
        let was_there = !self.seen.lock().insert(wanted.quoted.clone());
        if found.columns.is_empty() && was_there {
            world.sleep(RECREATE_DELAY).await;
            found = TableInfo::read(session, wanted).await?;
        }
        if found.columns.is_empty() {
            create(session, wanted).await?;
            ledger.note_created(&wanted.name);
            found = TableInfo::read(session, wanted).await?;
        }
        let key = if wanted.table.uses_keys() { Some(Key::read(session, wanted).await?) } else { None };
        self.remember(wanted, found, key.as_ref()).map_err(Some)
    }

    /// Reads the layouts of several existing tables in a few round trips, and adds them to the cache. A table that is
    /// missing or has an error is left out, and [`Layouts::read`] deals with it later.
    pub(super) async fn read_ahead(&self, session: &Session, tables: &[&TableSpec]) {
        let names: Vec<&str> = tables.iter().map(|wanted| &*wanted.quoted).collect();
        let Ok(found) = session.query_each(&TableInfo::query(), &names).await else { return };
        let has_key = |wanted: &TableSpec| wanted.table.uses_keys();
        let names: Vec<&str> = tables.iter().filter(|it| has_key(it)).map(|wanted| &*wanted.quoted).collect();
        let Ok(mut keys) = session.query_each(Key::QUERY, &names).await.map(Vec::into_iter) else { return };
        for (wanted, rows) in tables.iter().zip(&found) {
            let key = has_key(wanted).then(|| Key::of(wanted, &keys.next().unwrap_or_default())).transpose();
            if let Ok(key) = key
                && self.remember(wanted, TableInfo::of(rows), key.as_ref()).is_ok()
            {
                self.seen.lock().insert(wanted.quoted.clone());
            }
        }
    }

    fn remember(&self, wanted: &TableSpec, found: TableInfo, key: Option<&Key>) -> Result<Arc<Layout>, Reason> {
        let reads = self.reads.fetch_add(1, Ordering::Relaxed);
        let layout = Arc::new(layout(wanted, found, key, reads)?);
        let mut known = self.known.lock();
        known.insert(Arc::clone(&wanted.key), Arc::clone(&layout));
        Ok(layout)
    }
}

/// A snapshot of a table's definition in the system catalog.
struct TableInfo {
    /// The table's columns. An empty list means that the table does not exist. A table without columns is treated the
    /// same way, because it cannot store anything.
    columns: Vec<Column>,
    shape: String,
    /// The name of the table if it is `UNLOGGED`, or else the name of its first unlogged partition, if any. PostgreSQL
    /// empties unlogged tables after a crash.
    unlogged: Option<String>,
    is_foreign: bool,
    /// Whether this is an ordinary, partitioned or foreign table without rules and row-level security. `INSERT` and
    /// `COPY` behave differently on other tables, and on views.
    is_plain: bool,
    /// Whether the server refuses `COPY`: row-level security applies to the sink's role, or this is a view without an
    /// `INSTEAD OF INSERT` trigger. If that becomes true later, the refusal is a table error, after which the
    /// definition is read again.
    refuses_copy: bool,
    has_statement_trigger: bool,
}

impl TableInfo {
    async fn read(session: &Session, wanted: &TableSpec) -> Result<TableInfo, Option<Reason>> {
        let rows = session.query(&TableInfo::query(), &[(&wanted.quoted, Type::TEXT)]).await;
        Ok(TableInfo::of(&rows.map_err(|error| table_error(wanted, &error))?))
    }

    /// Returns the query for the definition of the table `$1`, which has one result row per column.
    fn query() -> String {
        // If a column's type is a PostgreSQL domain, use the domain's base type. This resolves only one level, so the
        // server has to parse the values of nested domains. Objects that users create have OIDs of 16384 and above.
        // The bits 1, 4 and 64 of `tgtype` mean `FOR EACH ROW`, `INSERT` and `INSTEAD OF`. PostgreSQL 11 has no
        // columns `collisdeterministic` and `attgenerated`, so they are read through JSON. `pg_get_expr`
        // would wait for a lock on the table if it were given its OID.
        format!(
            "SELECT a.attname::text, format_type(a.atttypid, -1), format_type(a.atttypid, a.atttypmod), b.oid,
                    CASE WHEN t.typtype = 'd' THEN t.typtypmod ELSE a.atttypmod END, coalesce(r.proname::text, ''),
                    e.oid, er.proname::text, coalesce(e.typcategory, b.typcategory) IN ('C', 'D', 'R')
                    OR coalesce(e.typtype, b.typtype) = 'd', c.relkind = 'f',
                    (SELECT min(p.oid::regclass::text) FROM pg_class p WHERE p.relpersistence = 'u' AND (p.oid = c.oid
                     OR p.oid IN (SELECT inhrelid FROM pg_inherits WHERE inhparent = c.oid))), {},
                    c.relkind IN ('r', 'p', 'f') AND NOT c.relhasrules AND NOT c.relrowsecurity,
                    has_schema_privilege(t.typnamespace, 'USAGE') AND NOT EXISTS (SELECT FROM pg_cast k
                        WHERE k.castsource = 'text'::regtype AND k.casttarget = b.oid AND k.castfunc >= 16384),
                    t.typtype = 'd' OR coalesce(e.typtype = 'd', false),
                    EXISTS (SELECT FROM pg_trigger g WHERE g.tgrelid = c.oid AND g.tgtype & 1 = 0),
                    row_security_active(c.oid) OR c.relkind = 'v'
                    AND NOT EXISTS (SELECT FROM pg_trigger g WHERE g.tgrelid = c.oid AND g.tgtype & 69 = 69),
                    t.typtype = 'd', (SELECT format('%s.%I', o.collnamespace::regnamespace, o.collname) FROM pg_collation o
                        WHERE o.oid = a.attcollation AND o.oid >= 16384 AND to_jsonb(o) -> 'collisdeterministic' = 'false'),
                    coalesce((SELECT x.sql FROM (SELECT pg_get_expr(d.adbin, 0), d.tableoid, d.oid FROM pg_attrdef d
                                         WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum
                                           AND coalesce(to_jsonb(a) ->> 'attgenerated', '') = ''
                                        UNION ALL SELECT pg_get_expr(t.typdefaultbin, 0), t.tableoid, t.oid
                                         WHERE NOT a.atthasdef AND t.typdefaultbin IS NOT NULL) x(sql, class, id)
                      WHERE NOT EXISTS (SELECT FROM pg_depend p, pg_identify_object(p.refclassid, p.refobjid, 0) o
                          WHERE p.classid = x.class AND p.objid = x.id
                            AND (NOT has_schema_privilege(o.schema::regnamespace, 'USAGE') OR CASE o.type
                                 WHEN 'function' THEN NOT has_function_privilege(p.refobjid, 'EXECUTE')
                                 WHEN 'sequence' THEN NOT has_sequence_privilege(p.refobjid, 'USAGE, UPDATE') END))),
                    (SELECT format('nextval(%s::regclass)', p.objid) FROM pg_depend p
                      WHERE a.attidentity <> '' AND p.classid = 'pg_class'::regclass AND p.deptype = 'i'
                        AND p.refclassid = 'pg_class'::regclass AND p.refobjid = c.oid AND p.refobjsubid = a.attnum
                        AND EXISTS (SELECT FROM pg_sequence s WHERE s.seqrelid = p.objid
                                       AND has_sequence_privilege(s.seqrelid, 'USAGE'))))
               FROM pg_attribute a
               JOIN pg_class c ON c.oid = a.attrelid
               JOIN pg_type t ON t.oid = a.atttypid
               JOIN pg_type b ON b.oid = CASE WHEN t.typtype = 'd' THEN t.typbasetype ELSE t.oid END
               LEFT JOIN pg_proc r ON r.oid = b.typreceive
               LEFT JOIN pg_type e ON e.oid = b.typelem AND b.typcategory = 'A'
               LEFT JOIN pg_proc er ON er.oid = e.typreceive
              WHERE a.attrelid = to_regclass($1) AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum",
            shape::of("$1")
        )
    }

    fn of(rows: &[tokio_postgres::Row]) -> TableInfo {
        let column = |row: &tokio_postgres::Row| Column {
            name: row.get(0),
            cast: row.get(1),
            exact: row.get(2),
            of: SqlType {
                oid: row.get(3),
                modifier: row.get(4),
                reader: row.get(5),
                element: row.get::<_, Option<u32>>(6).zip(row.get(7)),
                may_contain_time: row.get(8),
            },
            has_plain_cast: row.get(13),
            has_domain: row.get(14),
            is_domain: row.get(17),
            loose_collation: row.get(18),
            default: row.get(19),
        };
        let first = rows.first();
        TableInfo {
            columns: rows.iter().map(column).collect(),
            shape: first.and_then(|row| row.get(11)).unwrap_or_default(),
            unlogged: first.and_then(|row| row.get(10)),
            is_foreign: first.is_some_and(|row| row.get(9)),
            is_plain: first.is_some_and(|row| row.get(12)),
            has_statement_trigger: first.is_some_and(|row| row.get(15)),
            refuses_copy: first.is_some_and(|row| row.get(16)),
        }
    }

    /// Returns a warning if a crash could leave the table's rows inconsistent with the flow's position.
    fn warning(&self, wanted: &TableSpec) -> Option<Reason> {
        let detail = match &self.unlogged {
            Some(table) => format!(
                "postgres table {table} is unlogged: a server crash empties it, and the flow does not read \
                 the lost records again; run ALTER TABLE {table} SET LOGGED"
            ),
            None if self.is_foreign => format!(
                "postgres table {} is a foreign table: its rows are committed separately from the flow's \
                 position, so a crash may lose or duplicate a batch",
                wanted.name
            ),
            None => return None,
        };
        Some(Reason::new(if self.unlogged.is_some() { Code::UnloggedTable } else { Code::ForeignTable }, detail))
    }
}

/// Returns a query for a table whose name differs only in case from the SQL expressions `schema`, which may be empty,
/// and `name`. A user who writes `Trades` when `trades` exists means the existing table, because PostgreSQL folds
/// unquoted names to lower case.
pub(super) fn other_spelling(schema: &str, name: &str) -> String {
    format!(
        "SELECT concat(n.nspname || '.', o.relname) FROM pg_class o LEFT JOIN pg_namespace n
               ON n.oid = o.relnamespace AND {schema} <> ''
            WHERE o.relkind IN ('r', 'p', 'f', 'v') AND lower(o.relname) = lower({name})
              AND CASE WHEN {schema} = '' THEN pg_table_is_visible(o.oid) ELSE lower(n.nspname) = lower({schema}) END
              AND (o.relname, coalesce(n.nspname, '')) <> ({name}, {schema}) LIMIT 1"
    )
}

async fn create(session: &Session, wanted: &TableSpec) -> Result<(), Option<Reason>> {
    let other = other_spelling("$1", "$2");
    let (schema, name) = wanted.name.split_once('.').unwrap_or(("", &*wanted.name));
    let values: [_; 2] = [(&schema as _, Type::TEXT), (&name as _, Type::TEXT)];
    let there = session.query(&other, &values).await.map_err(|error| table_error(wanted, &error))?;
    if let Some(row) = there.first() {
        let detail = format!(
            "postgres table {} does not exist, but {} does; use that spelling, or create the table yourself",
            wanted.quoted,
            row.get::<_, &str>(0)
        );
        return Err(Some(Reason::new(Code::SinkRefuses, detail)));
    }
    // The advisory lock prevents a race between two nodes that create the same table.
    let sql = format!(
        "BEGIN; {SCHEMA_LOCK_TIMEOUT_SQL} SELECT pg_advisory_xact_lock({SCHEMA_LOCK}); {}; COMMIT",
        wanted.create
    );
    let done = session.client.batch_execute(&sql).await;
    if done.is_err() {
        session.roll_back().await;
    }
    done.map_err(|error| table_error(wanted, &error))
}

fn layout(wanted: &TableSpec, found: TableInfo, key: Option<&Key>, reads: u64) -> Result<Layout, Reason> {
    let of_name = |name: &str| {
        found.columns.iter().find(|column| column.name == name).ok_or_else(|| {
            let why = wanted.table.no_column_error(name, found.columns.iter().map(|column| column.name.as_str()));
            Reason::new(Code::SinkRefuses, format!("postgres {why}"))
        })
    };
    let columns = wanted.columns.iter().map(|name| of_name(name)).collect::<Result<Vec<&Column>, Reason>>()?;
    let takes: Vec<ColumnKind> = columns.iter().map(|column| column.of.takes()).collect();
    let kind = |takes: &ColumnKind| if let ColumnKind::One(kind) = takes { Some(*kind) } else { None };
    let rounded = (0..takes.len()).filter(|at| wanted.table.rounds(*at));
    let rounded = Vec::from_iter(rounded.filter_map(|at| Some((at, takes[at].precision()?))));
    let is_like_copy = found.is_plain && columns.iter().all(|column| column.casts_like_copy());
    // Some foreign-data wrappers refuse `COPY`, and the system catalog does not show which.
    let needs_insert = wanted.table.on_conflict.is_some() || found.refuses_copy || (found.is_foreign && is_like_copy);
    let (merges, newer_by) = (wanted.table.merges(), wanted.table.newer_by);
    if let Some(cell) = newer_by.filter(|cell| takes[*cell].is_text() && columns[*cell].of.reader != "enum_recv") {
        return Err(Reason::new(Code::SinkRefuses, format!("postgres {}", wanted.table.text_version_error(cell))));
    }
    // If every column is part of the key, there is nothing to merge.
    let method = if let Some(key) = key.filter(|key| (merges || newer_by.is_some()) && key.cells.len() < columns.len())
    {
        LoadMethod::Latest { statement: latest::statement(wanted, &columns, key), merges }
    } else if needs_insert {
        LoadMethod::Insert(insert::statement(wanted, &columns, key))
    } else {
        takes.iter().map(kind).collect::<Option<Vec<Kind>>>().map_or(LoadMethod::Text, LoadMethod::Binary)
    };
    let plain_insert = (is_like_copy && !needs_insert).then(|| insert::statement(wanted, &columns, None));
    let names = wanted.columns.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(", ");
    let may_contain_time = columns.iter().any(|column| column.of.may_contain_time);
    let (target, stale): (Target, _) = (format!("{} #{reads}", wanted.key).into(), Arc::new(AtomicBool::new(false)));
    let row_time_ms = Arc::<AtomicU64>::default();
    let written = |method: LoadMethod, text_fallback| {
        let is_binary = matches!(method, LoadMethod::Binary(_));
        let format = if is_binary { "binary" } else { "text" };
        Layout {
            target: Arc::clone(&target),
            key: Arc::clone(&wanted.key),
            name: wanted.name.clone(),
            quoted: wanted.quoted.clone(),
            shape: found.shape.clone(),
            columns: wanted.columns.clone(),
            takes: takes.clone(),
            required: Arc::clone(&wanted.table.required),
            rounded: rounded.clone(),
            method,
            copy: format!("COPY {} ({names}) FROM STDIN (FORMAT {format})", wanted.quoted),
            plain_insert: plain_insert.clone(),
            text_fallback,
            in_utc: may_contain_time && !is_binary,
            empty_as_null: wanted.empty_as_null,
            warnings: found.warning(wanted).into_iter().chain(key.and_then(|key| key.warning.clone())).collect(),
            stale: Arc::clone(&stale),
            has_statement_cost: found.has_statement_trigger || found.is_foreign || !found.is_plain,
            row_time_ms: Arc::clone(&row_time_ms),
        }
    };
    let text_fallback = (may_contain_time && matches!(method, LoadMethod::Binary(_)))
        .then(|| Arc::new(written(LoadMethod::Text, None)));
    Ok(written(method, text_fallback))
}
