//! Reads the data to verify from PostgreSQL, in read-only transactions. All of the data comes from one repeatable-read
//! snapshot, which locks no rows. No setting or prepared statement outlives its transaction, because a connection
//! pooler may give the connection to other clients.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{TryStreamExt, pin_mut};
use tenure_document::flow::spec::Secret;
use tenure_sinks::postgres::{Inspection, PROGRESS_VIEW};
use tokio_postgres::{
    Row, RowStream,
    error::SqlState,
    types::{FromSql, Type},
};

use super::{VerifyError, no_trail, queries, queries::quoted};
use crate::{
    broker::{OffsetColumns, PartitionTally},
    fence::{Fence, Fences, Rank, TABLE},
    finding::Finding,
    moment::{HIDDEN_ROWS_EXCUSE, REJECTED_TABLE, SinkFacts, gaps_to_read, rejected_to_read, rows_hidden},
    rows::{RecordedGap, RejectedRecords, Run, Tallies},
    target::{CheckedSink, CheckedTable},
    trail::{AUDIT_TABLE, Trail, TrailEntry, TrailSummary},
};

const APPLICATION_NAME: &str = "tenure-verify";
const AGE_SQL: &str = "extract(epoch FROM clock_timestamp() - at)::bigint";

/// A connection to a PostgreSQL server.
pub struct OpenServer {
    connection: Inspection,
    /// The SQL that begins a read-only snapshot transaction.
    snapshot: String,
}

