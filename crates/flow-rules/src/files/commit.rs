//! The state of a flow, and how claims and batches change it.

use serde::{Deserialize, Serialize};
use tenure_document::token::{Holder, Token};

use crate::{
    gap::{FenceBefore, SinkTime},
    scope::{FormerPosition, ScopeSwitch, Switched},
};

/// A store may discard a staged file of this age. MinIO does so after a day, which is also the minimum of S3's rules.
const STAGED_FILE_LIFETIME_MS: SinkTime = 23 * 3600 * 1000;

/// The version of a flow's state and of the protocol that changes it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub enum FileFormat {
    /// Version 1, in which the newest file is the fence. This release only reads it.
    FenceInFiles = 1,
    /// Version 2, in which the state object is the fence.
    FenceInState = 2,
}

impl TryFrom<u32> for FileFormat {
    type Error = &'static str;

    fn try_from(version: u32) -> Result<FileFormat, &'static str> {
        match version {
            1 => Ok(FileFormat::FenceInFiles),
            2 => Ok(FileFormat::FenceInState),
            _ => Err("it was written by a later release of Tenure; upgrade this node"),
        }
    }
}

impl From<FileFormat> for u32 {
    fn from(format: FileFormat) -> u32 {
        format as u32
    }
}

/// The state of a flow after a claim or a batch. Each file's footer has a copy.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct FileCommit {
    /// The format of this state.
    pub version: FileFormat,
    /// The number in the name of the newest file, or 0 before the first file.
    pub file: u64,
    /// The highest fencing token that has been claimed.
    pub token: Token,
    /// The process that claimed the token, as 32 hexadecimal digits.
    pub holder: String,
    /// The number of the last batch.
    pub seq: u64,
    /// Identifies the last batch, so that its writer recognises the commit after a lost response.
    pub nonce: u64,
    /// The position from which the feed resumes.
    pub position: Option<String>,
    /// Increases whenever the position is discarded.
    pub origin: u64,
    /// What the position refers to.
    pub about: Option<String>,
    /// The time on the writer's clock.
    pub at: SinkTime,
    /// The number of records that the flow has ever rejected. The records are numbered from 0.
    pub rejected: u64,
    /// The rejected records below this number have been replayed.
    pub replayed: u64,
    /// The positions in the record fields that the flow has used before.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<FormerPosition>,
    /// Read this through [`FileCommit::revision`].
    #[serde(default)]
    revision: u64,
    /// The file of the last batch, until it is known to be published.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staged: Option<Box<StagedFile>>,
    /// Whether the folder may have files that this state does not know of. See [`FileCommit::adopt`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_adopting: bool,
}

/// A multipart upload that has its only part, and waits to be completed.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct StagedFile {
    /// The file's name below the sink's prefix.
    pub name: String,
    /// The store's ID of the upload.
    pub upload: String,
    /// The store's ID of the part.
    pub part: String,
    /// The flow's position before the file's records.
    pub follows: Option<String>,
}

/// A request to raise a flow's fence.
#[derive(Clone, Copy, Debug)]
pub struct FileClaim<'c> {
    /// The new fencing token.
    pub token: Token,
    /// The process that claims the token.
    pub holder: Holder,
    /// See [`Grant::origin`](crate::grant::Grant::origin).
    pub origin: u64,
    /// What the flow's position refers to, or `None` if the flow is being stopped.
    pub about: Option<&'c str>,
    /// See [`ScopeHistory::carried`](crate::scope::ScopeHistory::carried).
    pub carried: &'c [String],
}

/// The outcome of a batch whose conditional write did not report success.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommitCheck {
    /// An earlier attempt has committed the batch.
    Committed,
    /// The state has only been refreshed, so the write can be repeated on its new version.
    Unchanged,
    /// Another claim has come first.
    Fenced(Token),
}

