//! The numbered files of one flow.

use bytes::Bytes;
use tenure_core::{
    flow::{Reason, files::FileCommit, reason::Code},
    id::FlowId,
};
use tracing::warn;

use super::{file, store::ObjectStore};

/// The number of bytes that are first read from the end of a file. They hold the footer of about a hundred columns.
const TAIL_BYTES: usize = 16 * 1024;

#[derive(Clone, Copy)]
pub(super) struct FileLog<'l> {
    pub(super) store: &'l ObjectStore,
    pub(super) flow: &'l FlowId,
}

impl FileLog<'_> {
    pub(super) fn name(self, file: u64) -> String {
        format!("{}/{file:012}.parquet", self.flow)
    }

    /// Returns the full name of one of Tenure's own objects for this flow.
    pub(super) fn own(self, name: &str) -> String {
        format!("_tenure/{}/{name}", self.flow)
    }

    /// Lists the numbers of the files from `first` on.
    pub(super) async fn numbers(self, first: u64) -> Result<Vec<u64>, Reason> {
        let names = self.store.list(&format!("{}/", self.flow), &format!("{first:012}")).await?;
        let number = |name: &String| name.strip_suffix(".parquet").filter(|digits| digits.len() == 12)?.parse().ok();
        Ok(names.iter().filter_map(number).collect())
    }

    /// Reads the copy of the newest footer, which may be behind the files.
    pub(super) async fn hint(self) -> Result<Option<FileCommit>, Reason> {
        self.store.read(&self.own("newest.json")).await
    }

    /// Saves the hint for a file that has been created. The file counts even if this fails.
    pub(super) async fn save_hint(self, commit: &FileCommit) {
        let newer = |hint: Option<FileCommit>| hint.is_none_or(|hint| hint.file < commit.file).then(|| commit.clone());
        if let Err(reason) = self.store.update(&self.own("newest.json"), newer).await {
            warn!(flow = %self.flow, %reason, "cannot note the flow's newest file; retrying with its next file");
        }
    }

    /// Reads the flow's current state.
    pub(super) async fn newest(self) -> Result<Option<FileCommit>, Reason> {
        let hint = self.hint().await?;
        let listed = match self.numbers(hint.as_ref().map_or(0, |hint| hint.file)).await?.into_iter().max() {
            Some(file) => Some(self.existing_footer(file).await?),
            None => None,
        };
        Ok(FileCommit::newest(listed, hint))
    }

    /// Creates the file for `commit`, and returns the footer of the file that has its number afterwards.
    pub(super) async fn create(self, commit: &FileCommit, file: Bytes) -> Result<FileCommit, Reason> {
        if self.store.create(&self.name(commit.file), file).await? {
            Ok(commit.clone())
        } else {
            self.existing_footer(commit.file).await
        }
    }

    async fn existing_footer(self, file: u64) -> Result<FileCommit, Reason> {
        let gone = || self.store.error(Code::SinkUnreachable, &self.name(file), "the file has just been deleted");
        self.footer(file).await?.ok_or_else(gone)
    }

    pub(super) async fn footer(self, number: u64) -> Result<Option<FileCommit>, Reason> {
        let name = self.name(number);
        let mut tail = self.store.tail(&name, TAIL_BYTES).await?;
        if let Some(length) = tail.as_deref().and_then(file::footer_length).filter(|length| *length > TAIL_BYTES) {
            tail = self.store.tail(&name, length).await?;
        }
        tail.map(|tail| file::footer(&tail, number).map_err(|why| self.store.error(Code::SinkRefuses, &name, why)))
            .transpose()
    }

    /// Returns the error for a flow whose newest file was deleted. `position` was stored in that file.
    pub(super) fn lost(self, file: u64, position: Option<&str>) -> Reason {
        let remedy = match position.filter(|position| !position.is_empty()) {
            Some(position) => {
                format!("choose where to continue with `tenure flow seek`; the file ended at position {position:?}")
            }
            None => "continue with `tenure flow restart --from-start`".to_owned(),
        };
        let why = format!("the flow's newest file was deleted; exclude it from expiry and compaction, and {remedy}");
        self.store.error(Code::SinkRefuses, &self.name(file), why)
    }
}
