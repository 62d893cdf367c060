//! Reads what `tenure verify` needs from MySQL or MariaDB. Each call uses one snapshot, which locks no rows.

use std::{convert::Infallible, time::Duration};

use tenure_document::flow::spec::Secret;
use tenure_sinks::mysql::{MySqlReader, MySqlRow, identifier, literal, table_name};

use super::{VerifyError, queries};
use crate::{
    broker::{OffsetColumns, PartitionTally},
    fence,
    fence::{Fence, Fences, Rank},
    moment::{SinkFacts, gaps_to_read, rejected_to_read},
    rows::{RecordedGap, RejectedRecords, Run, Tallies},
    target::{CheckedSink, CheckedTable},
};

const COUNT_REJECTED: &str = "SELECT flow, count(*), sum(error LIKE 'gap: %') FROM tenure_rejected GROUP BY flow";

/// A MySQL database that is known to accept connections.
pub struct OpenMySql {
    url: Secret,
    name: String,
    limit: Duration,
}

struct Snapshot(MySqlReader);

impl OpenMySql {
    pub(super) async fn open(url: &Secret, limit: Duration) -> Result<OpenMySql, VerifyError> {
        Ok(OpenMySql { url: url.clone(), name: Snapshot::take(url, limit).await?.0.to_string(), limit })
    }

    pub(super) fn name(&self) -> String {
        self.name.clone()
    }

    pub(super) async fn has(&self, table: &str) -> Result<bool, VerifyError> {
        Snapshot::take(&self.url, self.limit).await?.has(table).await
    }

    pub(super) async fn fences(&self) -> Result<Option<Fences>, VerifyError> {
        Ok(Snapshot::take(&self.url, self.limit).await?.fences().await?.fences)
    }

    pub(super) async fn read_facts(&self, target: &CheckedSink) -> Result<SinkFacts, VerifyError> {
        let mut snapshot = Snapshot::take(&self.url, self.limit).await?;
        let mut facts = snapshot.fences().await?;
        for table in &target.tables {
            let tallies = snapshot.tallies(table).await?;
            if let Some(columns) = table.offset_columns().filter(|_| tallies.is_some()) {
                facts.partitions.insert(table.name.clone(), snapshot.partitions(table, columns).await?);
            }
            facts.tables.push(tallies);
        }
        if snapshot.has("tenure_rejected").await? {
            snapshot.rejected(target, &mut facts).await?;
        }
        // The ledger is read last, because the connection cannot be used after an error.
        for flow in gaps_to_read(target, &facts) {
            let Ok(gaps) = snapshot.gaps(&flow).await else { break };
            facts.gaps.insert(flow, gaps);
        }
        Ok(facts)
    }
}

impl Snapshot {
    async fn take(url: &Secret, limit: Duration) -> Result<Snapshot, VerifyError> {
        Ok(Snapshot(Box::pin(MySqlReader::open(url, "tenure-verify", limit)).await?))
    }

    async fn has(&mut self, table: &str) -> Result<bool, VerifyError> {
        Ok(!self.0.columns(table).await?.is_empty())
    }

    async fn each(&mut self, query: &str, mut take: impl FnMut(MySqlRow)) -> Result<(), VerifyError> {
        let take = |row| {
            take(row);
            Ok::<_, Infallible>(())
        };
        Ok(self.0.each(query, take).await?)
    }

    async fn fences(&mut self) -> Result<SinkFacts, VerifyError> {
        let (mut facts, mut fences) = (SinkFacts::default(), Fences::new());
        if !self.has(fence::TABLE).await? {
            return Ok(facts);
        }
        let read = |row: MySqlRow| {
            let [flow, holder] = [0, 4].map(|column| row.text(column).unwrap_or_default());
            let [lineage, epoch, attempt, seq, nonce, origin, idle] = integers(&row, [1, 2, 3, 5, 6, 8, 9]);
            facts.idle.insert(flow.clone(), idle);
            facts.about.extend(row.text(10).map(|about| (flow.clone(), about)));
            let (token, position) = (Rank(lineage, epoch, attempt), row.text(7));
            fences.insert(flow.clone(), Fence { flow, token, holder, seq, nonce, position, origin });
        };
        self.each(&queries::fences("TIMESTAMPDIFF(SECOND, at, NOW(3))"), read).await?;
        Ok(SinkFacts { fences: Some(fences), ..facts })
    }

    async fn rejected(&mut self, target: &CheckedSink, facts: &mut SinkFacts) -> Result<(), VerifyError> {
        let counted = |row: MySqlRow| {
            let [count, losses] = integers(&row, [1, 2]);
            facts.rejected.extend(row.text(0).zip(Some(RejectedRecords::counted(count, losses))));
        };
        self.each(COUNT_REJECTED, counted).await?;
        if self.0.columns("tenure_rejected").await?.iter().any(|column| column == "context") {
            let repeated = |row: MySqlRow| {
                let [flow, context] = [0, 1].map(|column| row.text(column).unwrap_or_default());
                facts.rejected.entry(flow).or_default().add_repeats(&context);
            };
            self.each(queries::REPEATS, repeated).await?;
        }
        for (table, flow) in rejected_to_read(target, facts) {
            let Some(sequence) = &table.sequence else { continue };
            let query = format!("SELECT raw, length FROM tenure_rejected WHERE flow = {}", literal(&flow));
            let records = facts.rejected.entry(flow).or_default();
            let read =
                |row: MySqlRow| records.read(row.bytes(0).unwrap_or_default(), row.integer(1).unwrap_or(0), sequence);
            self.each(&query, read).await?;
        }
        Ok(())
    }

