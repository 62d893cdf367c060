//! Encodes one batch, and commits it by creating its file.

use bytes::Bytes;
use futures_util::future::try_join;
use tenure_codec::record::Batch;
use tenure_core::flow::{Reason, files::FileCommit};
use tenure_pipeline::{
    committer::{all_rejected_reason, too_many_rejected},
    sink::Written,
};

use super::{file::Schema, log::FileLog, rejected};
use crate::own_tables::rejected::rejected_record;

/// A batch that is ready to be sent. Sending it again has no further effect.
pub(super) struct Upload {
    pub(super) commit: FileCommit,
    file: Bytes,
    /// The names and contents of the objects with rejected records that have not been sent yet.
    rejected: Vec<(String, Bytes)>,
    result: Written,
}

impl Upload {
    /// Encodes `batch` as the file for `commit`. `rejected_before` counts the flow's consecutive rejected rows.
    pub(super) fn encode(
        schema: &Schema,
        batch: Batch,
        mut commit: FileCommit,
        rejected_before: u32,
    ) -> Result<Upload, Reason> {
        let Batch { rows, rejected: mut records, replayed, tap, .. } = batch;
        let (columns, invalid) = schema.convert(&rows);
        let accepted = rows.len() - invalid.len();
        if let Some(last) = invalid.last()
            && replayed.is_empty()
            && too_many_rejected(rejected_before, accepted, invalid.len())
        {
            return Err(all_rejected_reason("the s3 sink", rejected_before as usize + invalid.len(), &last.error));
        }
        records.extend(invalid.iter().map(|row| rejected_record(&schema.names, &rows, row, &tap)));
        drop(rows);
        // A replay takes the oldest records first, so one number marks all records that have been replayed.
        let ends = replayed.iter().filter_map(|id| id.0.parse::<u64>().ok()?.checked_add(1));
        commit.replayed = ends.fold(commit.replayed, u64::max).min(commit.rejected);
        let rejected = rejected::encode(&records, &commit);
        commit.rejected += records.len() as u64;
        let result = Written::Committed { rows: accepted as u64, rejected: records.len() as u64 };
        Ok(Upload { file: schema.file(columns, &commit)?, commit, rejected, result })
    }

    /// Makes one attempt to create the file after `previous`. After an error, another attempt may succeed.
    pub(super) async fn send(&mut self, log: FileLog<'_>, previous: &FileCommit) -> Result<Written, Reason> {
        // If files have been deleted, a free number no longer proves that this node still holds the flow.
        let (hint, has_previous) = try_join(log.hint(), log.store.exists(&log.name(previous.file))).await?;
        let later = hint.filter(|hint| hint.file > previous.file);
        let found = if has_previous && later.is_none() {
            while let Some((name, records)) = self.rejected.last() {
                log.store.create(&log.own(name), records.clone()).await?;
                self.rejected.pop();
            }
            log.create(&self.commit, self.file.clone()).await?
        } else {
            match log.footer(self.commit.file).await?.or(later) {
                Some(found) => found,
                None => return Ok(Written::Failed(log.lost(previous.file, previous.position.as_deref()))),
            }
        };
        if let Err(by) = self.commit.outcome(&found) {
            return Ok(Written::Fenced { by });
        }
        log.save_hint(&self.commit).await;
        Ok(self.result.clone())
    }
}
