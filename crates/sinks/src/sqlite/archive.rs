//! Reads gaps and rejected records. Each read opens a read-only connection, so it does not wait for the writer thread.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use rusqlite::{Connection, OpenFlags, Row, ffi, params};
use tenure_codec::record::RejectedId;
use tenure_connector::{
    sink::{
        archive::{
            Archive, DailyUsage, MAX_REJECTED_READ_BYTES, RejectedOrder, StoredGaps, StoredRejected, TableCheck,
        },
        ledger::LedgerError,
    },
    world::World,
};
use tenure_document::{
    flow::{Reason, Spec, reason::Code},
    id::FlowId,
    token::Token,
};

use super::{
    alter::{find_table, type_refusal},
    fault::sqlite_error,
    gaps,
    rejected::has_details,
    table::{DIALECT, quoted},
    time, usage,
};
use crate::{
    flow_rows::exists_query,
    own_tables::rejected::{UNREADABLE_ROW, column_list, count_query, read, read_waiting, waiting_query},
    table_checks::TableChecks,
    wanted_table::FoundTable,
};

/// Maximum duration of one read.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time to wait for a writer, which blocks readers if the file has no write-ahead log.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// Read access to Tenure's tables in one file.
pub(super) struct SqliteArchive {
    pub(super) path: PathBuf,
    pub(super) world: Arc<dyn World>,
}

impl SqliteArchive {
    /// Runs `work` in a read transaction on a blocking thread. The outer error concerns the file.
    fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, Result<rusqlite::Result<T>, Reason>> {
        self.with_path(move |path| open(path).map(|db| work(&db)))
    }

    /// Runs `work` on a blocking thread, with a timeout.
    fn with_path<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> Result<T, Reason> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, Reason>> {
        let (path, world) = (self.path.clone(), Arc::clone(&self.world));
        Box::pin(async move {
            let file = path.clone();
            let reading = tokio::task::spawn_blocking(move || work(&file));
            match world.timeout(READ_TIMEOUT, reading).await {
                Some(Ok(result)) => result,
                Some(Err(error)) => Err(read_error(&path, error)),
                None => Err(read_error(&path, "the read timed out; check the disk that the file is on")),
            }
        })
    }

    /// Reads from `tenure_rejected`, or returns the default if that table does not exist.
    fn read_rejected<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, Reason>> {
        let reading = self.read(|db| if has_table(db, "tenure_rejected")? { work(db) } else { Ok(T::default()) });
        let path = self.path.clone();
        Box::pin(async move {
            reading.await?.map_err(|error| read_error(&path, format!("cannot read tenure_rejected: {error}")))
        })
    }
}

