//! Raises the fence in a flow's state object.

use bytes::Bytes;
use tenure_connector::sink::ClaimError::{self, Failed, Higher};
use tenure_document::flow::{Reason, reason::Code, spec::FileLayout};
use tenure_flow_rules::{
    files::{FileClaim, FileCommit, FileFormat::FenceInState, StagedFile},
    gap::SinkTime,
    grant::Grant,
};

use super::{handle::FlowFiles, log::FileLog, store::ObjectVersion};

/// How often a claim or a commit is attempted while the state keeps changing.
pub(super) const MAX_STATE_ATTEMPTS: usize = 50;

/// The result of a claim.
pub(super) struct RaisedFence {
    pub(super) state: FileCommit,
    /// The version of the state object.
    pub(super) version: ObjectVersion,
    /// The state that the claim has found.
    pub(super) before: Option<FileCommit>,
}

/// Claims the flow, and changes its format to version 2. `stored` is the state object as it was last read.
pub(super) async fn claim(
    flow: &FlowFiles,
    grant: &Grant,
    claim: FileClaim<'_>,
    mut stored: Option<(FileCommit, ObjectVersion)>,
    now: SinkTime,
) -> Result<RaisedFence, ClaimError> {
    let (log, mut before, mut is_restored) = (flow.log(), None, false);
    let mut revision: Option<u64> = None;
    for attempt in 0..MAX_STATE_ATTEMPTS {
        if attempt > 0 {
            stored = log.state().await.map_err(Failed)?;
        }
        let (found, version) = stored.take().unzip();
        let mut state = claim.after(found.as_ref(), now).map_err(Higher)?;
        let mut later = None;
        if let Some(found) = &found {
            // A state that has just advanced is current, and a listing would let a busy holder win the race again.
            let has_advanced = revision.replace(found.revision()).is_some_and(|earlier| earlier < found.revision());
            if !has_advanced && !state.is_adopting {
                later = log.later_footer(found, flow.partition).await.map_err(Failed)?;
            }
            if let Some(file) = found.staged.as_deref() {
                match publish(flow, found, file, None).await.map_err(Failed)? {
                    Publication::Visible => {}
                    Publication::Displaced(last) => later = Some(*last),
                    // The upload has usually been completed, and a loader has removed its file.
                    Publication::UploadGone => {
                        if later.is_none()
                            && found.may_have_lost_staged_file(now)
                            && !log.has(file).await.map_err(Failed)?
                        {
                            flow.report_missing(grant, found, file);
                        }
                    }
                }
            }
        }
        if later.is_some() {
            state = claim.after(later.as_ref(), now).map_err(Higher)?;
        }
        // After a lost response, a later attempt finds this claim's own state.
        if attempt == 0 || !found.as_ref().is_some_and(|found| found.is_held_by(claim.token, claim.holder)) {
            is_restored = later.is_some();
            before = later.or(found);
        }
        let mut version = log.write_state(&state, version.as_ref()).await.map_err(Failed)?;
        if version.is_some()
            && state.is_adopting
            && let Some(last) = adopt(flow, &state, &mut before).await.map_err(Failed)?
        {
            state = claim.after(Some(&last), now).map_err(Higher)?;
            version = log.write_state(&state, version.as_ref()).await.map_err(Failed)?;
        }
        if let Some(version) = version {
            // Only the successful write proves that the later file did not come from a holder that was still running.
            if is_restored {
                flow.report_restored_state("its newest file");
            }
            return Ok(RaisedFence { state, version, before });
        }
    }
    Err(Failed(keeps_changing(log)))
}

/// Returns the state from which the flow continues, if it has files that `state` does not know of. See [`FileCommit::adopt`].
async fn adopt(
    flow: &FlowFiles,
    state: &FileCommit,
    before: &mut Option<FileCommit>,
) -> Result<Option<FileCommit>, Reason> {
    let log = flow.log();
    // The flow may have had another layout, but its credentials need not allow that folder.
    let later = match log.with_layout(FileLayout::Hive).last_footer("", state.file).await {
        Err(reason) if reason.code == Code::SinkRefuses => log.last_footer("", state.file).await?,
        found => found?,
    };
    let Some(last) = later else { return Ok(None) };
    if state.file == 0 && last.version == FenceInState {
        flow.report_restored_state("its newest file");
    }
    *before = Some(last.clone());
    Ok(Some(state.adopt(last)))
}

/// What became of a committed file.
pub(super) enum Publication {
    /// The file is published.
    Visible,
    /// The upload no longer exists, and no file with its name can be read.
    UploadGone,
    /// The file of another batch has the name, so the flow must continue from this state.
    Displaced(Box<FileCommit>),
}

/// Completes the upload of the `file` that `state` names, which may have been completed before.
pub(super) async fn publish(
    flow: &FlowFiles,
    state: &FileCommit,
    file: &StagedFile,
    body: Option<&Bytes>,
) -> Result<Publication, Reason> {
    let log = flow.log();
    let failure = match log.store.complete(file, body).await {
        Ok(true) => return Ok(Publication::Visible),
        // Some stores report an internal error for an upload that they have completed, and other credentials may have
        // no access to it. Either would stop the flow for good.
        result => result.err(),
    };
    let failure = match log.footer(&file.name, state.file).await {
        Ok(Some(footer)) if footer.has_same_batch(state) => return Ok(Publication::Visible),
        Ok(Some(footer)) => {
            let last = log.later_footer(&footer, flow.partition).await?.unwrap_or(footer);
            return Ok(Publication::Displaced(Box::new(state.displaced_by(last))));
        }
        // An archived file cannot be read.
        result => failure.or(result.err()),
    };
    if !log.store.is_open(file).await? {
        return Ok(Publication::UploadGone);
    }
    let why = "another file with this name has just been deleted";
    Err(failure.unwrap_or_else(|| log.store.error(Code::SinkUnreachable, &file.name, why)))
}

pub(super) fn keeps_changing(log: FileLog<'_>) -> Reason {
    let why = "every conditional write fails; check that the store and any proxy in front of it support If-Match";
    log.store.error(Code::SinkUnreachable, &log.state_name(), why)
}
