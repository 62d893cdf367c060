//! The decisions of a sink that stores each batch as a file in an object store.
//!
//! One small object holds a flow's state, which includes its fencing token and its position. Every write of the state is
//! conditional on the version that its writer knows, so a claim stops the former holder. A batch takes three steps:
//!
//! 1. The holder *stages* the file as a multipart upload, which readers cannot see.
//! 2. It writes the state, which names that upload. This is the commit.
//! 3. It *publishes* the file by completing the upload. A claim does so too, in case the holder has died.
//!
//! An upload can be completed only once, so a file never appears again after a loader has removed it. A completion
//! never overwrites a file. If it does not report success, the footer shows whether the file belongs to the batch.
//!
//! # A state that goes back
//!
//! A restore of the bucket can put back an older state. A holder that [finds one](FileCommit::is_older_than) writes its
//! own state again. A claim lists the files after the state's newest one, and continues from the footer of the last.
//!
//! # Format version 1
//!
//! In version 1, creating the next numbered file is the commit, and a claim creates a file without rows. The state
//! object is only a copy of a footer, which may be behind. Releases 0.3.0 and 0.4.0 have stored that version. The
//! first claim of version 2 [adopts](FileCommit::adopt) the files.

mod commit;
mod rejected;

pub use self::{
    commit::{CommitCheck, FileClaim, FileCommit, FileFormat, StagedFile},
    rejected::RejectedPart,
};
