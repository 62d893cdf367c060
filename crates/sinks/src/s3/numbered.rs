//! Claims and commits in format version 1, which a flow uses while a node of release 0.3.0 may take it over.

use bytes::Bytes;
use tenure_core::flow::{
    Reason,
    files::{FileClaim, FileCommit, FileFormat::FenceInFiles},
    gap::SinkTime,
};
use tenure_pipeline::sink::ClaimError;
use tracing::warn;

use super::{claim::RaisedFence, file::Schema, log::FileLog};

/// Creates the claim's file. Returns `None` if the flow already has version 2.
pub(super) async fn claim(
    log: FileLog<'_>,
    claim: FileClaim<'_>,
    schema: &Schema,
    now: SinkTime,
) -> Result<Option<RaisedFence>, ClaimError> {
    let mut before = log.newest().await.map_err(ClaimError::Failed)?;
    while before.as_ref().is_none_or(|before| before.version == FenceInFiles) {
        let state = claim.after(before.as_ref(), FenceInFiles, now).map_err(ClaimError::Higher)?;
        let file = schema.file(Vec::new(), &state).map_err(ClaimError::Failed)?;
        let found = log.create(&state, file).await.map_err(ClaimError::Failed)?;
        if found == state {
            save_copy(log, &state).await;
            return Ok(Some(RaisedFence { state, version: None, before }));
        }
        before = Some(found);
    }
    Ok(None)
}

/// Returns the state that makes a batch pointless, if there is one: `commit` itself if an earlier attempt has succeeded,
/// or else a later state. Call this before writing any object of the batch. If files have been deleted, a free number no
/// longer proves that this node holds the flow.
pub(super) async fn later_state(log: FileLog<'_>, commit: &FileCommit) -> Result<Option<FileCommit>, Reason> {
    let later = log.state().await?.filter(|(state, _)| state.file >= commit.file || state.version != FenceInFiles);
    let Some((later, _)) = later else { return Ok(None) };
    let footer = log.footer(&log.name(commit.file), commit.file).await?;
    Ok(Some(footer.filter(|footer| footer == commit).unwrap_or(later)))
}

/// Creates a batch's file, and returns the footer of the file that has its number afterwards.
pub(super) async fn commit(log: FileLog<'_>, commit: &FileCommit, file: Bytes) -> Result<FileCommit, Reason> {
    let found = log.create(commit, file).await?;
    if found == *commit {
        save_copy(log, commit).await;
    }
    Ok(found)
}

/// Copies the footer of a new file to the state object. The file counts even if this fails.
async fn save_copy(log: FileLog<'_>, commit: &FileCommit) {
    let is_older = |copy: FileCommit| copy.version == FenceInFiles && copy.file < commit.file;
    let newer = |copy: Option<FileCommit>| copy.is_none_or(is_older).then(|| commit.clone());
    if let Err(reason) = log.store.update(&log.state_name(), newer).await {
        warn!(flow = %log.flow, %reason, "cannot note the flow's newest file; retrying with its next file");
    }
}