impl Archive for SqliteArchive {
    fn gaps(
        &self,
        flows: Vec<FlowId>,
        window_ms: u64,
        limit: usize,
    ) -> BoxFuture<'static, Result<StoredGaps, LedgerError>> {
        let reading = self.read(move |db| {
            if !has_table(db, "tenure_gaps")? {
                return Ok(StoredGaps { now: time::now(db)?, ..StoredGaps::default() });
            }
            gaps::recent(db, &flows, window_ms, limit)
        });
        let path = self.path.clone();
        Box::pin(async move {
            reading.await.map_err(LedgerError::Failed)?.map_err(|error| gaps::ledger_error(&path, &error))
        })
    }

    fn usage(&self, from: String, to: String) -> BoxFuture<'static, Result<DailyUsage, Reason>> {
        let reading =
            self.read(
                move |db| {
                    if has_table(db, "tenure_usage")? { usage::read(db, &from, &to) } else { Ok(DailyUsage::new()) }
                },
            );
        let path = self.path.clone();
        Box::pin(async move { reading.await?.map_err(|error| read_error(&path, error)) })
    }

    fn rejected(
        &self,
        flow: &FlowId,
        order: RejectedOrder,
        limit: usize,
    ) -> BoxFuture<'static, Result<Vec<StoredRejected>, Reason>> {
        let (before, order) = match order {
            RejectedOrder::OldestFirst => (None, "lineage, epoch, attempt, id"),
            RejectedOrder::NewestFirst { before: None } => (None, "id DESC"),
            RejectedOrder::NewestFirst { before: Some(RejectedId(id)) } => match id.parse::<i64>() {
                Ok(id) => (Some(id), "id DESC"),
                Err(_) => {
                    let detail = format!("{id:?} is not the ID of a rejected record; an ID in SQLite is an integer");
                    return Box::pin(std::future::ready(Err(Reason::new(Code::SinkRefuses, detail))));
                }
            },
        };
        let (flow, limit) = (flow.clone(), i64::try_from(limit).unwrap_or(i64::MAX));
        self.read_rejected(move |db| {
            // Select only the IDs first, so that a sort does not have to hold the records.
            let older = before.map(|id| format!("AND id < {id}")).unwrap_or_default();
            let ids = format!("SELECT id FROM tenure_rejected WHERE flow = ? {older} ORDER BY {order} LIMIT ?");
            let mut ids = db.prepare(&ids)?;
            let columns = column_list(time::to_millis, has_details(db)?);
            let mut record = db.prepare(&format!("SELECT {columns} FROM tenure_rejected WHERE id = ?"))?;
            let (mut records, mut bytes) = (Vec::new(), 0);
            for id in ids.query_map(params![flow.as_str(), limit], |row| row.get::<_, i64>(0))? {
                let stored = record.query_row([id?], parsed)?;
                bytes += stored.record.stored_size();
                records.push(stored);
                if bytes >= MAX_REJECTED_READ_BYTES {
                    break;
                }
            }
            Ok(records)
        })
    }

    fn count_rejected(&self, flow: &FlowId, through: Option<Token>) -> BoxFuture<'static, Result<u64, Reason>> {
        let flow = flow.clone();
        self.read_rejected(move |db| {
            let query = count_query("?", through, "INTEGER", has_details(db)?);
            db.query_row(&query, [flow.as_str()], |row| row.get(0).map(i64::cast_unsigned))
        })
    }

    fn rejected_counts(&self, flows: Vec<FlowId>) -> BoxFuture<'static, Result<BTreeMap<FlowId, u64>, Reason>> {
        self.read_rejected(move |db| {
            let mut query =
                db.prepare(&waiting_query("flow IN (SELECT value FROM json_each(?))", "INTEGER", has_details(db)?))?;
            let ids = serde_json::Value::from_iter(flows.iter().map(FlowId::as_str)).to_string();
            query.query_map([ids], |row| Ok(read_waiting(row)))?.filter_map(Result::transpose).collect()
        })
    }

    fn has_rows(&self, flow: Arc<Spec>) -> BoxFuture<'static, Result<bool, Reason>> {
        let query = exists_query(&flow, [quoted, quoted, |text| format!("'{}'", text.replace('\'', "''"))]);
        let (reading, path) = (self.read(move |db| db.prepare(&query)?.exists([])), self.path.clone());
        Box::pin(async move { reading.await?.map_err(|error| read_error(&path, error)) })
    }

    fn missing_columns(&self, flows: Vec<Arc<Spec>>) -> BoxFuture<'static, Result<Vec<TableCheck>, Reason>> {
        let checks = TableChecks::of(flows);
        self.with_path(move |path| {
            // A flow would create the file.
            let db = if matches!(path.try_exists(), Ok(false)) { None } else { Some(open(path)?) };
            let found = checks.tables.iter().map(|name| match &db {
                Some(db) => {
                    find_table(db, name).map_err(|error| read_error(path, format!("cannot read table {name}: {error}")))
                }
                None => Ok(FoundTable::Absent { can_create: true }),
            });
            let found = found.collect::<Result<Vec<FoundTable>, Reason>>()?;
            Ok(checks
                .compare_with_types(&DIALECT, &found, |table, sql_type| type_refusal(db.as_ref()?, table, sql_type)))
        })
    }
}

fn open(path: &Path) -> Result<Connection, Reason> {
    if matches!(path.try_exists(), Ok(false)) {
        let why = "this node does not have the file; either the flow has not started yet, or the file is on another \
            machine; send the request to a node on the machine that runs the flow";
        return Err(read_error(path, why));
    }
    let open = || -> rusqlite::Result<Connection> {
        let db = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        db.busy_timeout(BUSY_TIMEOUT)?;
        db.execute_batch("BEGIN")?;
        Ok(db)
    };
    open().map_err(|error| read_error(path, error))
}

fn has_table(db: &Connection, name: &str) -> rusqlite::Result<bool> {
    db.prepare("SELECT 1 FROM sqlite_schema WHERE name = ? COLLATE NOCASE")?.exists([name])
}

fn parsed(row: &Row<'_>) -> rusqlite::Result<StoredRejected> {
    read(row).ok_or_else(|| sqlite_error(ffi::SQLITE_MISMATCH, UNREADABLE_ROW.to_owned()))
}

fn read_error(path: &Path, why: impl std::fmt::Display) -> Reason {
    Reason::new(Code::SinkUnreachable, format!("{}: {why}", path.display()))
}
