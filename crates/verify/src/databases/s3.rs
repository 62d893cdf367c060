//! Reads what `tenure verify` needs from Parquet files in S3. The store cannot run queries, so the checked columns are
//! copied to a temporary SQLite file. That file can sort more rows than fit in memory.

use std::{
    collections::BTreeSet,
    fmt::Display,
    time::{Duration, Instant},
};

use rusqlite::{Connection, params, params_from_iter};
use tenure_codec::record::Rejected;
use tenure_document::{flow::spec::S3Location, id::FlowId};
use tenure_flow_rules::{files::FileCommit, gap::Gap};
use tenure_sinks::s3::S3Reader;

use super::{VerifyError, queries::quoted, sqlite};
use crate::{
    broker::OffsetColumns,
    fence::Fences,
    moment::{SinkFacts, gaps_to_read},
    rows::RecordedGap,
    target::{CheckedSink, CheckedTable, S3_FLOW_COLUMN},
};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const SETUP: &str = "PRAGMA journal_mode = off; PRAGMA synchronous = off; BEGIN;
    CREATE TABLE tenure_flow_fence (flow, lineage, epoch, attempt, holder, seq, nonce, position, origin, about, at);
    CREATE TABLE tenure_rejected (flow, error, raw, length);
    CREATE INDEX by_flow ON tenure_rejected (flow)";

/// A prefix in an S3 bucket.
pub struct OpenS3 {
    reader: Box<S3Reader>,
    limit: Duration,
}

impl OpenS3 {
    pub(super) fn open(location: &S3Location, limit: Duration) -> Result<OpenS3, VerifyError> {
        Ok(OpenS3 { reader: Box::new(S3Reader::new(location, limit)?), limit })
    }

    pub(super) fn name(&self) -> String {
        self.reader.url().to_owned()
    }

    /// A prefix holds only one table, which exists once a flow has claimed it.
    pub(super) async fn has(&self, _table: &str) -> Result<bool, VerifyError> {
        Ok(!self.reader.flows().await?.is_empty())
    }

    pub(super) async fn fences(&self) -> Result<Option<Fences>, VerifyError> {
        self.with_copy(None, sqlite::File::fences).await
    }

    pub(super) async fn read_facts(&self, target: &CheckedSink) -> Result<SinkFacts, VerifyError> {
        let mut facts = self.with_copy(target.tables.first(), |copy| copy.read_facts(target)).await?;
        for flow in gaps_to_read(target, &facts) {
            let Ok(id) = FlowId::new(&flow) else { continue };
            let Ok(gaps) = self.reader.gaps(&id).await else { break };
            facts.gaps.insert(flow, gaps.into_iter().map(recorded_gap).collect());
        }
        Ok(facts)
    }

    async fn with_copy<T>(
        &self,
        table: Option<&CheckedTable>,
        read: impl FnOnce(&sqlite::File) -> Result<T, VerifyError>,
    ) -> Result<T, VerifyError> {
        let (flows, file) = (self.reader.flows().await?, tempfile::NamedTempFile::new().map_err(cannot_copy)?);
        if !flows.is_empty() {
            let copy = Connection::open(file.path()).map_err(cannot_copy)?;
            copy.execute_batch(SETUP).and_then(|()| copy_fences(&copy, &flows)).map_err(cannot_copy)?;
            if let Some(table) = table {
                self.copy_rows(&copy, table, &flows).await?;
                self.copy_rejected(&copy, &flows).await?;
            }
            copy.execute_batch("COMMIT").map_err(cannot_copy)?;
        }
        read(&sqlite::File::open(&file.path().to_string_lossy(), self.limit)?)
    }