    async fn gaps(&mut self, flow: &str) -> Result<Vec<RecordedGap>, VerifyError> {
        let (query, mut gaps) = (queries::gaps(&literal(flow)), Vec::new());
        self.each(&query, |row| gaps.push(RecordedGap::new([0, 1, 2, 3].map(|column| row.text(column))))).await?;
        Ok(gaps)
    }

    /// Summarises a table's rows like [`queries::runs`].
    async fn tallies(&mut self, table: &CheckedTable) -> Result<Option<Tallies>, VerifyError> {
        let (found, sequence) = (self.0.columns(&table.name).await?, table.sequence.as_ref());
        if found.is_empty() {
            return Ok(None);
        }
        let mut wanted = table.per.iter().chain(sequence.map(|it| &it.column));
        if let Some(missing) = wanted.find(|wanted| !found.iter().any(|column| column.eq_ignore_ascii_case(wanted))) {
            let (sink, table, found) = (&self.0, &table.name, found.join(", "));
            return Err(VerifyError::Missing(format!("{sink}: {table} has no column {missing} (it has {found})")));
        }
        let gapless = sequence.is_some_and(|it| it.gapless);
        let island = if gapless {
            "CAST(s AS DECIMAL(20)) - row_number() OVER (PARTITION BY g, c ORDER BY s)"
        } else {
            queries::DUPLICATE_NUMBER
        };
        let query = format!(
            "SELECT g, min(s), max(s), sum(c), c
             FROM (SELECT g, s, c, {island} AS island
                   FROM (SELECT g, s, count(*) AS c FROM (SELECT {} AS g, {} AS s FROM {}) r GROUP BY g, s) n) p
             GROUP BY g, c, island, s IS NULL ORDER BY g, min(s)",
            text(table.per.as_ref()),
            sequence.map_or_else(|| "NULL".to_owned(), |it| number(&it.column)),
            table_name(&table.name)
        );
        let mut tallies = Tallies::new();
        let add = |row: MySqlRow| {
            let [rows, copies] = integers(&row, [3, 4]);
            let run = Run { group: row.text(0), span: row.integer(1).zip(row.integer(2)), rows, copies };
            tallies.entry(run.group.clone()).or_default().add(&run, gapless);
        };
        self.each(&query, add).await?;
        Ok(Some(tallies))
    }

    /// Summarises a table's offsets like [`queries::partitions`].
    async fn partitions(
        &mut self,
        table: &CheckedTable,
        columns: &OffsetColumns,
    ) -> Result<Vec<PartitionTally>, VerifyError> {
        let query = format!(
            "SELECT g, p, max(s), sum(c > 1), min(IF(c > 1, s, NULL))
             FROM (SELECT g, p, s, count({}) AS c FROM (SELECT {} AS g, {} AS p, {} AS s, {} AS a FROM {}) r
                   GROUP BY g, p, s) n
             GROUP BY g, p, s IS NULL ORDER BY g, p",
            if columns.arrival().is_some() { "DISTINCT a" } else { "*" },
            text(table.per.as_ref()),
            columns.partition.as_deref().map_or_else(|| "0".to_owned(), number),
            number(&columns.offset),
            text(columns.arrival()),
            table_name(&table.name)
        );
        let mut tallies = Vec::new();
        let add = |row: MySqlRow| {
            let [partition, last, repeated, first_repeated] = [1, 2, 3, 4].map(|column| row.integer(column));
            tallies.push(PartitionTally {
                group: row.text(0),
                partition,
                last,
                repeated: repeated.unwrap_or(0),
                first_repeated,
            });
        };
        self.each(&query, add).await?;
        Ok(tallies)
    }
}

fn integers<const N: usize>(row: &MySqlRow, columns: [usize; N]) -> [i64; N] {
    columns.map(|column| row.integer(column).unwrap_or(0))
}

/// Returns the expression for a column as bytes, so that its collation does not merge values that differ in case.
fn text(column: Option<&String>) -> String {
    column.map_or_else(|| "NULL".to_owned(), |name| format!("CAST(CAST({} AS CHAR(255)) AS BINARY)", identifier(name)))
}

/// Returns the expression for a column as an integer, which is NULL for any other value.
fn number(column: &str) -> String {
    format!("IF(CAST({0} AS CHAR) REGEXP '^-?[0-9]{{1,19}}([.]0*)?$', CAST({0} AS SIGNED), NULL)", identifier(column))
}
