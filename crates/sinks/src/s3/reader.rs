//! Reads the files and rejected records below a prefix, for `tenure verify`.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parquet::{
    errors::Result as ParquetResult,
    file::reader::{FileReader as _, SerializedFileReader},
    record::Field,
    schema::types::Type,
};
use tenure_aws::s3::S3Limits;
use tenure_codec::record::Rejected;
use tenure_document::{
    flow::{
        Reason,
        reason::Code,
        spec::{FileLayout, S3Location},
    },
    id::FlowId,
};
use tenure_flow_rules::{files::FileCommit, gap::Gap};
use tokio::time::{Instant, sleep};

use super::{
    log::{FileLog, HIVE_PREFIX},
    rejected,
    store::ObjectStore,
};

/// Number of objects that are read at the same time.
const CONCURRENT_READS: usize = 8;
/// How long a committed file is waited for.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(1);
const PUBLISH_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_FILE_BYTES: usize = 1024 * 1024 * 1024;

/// Read-only access to a prefix. Files never change, so a flow's state defines a snapshot of that flow.
pub struct S3Reader {
    store: ObjectStore,
}

impl S3Reader {
    /// Creates a reader. `timeout` applies to each request, such as the download of a file.
    ///
    /// # Errors
    /// Fails if a key cannot be read or a setting is invalid.
    pub fn new(location: &S3Location, timeout: Duration) -> Result<S3Reader, Reason> {
        Ok(S3Reader { store: ObjectStore::new(location, S3Limits { timeout, max_response_bytes: MAX_FILE_BYTES })? })
    }

    /// Returns a log that lists a flow's files in both layouts.
    fn any_layout<'l>(&'l self, flow: &'l FlowId) -> FileLog<'l> {
        FileLog::new(&self.store, flow).with_layout(FileLayout::Hive)
    }

    /// Returns the bucket and prefix.
    pub fn url(&self) -> &str {
        &self.store.url
    }

    /// Returns the current state of every flow that has written to the prefix.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn flows(&self) -> Result<Vec<(FlowId, FileCommit)>, Reason> {
        let folders = [self.store.folders("").await?, self.store.folders("_tenure/").await?].concat();
        let ids = folders.iter().map(|name| name.strip_prefix(HIVE_PREFIX).unwrap_or(name));
        let flows = BTreeSet::from_iter(ids.filter_map(|name| FlowId::new(name).ok()));
        let read = async |flow: FlowId| {
            let log = self.any_layout(&flow);
            let newest = log.newest().await?;
            // The holder publishes a file just after its commit. A file that stays missing may have been loaded.
            if let Some(file) = newest.as_ref().and_then(|newest| newest.staged.as_deref()) {
                let end = Instant::now() + PUBLISH_TIMEOUT;
                while !log.has(file).await? && Instant::now() < end {
                    sleep(PUBLISH_POLL_INTERVAL).await;
                }
            }
            Ok::<_, Reason>(Vec::from_iter(newest.map(|newest| (flow, newest))))
        };
        stream::iter(flows).map(read).buffered(CONCURRENT_READS).try_concat().await
    }

    /// Calls `take` with the values of `columns` in each row up to the file `newest`. Returns the names of all columns
    /// that these files have. A column that a file lacks is NULL.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub async fn rows(
        &self,
        flow: &FlowId,
        newest: &FileCommit,
        columns: &[&str],
        mut take: impl FnMut(&mut [Option<String>]),
    ) -> Result<BTreeSet<String>, Reason> {
        let (log, mut found) = (self.any_layout(flow), BTreeSet::new());
        let names = log.files("", 0).await?.into_iter().filter(|(file, _)| *file <= newest.file).map(|(_, name)| name);
        let download = async |name: String| self.store.download(&name).await.map(|file| (name, file));
        let mut files = stream::iter(names).map(download).buffered(CONCURRENT_READS);
        while let Some((name, file)) = files.try_next().await? {
            let read = file.map_or(Ok(()), |file| read_rows(file, columns, &mut found, &mut take));
            read.map_err(|error| self.store.error(Code::SinkRefuses, &name, error))?;
        }
        Ok(found)
    }

    /// Returns a flow's gaps, oldest first.
    ///
    /// # Errors
    /// Fails if the ledger's object cannot be read.
    pub async fn gaps(&self, flow: &FlowId) -> Result<Vec<Gap>, Reason> {
        let name = FileLog::new(&self.store, flow).own("gaps.json");
        Ok(self.store.read::<Vec<Gap>>(&name).await?.unwrap_or_default())
    }

    /// Calls `take` with each rejected record up to the file `newest`.
    ///
    /// # Errors
    /// Fails if an object cannot be read.
    pub async fn rejected(
        &self,
        flow: &FlowId,
        newest: &FileCommit,
        mut take: impl FnMut(Rejected),
    ) -> Result<(), Reason> {
        let log = FileLog::new(&self.store, flow);
        for part in rejected::parts(log, newest).await? {
            rejected::read(log, &part, newest.replayed..newest.rejected)
                .await?
                .into_iter()
                .for_each(|it| take(it.record));
        }
        Ok(())
    }
}

fn read_rows(
    file: Bytes,
    columns: &[&str],
    found: &mut BTreeSet<String>,
    take: &mut dyn FnMut(&mut [Option<String>]),
) -> ParquetResult<()> {
    let file = SerializedFileReader::new(file)?;
    let schema = file.metadata().file_metadata().schema();
    found.extend(schema.get_fields().iter().map(|field| field.name().to_owned()));
    let index = |name: &str| columns.iter().position(|column| column.eq_ignore_ascii_case(name));
    let fields = schema.get_fields().iter().filter(|field| index(field.name()).is_some()).cloned().collect();
    let mut values = vec![None; columns.len()];
    for row in file.get_row_iter(Some(Type::group_type_builder(schema.name()).with_fields(fields).build()?))? {
        for (name, field) in row?.into_columns() {
            values[index(&name).expect("only these columns are read")] = match field {
                Field::Null => None,
                Field::Str(text) => Some(text),
                Field::TimestampMicros(micros) => Some(micros.to_string()),
                Field::Double(number) => Some(number.to_string()),
                decimal @ Field::Decimal(_) => {
                    let text = decimal.to_string();
                    Some(text.trim_end_matches('0').strip_suffix('.').unwrap_or(&text).to_owned())
                }
                other => Some(other.to_string()),
            };
        }
        take(&mut values);
    }
    Ok(())
}
