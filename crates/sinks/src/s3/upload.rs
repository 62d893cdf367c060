//! Encodes one batch, and commits it.

use bytes::Bytes;
use tenure_codec::record::{Batch, PositionTag};
use tenure_connector::{
    committer::{all_rejected_reason, too_many_rejected},
    sink::{Written, nonce_rng},
};
use tenure_document::flow::Reason;
use tenure_flow_rules::{
    files::{CommitCheck, FileCommit, StagedFile},
    gap::SinkTime,
};
use tracing::debug;

use super::{
    claim::{MAX_STATE_ATTEMPTS, Publication, keeps_changing, publish},
    file::Schema,
    handle::{FlowFiles, HeldState},
    log::FileLog,
    rejected,
    store::ObjectVersion,
};
use crate::own_tables::rejected::rejected_record;

/// A batch that is ready to be sent. Sending it again has no further effect.
pub(super) struct Upload {
    commit: FileCommit,
    /// Absent if the batch needs no file.
    file: Option<Bytes>,
    /// The names and contents of the objects with rejected records that have not been sent yet.
    rejected: Vec<(String, Bytes)>,
    result: Written,
    /// Whether the batch may have been committed by an earlier attempt.
    is_unconfirmed: bool,
}

impl Upload {
    /// Encodes the batch that follows `previous`. `rejected_before` counts the flow's consecutive rejected rows.
    pub(super) fn encode(
        schema: &Schema,
        batch: Batch,
        previous: &FileCommit,
        now: SinkTime,
        rejected_before: u32,
    ) -> Result<Upload, Reason> {
        let Batch { rows, rejected: mut records, replayed, tap, position, tag, .. } = batch;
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
        let position = position.as_ref().map(|position| &*position.0);
        let nonce = tag.in_nonce(PositionTag::untagged(nonce_rng().next_u64()));
        let mut commit = previous.next_batch(position, accepted > 0, nonce, now);
        // A replay takes the oldest records first, so one number marks all records that have been replayed.
        let ends = replayed.iter().filter_map(|id| id.0.parse::<u64>().ok()?.checked_add(1));
        commit.replayed = ends.fold(commit.replayed, u64::max).min(commit.rejected);
        let rejected = rejected::encode(&records, &commit);
        commit.rejected += records.len() as u64;
        let result = Written::Committed { rows: accepted as u64, rejected: records.len() as u64 };
        let file = (commit.file > previous.file).then(|| schema.file(columns, &commit)).transpose()?;
        Ok(Upload { commit, file, rejected, result, is_unconfirmed: false })
    }

    /// Makes one attempt to commit the batch, and updates `held` if that succeeds. After an error, another attempt may
    /// succeed.
    pub(super) async fn send(&mut self, flow: &FlowFiles, held: &mut HeldState) -> Result<Written, Reason> {
        let log = flow.log();
        self.send_rejected(log).await?;
        // Each attempt stages the file again, because the store may have discarded the upload during a long outage.
        let mut commit = self.commit.clone();
        for _ in 0..MAX_STATE_ATTEMPTS {
            if self.is_unconfirmed {
                match log.state().await? {
                    None => flow.prepare_restore(held, None)?,
                    Some((found, version)) if found.is_older_than(&held.state) => {
                        flow.prepare_restore(held, Some(version))?;
                    }
                    Some((found, version)) => match commit.check(&held.state, &found) {
                        CommitCheck::Committed => return self.finish(flow, held, found, version).await,
                        CommitCheck::Unchanged => held.version = Some(version),
                        CommitCheck::Fenced(by) => {
                            discard(flow, commit.staged.as_deref()).await;
                            return Ok(Written::Fenced { by });
                        }
                    },
                }
            }
            if let Some(file) = self.file.as_ref().filter(|_| commit.staged.is_none()) {
                let staged = log.store.stage(log.partitioned_name(&commit, flow.partition), file.clone()).await?;
                commit.staged = Some(Box::new(StagedFile { follows: held.state.position.clone(), ..staged }));
            }
            self.is_unconfirmed = true;
            if let Some(version) = log.write_state(&commit, held.version.as_ref()).await? {
                return self.finish(flow, held, commit, version).await;
            }
        }
        Err(keeps_changing(log))
    }

    async fn send_rejected(&mut self, log: FileLog<'_>) -> Result<(), Reason> {
        while let Some((name, records)) = self.rejected.last() {
            log.store.create(&log.own(name), records.clone()).await?;
            self.rejected.pop();
        }
        Ok(())
    }

    /// Publishes the file of the committed batch. `stored` is the batch's state, or that of a later claim.
    async fn finish(
        &self,
        flow: &FlowFiles,
        held: &mut HeldState,
        stored: FileCommit,
        version: ObjectVersion,
    ) -> Result<Written, Reason> {
        let log = flow.log();
        if let Some(file) = stored.staged.as_deref() {
            match publish(flow, &stored, file, self.file.as_ref()).await? {
                Publication::Visible => {}
                Publication::Displaced(last) => {
                    // If this condition fails, another writer has found the same conflict or has restored the state.
                    log.write_state(&last, Some(&version)).await?;
                    flow.report_restored_state("its newest file");
                    discard(flow, Some(file)).await;
                    return Ok(Written::Fenced { by: last.token });
                }
                Publication::UploadGone => {
                    // If the state is unchanged, no other node has published the file.
                    if !log.has(file).await? && log.state().await?.is_some_and(|(state, _)| state == stored) {
                        flow.report_missing(&held.grant, &stored, file);
                    }
                }
            }
        }
        // After another claim, the outdated version makes the next batch fail.
        if stored.revision() == self.commit.revision() {
            held.version = Some(version);
        }
        held.state = self.commit.clone();
        Ok(self.result.clone())
    }
}

/// Frees the space of a file that will never be published. A claim publishes any committed file, so this cannot hit one.
async fn discard(flow: &FlowFiles, file: Option<&StagedFile>) {
    if let Some(file) = file
        && let Err(reason) = flow.log().store.abort(file).await
    {
        debug!(flow = %flow.log().flow, %reason, "cannot discard an upload; leaving it to the bucket's rules");
    }
}