impl FileClaim<'_> {
    /// Returns the state that follows `newest`. Publish the file of `newest` before writing it.
    ///
    /// # Errors
    /// Returns the stored token if it is higher, or if another holder has the same token.
    pub fn after(self, newest: Option<&FileCommit>, at: SinkTime) -> Result<FileCommit, Token> {
        let FileClaim { token, holder, origin, about, carried } = self;
        let version = FileFormat::FenceInState;
        let first = FileCommit {
            version,
            file: 0,
            token,
            holder: holder.to_string(),
            seq: 0,
            nonce: 0,
            position: None,
            origin,
            about: about.map(str::to_owned),
            at,
            rejected: 0,
            replayed: 0,
            former: Vec::new(),
            revision: 0,
            staged: None,
            is_adopting: true,
        };
        let Some(newest) = newest else { return Ok(first.next(false)) };
        if newest.token >= token && !newest.is_held_by(token, holder) {
            return Err(newest.token);
        }
        let mut position = newest.position.clone().filter(|_| origin <= newest.origin);
        let is_reset = position.is_none() && origin > 0 && origin >= newest.origin;
        let (mut origin, mut former) = (origin.max(newest.origin), newest.former.clone());
        if let Some((to, from)) = about.zip(newest.about.as_deref()).filter(|(to, from)| to != from) {
            let switched = ScopeSwitch { from, position: position.as_deref(), to, carried, is_reset }.decide(former);
            Switched { position, former } = switched;
            origin += u64::from(!is_reset);
        }
        let (holder, about) = (first.holder, first.about.or_else(|| newest.about.clone()));
        let is_adopting = newest.is_adopting || newest.version != version;
        let claimed = FileCommit { version, token, holder, position, origin, about, at, former, ..newest.clone() };
        Ok(FileCommit { is_adopting, ..claimed }.next(false))
    }
}

impl FileCommit {
    /// Returns true if the store may have discarded this state's staged file because of its age.
    pub fn may_have_lost_staged_file(&self, now: SinkTime) -> bool {
        now - self.at >= STAGED_FILE_LIFETIME_MS
    }

    /// True if this holder has claimed this token.
    pub fn is_held_by(&self, token: Token, holder: Holder) -> bool {
        self.token == token && self.holder == holder.to_string()
    }

    /// True if this state comes before `other`. A holder that finds such a state knows that the store has gone back.
    pub fn is_older_than(&self, other: &FileCommit) -> bool {
        (self.token, self.revision()) < (other.token, other.revision())
    }

    /// Returns a number that increases with every claim and every batch. In version 1, that is the file's number.
    pub fn revision(&self) -> u64 {
        self.revision.max(self.file)
    }

    fn next(self, has_rows: bool) -> FileCommit {
        FileCommit { file: self.file + u64::from(has_rows), revision: self.revision() + 1, staged: None, ..self }
    }

    /// Returns the state after the holder's next batch. Without a `position`, the stored one is kept. The batch needs a
    /// file if [`FileCommit::file`] has changed.
    #[must_use]
    pub fn next_batch(&self, position: Option<&str>, has_rows: bool, nonce: u64, at: SinkTime) -> FileCommit {
        let position = position.or(self.position.as_deref()).map(str::to_owned);
        FileCommit { seq: self.seq + 1, nonce, position, at, is_adopting: false, ..self.clone() }.next(has_rows)
    }

    /// True if both states have the same last batch. A file with this batch in its footer is this batch's file.
    pub fn has_same_batch(&self, other: &FileCommit) -> bool {
        (self.seq, self.nonce) == (other.seq, other.nonce)
    }

    /// Returns the state that undoes this batch, whose file cannot be published because another file has its name.
    /// `last` is the footer of the last file. The fence is not lowered, and the sequence number shows the next claim
    /// that this batch is not stored.
    #[must_use]
    pub fn displaced_by(&self, last: FileCommit) -> FileCommit {
        let fence = if last.token > self.token { &last } else { self };
        let (token, holder) = (fence.token, fence.holder.clone());
        FileCommit { token, holder, seq: self.seq.saturating_sub(1), ..last }
    }

    /// Decides the outcome of this batch, which was meant to replace `previous`, from the state that was `found`.
    pub fn check(&self, previous: &FileCommit, found: &FileCommit) -> CommitCheck {
        if found.has_same_batch(self) {
            CommitCheck::Committed
        } else if (found.revision, found.token, &found.holder) == (previous.revision, previous.token, &previous.holder)
        {
            CommitCheck::Unchanged
        } else {
            CommitCheck::Fenced(found.token)
        }
    }

