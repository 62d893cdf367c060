//! Raises the fence in a flow's state object.

use tenure_core::flow::{
    Reason,
    files::{Adoption, FileClaim, FileCommit, FileFormat::FenceInState, StagedFile},
    gap::SinkTime,
    reason::Code,
};
use tenure_pipeline::sink::ClaimError::{self, Failed, Higher};

use super::{file::Schema, log::FileLog, store::ObjectVersion};

/// How often a claim or a commit is attempted while the state keeps changing.
pub(super) const MAX_STATE_ATTEMPTS: usize = 50;
/// A store may discard a staged file of this age. MinIO does so after a day, which is also the minimum of S3's rules.
const STAGED_FILE_LIFETIME_MS: SinkTime = 23 * 3600 * 1000;

/// The result of a claim.
pub(super) struct RaisedFence {
    pub(super) state: FileCommit,
    /// The version of the state object, unless the flow has format version 1.
    pub(super) version: Option<ObjectVersion>,
    /// The state that the claim has found.
    pub(super) before: Option<FileCommit>,
    /// Describes damage that the claim has found.
    pub(super) notice: Option<Reason>,
}

/// Claims the flow in format version 2. `stored` is the state object as it was last read.
pub(super) async fn claim(
    log: FileLog<'_>,
    claim: FileClaim<'_>,
    schema: &Schema,
    mut stored: Option<(FileCommit, ObjectVersion)>,
    now: SinkTime,
) -> Result<RaisedFence, ClaimError> {
    let (mut before, mut notice) = (None, None);
    for attempt in 0..MAX_STATE_ATTEMPTS {
        if attempt > 0 {
            stored = log.state().await.map_err(Failed)?;
        }
        let (found, version) = stored.take().unzip();
        let mut state = claim.after(found.as_ref(), FenceInState, now).map_err(Higher)?;
        if let Some((found, file)) = found.as_ref().and_then(|found| Some((found, found.staged.as_deref()?))) {
            let may_have_expired = now - found.at >= STAGED_FILE_LIFETIME_MS;
            notice = publish(log, file, may_have_expired).await.map_err(Failed)?;
        }
        // After a lost response, a later attempt finds this claim's own state.
        if attempt == 0 || !found.as_ref().is_some_and(|found| found.is_held_by(claim.token, claim.holder)) {
            before = found;
        }
        let mut version = log.write_state(&state, version.as_ref()).await.map_err(Failed)?;
        if version.is_some()
            && state.is_adopting
            && let Some(last) = adopt(log, &state, schema, &mut before, &mut notice).await.map_err(Failed)?
        {
            state = claim.after(Some(&last), FenceInState, now).map_err(Higher)?;
            version = log.write_state(&state, version.as_ref()).await.map_err(Failed)?;
        }
        if version.is_some() {
            return Ok(RaisedFence { state, version, before, notice });
        }
    }
    Err(Failed(keeps_changing(log)))
}

/// Returns the state from which the flow continues, if it has files. See [`FileCommit::adopt`].
async fn adopt(
    log: FileLog<'_>,
    state: &FileCommit,
    schema: &Schema,
    before: &mut Option<FileCommit>,
    notice: &mut Option<Reason>,
) -> Result<Option<FileCommit>, Reason> {
    let mut later = log.last_footer(state.file).await?;
    if let Some(last) = &later {
        if state.file == 0 && last.version == FenceInState {
            *notice = Some(state_deleted(log, "its newest file"));
        }
        *before = Some(last.clone());
    }
    loop {
        match state.adopt(later) {
            Adoption::NoFiles => return Ok(None),
            Adoption::ContinueFrom(last) => return Ok(Some(last)),
            Adoption::Seal(seal) => later = Some(log.create(&seal, schema.file(Vec::new(), &seal)?).await?),
        }
    }
}

/// Makes a committed file visible. An upload that no longer exists has usually been completed. If it `may_be_discarded`
/// instead, and its file does not exist either, returns a notice for the user.
pub(super) async fn publish(
    log: FileLog<'_>,
    file: &StagedFile,
    may_be_discarded: bool,
) -> Result<Option<Reason>, Reason> {
    if log.store.complete(file).await? || !may_be_discarded || log.has(file).await? {
        return Ok(None);
    }
    let remedy = file.follows.as_deref().filter(|position| !position.is_empty());
    let remedy = remedy.map(|position| format!(", and `tenure flow seek` to position {position:?} reads them again"));
    let why = format!(
        "the file was committed, but neither it nor its upload exists; unless the file was loaded or has expired, the \
         store has discarded the upload and its records are missing{}",
        remedy.unwrap_or_default()
    );
    Ok(Some(log.store.error(Code::Notice, &file.name, why)))
}

/// Returns the notice for a flow whose state object was deleted, and has been restored from `source`.
pub(super) fn state_deleted(log: FileLog<'_>, source: &str) -> Reason {
    let why = format!(
        "the flow's state was deleted, and has been restored from {source}; keep loaders and expiry rules away from \
         `_tenure/`, or records can be stored twice"
    );
    log.store.error(Code::Notice, &log.state_name(), why)
}

pub(super) fn keeps_changing(log: FileLog<'_>) -> Reason {
    let why = "every conditional write fails; check that the store and any proxy in front of it support If-Match";
    log.store.error(Code::SinkUnreachable, &log.state_name(), why)
}