impl OpenServer {
    pub(super) async fn open(url: &Secret, limit: Duration) -> Result<OpenServer, VerifyError> {
        let snapshot = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL statement_timeout = {};
             SET LOCAL lock_timeout = '2s'; SET LOCAL idle_in_transaction_session_timeout = '60s'",
            limit.as_millis().max(1)
        );
        Ok(OpenServer { connection: Inspection::open(url, APPLICATION_NAME).await?, snapshot })
    }

    pub(super) fn name(&self) -> String {
        format!("postgres {}", self.connection.place())
    }

    /// Runs the queries in a snapshot transaction of their own.
    async fn in_snapshot<T>(&self, queries: impl Future<Output = Result<T, VerifyError>>) -> Result<T, VerifyError> {
        self.batch(&self.snapshot).await?;
        let result = queries.await;
        self.batch("ROLLBACK").await?;
        result
    }

    pub(super) async fn fences(&self) -> Result<Option<Fences>, VerifyError> {
        Ok(self.in_snapshot(self.read_fences()).await?.fences)
    }

    pub(super) async fn has(&self, table: &str) -> Result<bool, VerifyError> {
        let table = quoted_table(table);
        Ok(!self.in_snapshot(self.columns(&table)).await?.is_empty())
    }

    pub(super) async fn read_facts(&self, target: &CheckedSink) -> Result<SinkFacts, VerifyError> {
        self.in_snapshot(self.facts(target)).await
    }

    async fn facts(&self, target: &CheckedSink) -> Result<SinkFacts, VerifyError> {
        let mut facts = SinkFacts { rejected: self.count_rejected().await?, ..self.read_fences().await? };
        let mut names = vec![TABLE.to_owned(), REJECTED_TABLE.to_owned()];
        names.extend(target.tables.iter().map(|table| table.name.clone()));
        for name in names {
            if self.may_hide_rows(&name).await? {
                facts.hidden.insert(name);
            }
        }
        for table in &target.tables {
            let tallies = self.tallies(table).await?;
            if let Some(columns) = table.offset_columns().filter(|_| tallies.is_some()) {
                facts.partitions.insert(table.name.clone(), self.partitions(table, columns).await?);
            }
            facts.tables.push(tallies);
        }
        for (table, flow) in rejected_to_read(target, &facts) {
            self.read_rejected(table, &flow, facts.rejected.entry(flow.clone()).or_default()).await?;
        }
        // The ledger is read last, because an error aborts the transaction.
        let flows = gaps_to_read(target, &facts);
        // An incomplete ledger could omit a seek, so it counts as unreadable.
        if flows.is_empty() || self.may_hide_rows("tenure_gaps").await.unwrap_or(true) {
            return Ok(facts);
        }
        for flow in flows {
            let Ok(gaps) = self.gaps(&flow).await else { break };
            facts.gaps.insert(flow, gaps);
        }
        Ok(facts)
    }

    /// Reads the fence rows. For each row, also reads how long ago it changed, and which table and field its position
    /// refers to.
    async fn read_fences(&self) -> Result<SinkFacts, VerifyError> {
        if self.columns(TABLE).await?.is_empty() {
            return Ok(SinkFacts::default());
        }
        let (mut facts, mut fences) = (SinkFacts::default(), Fences::new());
        // The fences of flows that pack their commits lag behind their rows.
        let in_same_schema = "SELECT FROM pg_class a JOIN pg_class b USING (relnamespace)
            WHERE a.oid = to_regclass($1::text) AND b.oid = to_regclass($2::text)";
        let has_view = !self.query(in_same_schema, &[TABLE, PROGRESS_VIEW]).await?.is_empty();
        let progress = if has_view { PROGRESS_VIEW } else { TABLE };
        for row in self.query(&queries::fences_in(progress, AGE_SQL), &[]).await? {
            let flow: String = self.cell(&row, 0)?;
            facts.idle.extend(self.cell::<Option<i64>>(&row, 9)?.map(|seconds| (flow.clone(), seconds)));
            facts.about.extend(self.cell::<Option<String>>(&row, 10)?.map(|about| (flow.clone(), about)));
            fences.insert(flow.clone(), self.state(flow, &row, 1)?);
        }
        Ok(SinkFacts { fences: Some(fences), ..facts })
    }

    async fn count_rejected(&self) -> Result<BTreeMap<String, RejectedRecords>, VerifyError> {
        if self.columns(REJECTED_TABLE).await?.is_empty() {
            return Ok(BTreeMap::new());
        }
        let mut counts = BTreeMap::new();
        for row in self.query(queries::COUNT_REJECTED, &[]).await? {
            counts.insert(self.cell(&row, 0)?, RejectedRecords::counted(self.cell(&row, 1)?, self.cell(&row, 2)?));
        }
        if self.columns(REJECTED_TABLE).await?.contains_key("context") {
            for row in self.query(queries::REPEATS, &[]).await? {
                counts.entry(self.cell(&row, 0)?).or_default().add_repeats(&self.cell::<String>(&row, 1)?);
            }
        }
        Ok(counts)
    }

    async fn read_rejected(
        &self,
        table: &CheckedTable,
        flow: &str,
        records: &mut RejectedRecords,
    ) -> Result<(), VerifyError> {
        let Some(sequence) = &table.sequence else { return Ok(()) };
        for row in self.query("SELECT raw, length FROM tenure_rejected WHERE flow = $1", &[flow]).await? {
            records.read(self.cell::<&[u8]>(&row, 0)?, self.cell(&row, 1)?, sequence);
        }
        Ok(())
    }

    async fn gaps(&self, flow: &str) -> Result<Vec<RecordedGap>, VerifyError> {
        let mut gaps = Vec::new();
        for row in self.query(&queries::gaps("$1"), &[flow]).await? {
            let text = |at: usize| self.cell::<Option<String>>(&row, at);
            gaps.push(RecordedGap::new([text(0)?, text(1)?, text(2)?, text(3)?]));
        }
        Ok(gaps)
    }

    /// True if row-level security applies when this role reads the table, or a table behind a view.
    async fn may_hide_rows(&self, table: &str) -> Result<bool, VerifyError> {
        let from = quoted_table(table);
        if self.columns(&from).await?.is_empty() {
            return Ok(false);
        }
        // With row security off, a query fails instead of silently omitting the rows that a policy hides.
        let (probe, undo) = (format!("SELECT FROM {from} LIMIT 0"), "ROLLBACK TO probe; RELEASE probe");
        let sql = format!("SAVEPOINT probe; SET LOCAL row_security = off; {probe}; {undo}");
        match self.connection.client.batch_execute(&sql).await {
            Ok(()) => Ok(false),
            // A missing privilege has the same code, but is also an error when row security is on.
            Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
                self.batch(&format!("{undo}; {probe}")).await.map(|()| true)
            }
            Err(error) => Err(self.blame(&error)),
        }
    }

    async fn tallies(&self, table: &CheckedTable) -> Result<Option<Tallies>, VerifyError> {
        let from = quoted_table(&table.name);
        let found = self.columns(&from).await?;
        if found.is_empty() {
            return Ok(None);
        }
        let known = |wanted: &String| match found.get(wanted) {
            Some(oid) => Ok(*oid),
            None => {
                let there = found.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
                let missing = format!("{}: {} has no column {wanted} (it has {there})", self.name(), table.name);
                Err(VerifyError::Missing(missing))
            }
        };
        for wanted in table.per.iter().chain(table.offset_columns().into_iter().flat_map(OffsetColumns::names)) {
            known(wanted)?;
        }
        let group = table.per.as_ref().map_or_else(|| "NULL::text".to_owned(), |per| format!("{}::text", quoted(per)));
        let number = match &table.sequence {
            Some(sequence) => number(&quoted(&sequence.column), known(&sequence.column)?),
            None => "NULL::bigint".to_owned(),
        };
        self.runs(table, &queries::runs(table, &from, &group, &number)).await.map(Some)
    }

    async fn partitions(
        &self,
        table: &CheckedTable,
        columns: &OffsetColumns,
    ) -> Result<Vec<PartitionTally>, VerifyError> {
        let from = quoted_table(&table.name);
        let types = self.columns(&from).await?;
        let integer = |name: &str| number(&quoted(name), types.get(name).copied().unwrap_or_default());
        let tally = |row: &Row| {
            Ok(PartitionTally {
                group: self.cell(row, 0)?,
                partition: self.cell(row, 1)?,
                last: self.cell(row, 2)?,
                repeated: self.cell(row, 3)?,
                first_repeated: self.cell(row, 4)?,
            })
        };
        self.query(&queries::partitions(table, columns, &from, integer), &[]).await?.iter().map(tally).collect()
    }

    async fn runs(&self, table: &CheckedTable, sql: &str) -> Result<Tallies, VerifyError> {
        let gapless = table.sequence.as_ref().is_some_and(|sequence| sequence.gapless);
        let mut tallies = Tallies::new();
        let rows = self.rows(sql, &[]).await?;
        pin_mut!(rows);
        while let Some(row) = rows.try_next().await.map_err(|error| self.blame(&error))? {
            let span = self.cell::<Option<i64>>(&row, 1)?.zip(self.cell::<Option<i64>>(&row, 2)?);
            let run = Run { group: self.cell(&row, 0)?, span, rows: self.cell(&row, 3)?, copies: self.cell(&row, 4)? };
            tallies.entry(run.group.clone()).or_default().add(&run, gapless);
        }
        Ok(tallies)
    }

    pub(super) async fn audit(&self, target: &CheckedSink) -> Result<(TrailSummary, Vec<Finding>), VerifyError> {
        self.in_snapshot(self.judge_trail(target)).await
    }

    async fn judge_trail(&self, target: &CheckedSink) -> Result<(TrailSummary, Vec<Finding>), VerifyError> {
        if self.columns(AUDIT_TABLE).await?.is_empty() {
            return Err(no_trail(&self.name()));
        }
        let mut trail = Trail::default();
        let sql = queries::trail();
        let rows = self.rows(&sql, &[]).await?;
        pin_mut!(rows);
        while let Some(row) = rows.try_next().await.map_err(|error| self.blame(&error))? {
            self.entry(&row)?.into_iter().for_each(|entry| trail.add(entry));
        }
        let (summary, mut findings) = trail.end(&self.read_fences().await?.fences.unwrap_or_default());
        let broken = findings.iter().any(|finding| finding.code == "trail_broken");
        let is_trail_hidden = self.may_hide_rows(AUDIT_TABLE).await?;
        let are_fences_hidden = self.may_hide_rows(TABLE).await?;
        for finding in findings.iter_mut().filter(|finding| finding.code == "trail_broken") {
            *finding = finding.clone().unless((is_trail_hidden || are_fences_hidden).then_some(HIDDEN_ROWS_EXCUSE));
        }
        findings.extend(is_trail_hidden.then(|| rows_hidden(AUDIT_TABLE)));
        findings.extend(are_fences_hidden.then(|| rows_hidden(TABLE)));
        let excuse = (broken || is_trail_hidden).then_some(
            "the audit trail is incomplete, so these rows may have been written with a fence update that was \
             not recorded",
        );
        for table in &target.tables {
            if self.may_hide_rows(&table.name).await? {
                findings.push(rows_hidden(&table.name));
            }
            findings.extend(self.strays(table).await?.map(|finding| finding.unless(excuse)));
        }
        Ok((summary, findings))
    }

    /// Finds rows whose transaction did not update a fence.
    ///
    /// Each fence update adds an entry to the audit trail. A row is matched to an entry by `xmin`, the ID of the
    /// transaction that wrote it. Rows written before auditing began are not checked.
    async fn strays(&self, table: &CheckedTable) -> Result<Option<Finding>, VerifyError> {
        let from = quoted_table(&table.name);
        // Only ordinary and partitioned tables have an `xmin`, so skip views and the like.
        let kind = "SELECT FROM pg_class WHERE oid = to_regclass($1::text) AND relkind IN ('r', 'p')";
        if self.query(kind, &[&from]).await?.is_empty() {
            return Ok(None);
        }
        let sql = format!(
            "SELECT count(*), (array_agg(t.ctid::text))[1:3] FROM {from} t
             WHERE age(t.xmin) < (SELECT age(xmin) FROM {AUDIT_TABLE} WHERE op = 'began')
               AND NOT EXISTS (SELECT FROM {AUDIT_TABLE} a WHERE a.xmin = t.xmin)"
        );
        let rows = self.query(&sql, &[]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let (count, places): (i64, Option<Vec<String>>) = (self.cell(row, 0)?, self.cell(row, 1)?);
        Ok((count > 0).then(|| {
            let places = places.unwrap_or_default().join(" ");
            let rows = if count == 1 { "1 row".to_owned() } else { format!("{count} rows") };
            let what = format!("{rows} written without a fence update (ctid {places})");
            let remedy = "a writer bypassed the fence, or another application inserts or updates rows in this table";
            Finding::violation("stray_row", &table.name, what, remedy)
        }))
    }

    /// Returns a table's column names and type OIDs. The result is empty if the table does not exist.
    async fn columns(&self, table: &str) -> Result<BTreeMap<String, u32>, VerifyError> {
        let sql = "SELECT attname::text, atttypid FROM pg_attribute
            WHERE attrelid = to_regclass($1::text) AND attnum > 0 AND NOT attisdropped";
        let rows = self.query(sql, &[table]).await?;
        rows.iter().map(|row| Ok((self.cell(row, 0)?, self.cell(row, 1)?))).collect()
    }

    fn state(&self, flow: String, row: &Row, at: usize) -> Result<Fence, VerifyError> {
        Ok(Fence {
            flow,
            token: Rank(self.cell(row, at)?, self.cell(row, at + 1)?, self.cell(row, at + 2)?),
            holder: self.cell(row, at + 3)?,
            seq: self.cell(row, at + 4)?,
            nonce: self.cell(row, at + 5)?,
            position: self.cell(row, at + 6)?,
            origin: self.cell(row, at + 7)?,
        })
    }

    fn entry(&self, row: &Row) -> Result<Option<TrailEntry>, VerifyError> {
        let (op, flow): (String, String) = (self.cell(row, 1)?, self.cell(row, 2)?);
        let part = |at: usize| match self.cell::<Option<i64>>(row, at)? {
            Some(_) => self.state(flow.clone(), row, at).map(Some),
            None => Ok(None),
        };
        let (id, old, new) = (self.cell(row, 0)?, part(3)?, part(3 + queries::FENCE_COLUMNS.len())?);
        Ok((op != "began").then_some(TrailEntry { id, old, new, baseline: op == "seen" }))
    }

    fn cell<'r, T: FromSql<'r>>(&self, row: &'r Row, at: usize) -> Result<T, VerifyError> {
        row.try_get(at).map_err(|error| VerifyError::Refused(format!("{}: {error}", self.name())))
    }

    async fn query(&self, sql: &str, values: &[&str]) -> Result<Vec<Row>, VerifyError> {
        self.rows(sql, values).await?.try_collect().await.map_err(|error| self.blame(&error))
    }

    async fn rows(&self, sql: &str, values: &[&str]) -> Result<RowStream, VerifyError> {
        let values = values.iter().map(|value| (*value, Type::TEXT));
        self.connection.client.query_typed_raw(sql, values).await.map_err(|error| self.blame(&error))
    }

    async fn batch(&self, sql: &str) -> Result<(), VerifyError> {
        self.connection.client.batch_execute(sql).await.map_err(|error| self.blame(&error))
    }

    fn blame(&self, error: &tokio_postgres::Error) -> VerifyError {
        blame(&self.connection, error)
    }
}

fn blame(connection: &Inspection, error: &tokio_postgres::Error) -> VerifyError {
    let reason = connection.error_reason(error);
    match error.code().map(|code| code.code()) {
        Some("57014") => VerifyError::Refused(format!("{}; increase --timeout", reason.detail)),
        _ => reason.into(),
    }
}

/// Runs a script that modifies the database.
pub(super) async fn run(url: &Secret, script: &str) -> Result<(), VerifyError> {
    let connection = Inspection::open(url, APPLICATION_NAME).await?;
    connection.client.batch_execute(script).await.map_err(|error| blame(&connection, &error))
}

fn quoted_table(name: &str) -> String {
    name.split('.').map(quoted).collect::<Vec<_>>().join(".")
}

/// Returns a SQL expression for the column as a `bigint`. Integer types are cast directly. For other types, the text is
/// parsed if it looks like an integer.
fn number(column: &str, oid: u32) -> String {
    match oid {
        20 | 21 | 23 => format!("{column}::bigint"),
        _ => format!("CASE WHEN {column}::text ~ '^-?[0-9]{{1,18}}$' THEN {column}::text::bigint END"),
    }
}