    async fn copy_rows(
        &self,
        copy: &Connection,
        table: &CheckedTable,
        flows: &[(FlowId, FileCommit)],
    ) -> Result<(), VerifyError> {
        let mut columns = vec![S3_FLOW_COLUMN];
        let offsets = table.offset_columns().into_iter().flat_map(OffsetColumns::names);
        for name in table.per.iter().chain(offsets).chain(table.sequence.as_ref().map(|it| &it.column)) {
            if !columns.iter().any(|known| known.eq_ignore_ascii_case(name)) {
                columns.push(name);
            }
        }
        let (name, list) = (quoted(&table.name), Vec::from_iter(columns.iter().copied().map(quoted)).join(", "));
        copy.execute_batch(&format!("CREATE TABLE {name} ({list})")).map_err(cannot_copy)?;
        // Store integers as numbers, but keep other texts such as `007` unchanged.
        let value = |n| format!("iif(CAST(CAST(?{n} AS INTEGER) AS TEXT) = ?{n}, CAST(?{n} AS INTEGER), ?{n})");
        let values = Vec::from_iter((1..=columns.len()).map(value)).join(", ");
        let mut insert = copy.prepare(&format!("INSERT INTO {name} VALUES ({values})")).map_err(cannot_copy)?;
        let (mut found, mut error, mut rows, mut reported) = (BTreeSet::new(), None, 0_u64, Instant::now());
        for (number, (flow, newest)) in (1..).zip(flows) {
            let add = |values: &mut [Option<String>]| {
                values[0] = Some(flow.to_string());
                error = error.take().or_else(|| insert.execute(params_from_iter(&*values)).err());
                rows += 1;
                if reported.elapsed() >= PROGRESS_INTERVAL {
                    anstream::eprintln!("{}: {rows} rows read, at flow {number} of {}", self.name(), flows.len());
                    reported = Instant::now();
                }
            };
            found.extend(self.reader.rows(flow, newest, &columns, add).await?);
            error.take().map_or(Ok(()), |error| Err(cannot_copy(error)))?;
        }
        // Flows that have stored no rows have no files.
        if found.is_empty() {
            return Ok(());
        }
        match columns[1..].iter().find(|wanted| !found.iter().any(|name: &String| name.eq_ignore_ascii_case(wanted))) {
            Some(missing) => Err(VerifyError::Missing(format!(
                "{} has no column {missing} (it has {} and {S3_FLOW_COLUMN})",
                self.name(),
                Vec::from_iter(found).join(", ")
            ))),
            None => Ok(()),
        }
    }

    async fn copy_rejected(&self, copy: &Connection, flows: &[(FlowId, FileCommit)]) -> Result<(), VerifyError> {
        let mut insert = copy.prepare("INSERT INTO tenure_rejected VALUES (?, ?, ?, ?)").map_err(cannot_copy)?;
        let mut failure = None;
        for (flow, newest) in flows {
            let add = |Rejected { error, raw, length, .. }| {
                failure = failure
                    .take()
                    .or_else(|| insert.execute(params![flow.as_str(), error, &*raw, length as i64]).err());
            };
            self.reader.rejected(flow, newest, add).await?;
        }
        failure.map_or(Ok(()), |error| Err(cannot_copy(error)))
    }
}

fn copy_fences(copy: &Connection, flows: &[(FlowId, FileCommit)]) -> rusqlite::Result<()> {
    let mut insert =
        copy.prepare("INSERT INTO tenure_flow_fence VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, datetime(?, 'unixepoch'))")?;
    for (flow, FileCommit { token, holder, seq, nonce, position, origin, about, at, .. }) in flows {
        let [lineage, epoch, seq, nonce, origin] =
            [token.lineage, token.epoch, *seq, *nonce, *origin].map(u64::cast_signed);
        let (flow, attempt) = (flow.as_str(), token.attempt);
        insert.execute(params![
            flow,
            lineage,
            epoch,
            attempt,
            holder,
            seq,
            nonce,
            position,
            origin,
            about,
            at / 1000
        ])?;
    }
    Ok(())
}

fn recorded_gap(gap: Gap) -> RecordedGap {
    let records = gap.records.map(|records| records.as_str().to_owned());
    RecordedGap::new([Some(gap.reason), gap.position_before, gap.position_after, records])
}

fn cannot_copy(error: impl Display) -> VerifyError {
    VerifyError::Refused(format!("cannot write a temporary file: {error}; set TMPDIR to a directory with free space"))
}
