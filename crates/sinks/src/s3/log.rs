//! The objects of one flow: its state and its numbered files.

use tenure_document::{
    flow::{
        Reason,
        reason::Code,
        spec::{FileLayout, FilePartition},
    },
    id::FlowId,
};
use tenure_flow_rules::{
    files::{FileCommit, FileFormat, StagedFile},
    gap::SinkTime,
};
use time::UtcDateTime;

use super::{
    file,
    store::{ObjectStore, ObjectVersion, to_json},
};

/// The number of bytes that are first read from the end of a file. They hold the footer of about a hundred columns.
const TAIL_BYTES: usize = 16 * 1024;
/// Upper bound on the difference between two nodes' clocks. S3 refuses a request whose time is 15 minutes off.
const MAX_CLOCK_SKEW_MS: SinkTime = 3600 * 1000;

/// Precedes the flow's ID in the name of its folder, with `layout: hive`.
pub(super) const HIVE_PREFIX: &str = "flow=";

#[derive(Clone, Copy)]
pub(super) struct FileLog<'l> {
    pub(super) store: &'l ObjectStore,
    pub(super) flow: &'l FlowId,
    pub(super) layout: FileLayout,
}

impl<'l> FileLog<'l> {
    pub(super) fn new(store: &'l ObjectStore, flow: &'l FlowId) -> FileLog<'l> {
        FileLog { store, flow, layout: FileLayout::Plain }
    }

    pub(super) fn with_layout(self, layout: FileLayout) -> FileLog<'l> {
        FileLog { layout, ..self }
    }

    fn folder(self) -> String {
        format!("{}{}/", if self.layout == FileLayout::Hive { HIVE_PREFIX } else { "" }, self.flow)
    }

    fn name(self, file: u64) -> String {
        format!("{}{file:012}.parquet", self.folder())
    }

    /// Returns the name of a batch's file, which includes the folders of its partition.
    pub(super) fn partitioned_name(self, commit: &FileCommit, partition: Option<FilePartition>) -> String {
        let Some(partition) = partition else { return self.name(commit.file) };
        let time = utc(commit.at);
        let hour = if partition == FilePartition::Hour { format!("hour={:02}/", time.hour()) } else { String::new() };
        format!("{}date={}/{hour}{:012}.parquet", self.folder(), time.date(), commit.file)
    }

    /// Returns the full name of one of Tenure's own objects for this flow.
    pub(super) fn own(self, name: &str) -> String {
        format!("_tenure/{}/{name}", self.flow)
    }

    pub(super) fn state_name(self) -> String {
        self.own("newest.json")
    }

    /// Reads the state object. In version 1, it may be behind the files.
    pub(super) async fn state(self) -> Result<Option<(FileCommit, ObjectVersion)>, Reason> {
        self.store.read_with_version(&self.state_name()).await
    }

    /// Writes a state of version 2. See [`ObjectStore::replace`].
    pub(super) async fn write_state(
        self,
        state: &FileCommit,
        expected: Option<&ObjectVersion>,
    ) -> Result<Option<ObjectVersion>, Reason> {
        self.store.replace(&self.state_name(), expected, to_json(state)).await
    }

    /// Reads the flow's current state, in either version.
    pub(super) async fn newest(self) -> Result<Option<FileCommit>, Reason> {
        let state = self.state().await?.map(|(state, _)| state);
        if state.as_ref().is_some_and(|state| state.version == FileFormat::FenceInState && !state.is_adopting) {
            return Ok(state);
        }
        Ok(self.last_footer("", state.as_ref().map_or(0, |state| state.file)).await?.or(state))
    }

    /// Lists the numbers and names of the files whose number is higher than `after`. The listing starts at the folder
    /// `from`, which is empty or ends with a slash. It includes the files from before a change to `layout: hive`.
    pub(super) async fn files(self, from: &str, after: u64) -> Result<Vec<(u64, String)>, Reason> {
        let earlier = (self.layout != FileLayout::Plain).then(|| self.with_layout(FileLayout::Plain).folder());
        let mut files = Vec::new();
        for folder in earlier.into_iter().chain([self.folder()]) {
            let names = self.store.list(&folder, &format!("{from}{:012}", after + 1)).await?;
            files.extend(names.iter().filter_map(|name| Some((number(name)?, format!("{folder}{name}")))));
        }
        files.retain(|(number, _)| *number > after);
        Ok(files)
    }

    /// Reads the footer of the last file, if its number is higher than `after`. See [`FileLog::files`].
    pub(super) async fn last_footer(self, from: &str, after: u64) -> Result<Option<FileCommit>, Reason> {
        let Some((number, name)) = self.files(from, after).await?.into_iter().max() else { return Ok(None) };
        let gone = || self.store.error(Code::SinkUnreachable, &name, "the file has just been deleted");
        self.footer(&name, number).await?.ok_or_else(gone).map(Some)
    }

    /// Reads the footer of the last file, if that file is later than `state`. The partitions of earlier days are not
    /// listed, because they can hold years of files.
    pub(super) async fn later_footer(
        self,
        state: &FileCommit,
        partition: Option<FilePartition>,
    ) -> Result<Option<FileCommit>, Reason> {
        // The flow may have had no partitions when it wrote its next file.
        let from = if partition.is_some() && self.store.tail(&self.name(state.file + 1), 1).await?.is_none() {
            format!("date={}/", utc(state.at - MAX_CLOCK_SKEW_MS).date())
        } else {
            String::new()
        };
        self.last_footer(&from, state.file).await
    }

    /// True if a file is published and has not been removed. Unlike a read, a listing also finds an archived file.
    pub(super) async fn has(self, file: &StagedFile) -> Result<bool, Reason> {
        let (folder, name) = file.name.rsplit_once('/').unwrap_or_default();
        Ok(self.store.list(folder, name.trim_end_matches(".parquet")).await?.iter().any(|found| found == name))
    }

    /// Reads the footer of the file with this name and number, if it exists.
    pub(super) async fn footer(self, name: &str, number: u64) -> Result<Option<FileCommit>, Reason> {
        let mut tail = self.store.tail(name, TAIL_BYTES).await?;
        if let Some(length) = tail.as_deref().and_then(file::footer_length).filter(|length| *length > TAIL_BYTES) {
            tail = self.store.tail(name, length).await?;
        }
        tail.map(|tail| file::footer(&tail, number).map_err(|why| self.store.error(Code::SinkRefuses, name, why)))
            .transpose()
    }
}

fn utc(at: SinkTime) -> UtcDateTime {
    UtcDateTime::from_unix_timestamp(at / 1000).unwrap_or(UtcDateTime::UNIX_EPOCH)
}

/// Returns the number of a file, given its name within the flow's folder. Returns `None` for any other object.
fn number(name: &str) -> Option<u64> {
    let mut parts = name.rsplit('/');
    let name =
        parts.next().filter(|_| parts.all(|folder| folder.starts_with("date=") || folder.starts_with("hour=")))?;
    name.strip_suffix(".parquet").filter(|digits| digits.len() == 12)?.parse().ok()
}