    /// Returns the state that a claim continues from, if it has written this state with `is_adopting` and then finds a
    /// later file, whose footer is `last`. There can be such a file if the flow has used version 1, or if its state was
    /// deleted.
    #[must_use]
    pub fn adopt(&self, last: FileCommit) -> FileCommit {
        // Batches without rows have no file, so the deleted state may have had a higher revision.
        FileCommit { revision: last.revision.max(self.revision).max(self.at.unsigned_abs()), ..last }
    }

    /// Returns this state as it is once its file has been published.
    #[must_use]
    pub fn published(&self) -> FileCommit {
        FileCommit { staged: None, ..self.clone() }
    }

    /// Returns what the gap ledger needs to know about a fence that is about to be claimed.
    pub fn before_claim(&self) -> FenceBefore {
        FenceBefore { token: self.token, seq: self.seq, at: self.at, position: self.position.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::{FileFormat::*, *};
    use crate::files::RejectedPart;

    fn claim(epoch: u64) -> FileClaim<'static> {
        FileClaim {
            token: Token::first(1, epoch),
            holder: Holder(epoch.into()),
            origin: 0,
            about: Some("parquet /n"),
            carried: &[],
        }
    }

    #[test]
    fn only_a_batch_with_rows_takes_a_file_number() {
        let first = claim(1).after(None, 0).unwrap();
        let empty = first.next_batch(Some("7"), false, 1, 0);
        let full = empty.next_batch(None, true, 2, 0);
        let second = claim(2).after(Some(&full), 0).unwrap();
        assert_eq!([first, empty, full, second].map(|it| (it.file, it.revision())), [(0, 1), (0, 2), (1, 3), (1, 4)]);
    }

    #[test]
    fn the_rejected_records_of_a_forgotten_batch_do_not_hide_those_of_a_later_holder() {
        let part = |epoch, revision| RejectedPart { records: 0..1, revision, token: Token::first(1, epoch) };
        let state = FileCommit { rejected: 1, ..claim(2).after(None, 0).unwrap() };
        assert_eq!(state.committed_parts(vec![part(1, 9), part(2, 2)]), [part(2, 2)]);
    }

    #[test]
    fn a_claim_of_an_old_copy_is_not_older_than_the_state_of_the_former_holder() {
        let copy = claim(1).after(None, 0).unwrap();
        let held = copy.next_batch(None, false, 1, 0).next_batch(None, true, 2, 0);
        let claimed = claim(2).after(Some(&copy), 0).unwrap();
        assert_eq!([&copy, &held, &claimed].map(|it| it.is_older_than(&held)), [true, false, false]);
    }

    #[test]
    fn a_displaced_batch_is_not_stored_and_leaves_the_higher_fence() {
        let batch = |epoch, position| claim(epoch).after(None, 0).unwrap().next_batch(Some(position), true, epoch, 0);
        for (ours, theirs) in [(1, 2), (2, 1)] {
            let (ours, theirs) = (batch(ours, "5"), batch(theirs, "7"));
            assert!(!ours.has_same_batch(&theirs));
            let state = ours.displaced_by(theirs);
            assert_eq!((state.seq, state.file, state.position.as_deref()), (0, 1, Some("7")));
            assert!(state.is_held_by(Token::first(1, 2), Holder(2)));
        }
    }

    #[test]
    fn a_claim_continues_from_a_state_in_format_version_1() {
        let stored = r#"{"version":1,"file":2,"token":{"lineage":1,"epoch":1,"attempt":0},
            "holder":"00000000000000000000000000000001","seq":1,"nonce":5,"position":"7","origin":0,
            "about":"parquet /n","at":9,"rejected":0,"replayed":0,"lost_file":null}"#;
        let stored: FileCommit = serde_json::from_str(stored).unwrap();
        assert_eq!((stored.version, stored.revision()), (FenceInFiles, 2));
        let claimed = claim(2).after(Some(&stored), 0).unwrap();
        assert_eq!((claimed.version, claimed.is_adopting, claimed.revision()), (FenceInState, true, 3));
        assert_eq!((claimed.file, claimed.seq, claimed.position.as_deref()), (2, 1, Some("7")));

        let last = FileCommit { file: 5, seq: 4, position: Some("9".to_owned()), ..stored };
        let adopted = claim(2).after(Some(&claimed.adopt(last)), 0).unwrap();
        assert_eq!((adopted.version, adopted.revision()), (FenceInState, 6));
        assert_eq!((adopted.file, adopted.seq, adopted.position.as_deref()), (5, 4, Some("9")));
    }
}
