//! The decisions of a sink that stores each batch as a file in an object store.
//!
//! A flow's files are numbered consecutively, and the store creates each number only once. Every file has a footer with
//! the flow's fencing token and position, so creating the file is the commit. A claim takes the next number with a file
//! that has no rows. The former holder then finds its next number taken, and stops.

mod commit;
mod pace;
mod rejected;

pub use self::{
    commit::{FILE_FORMAT_VERSION, FileClaim, FileCommit, FileRefusal},
    pace::{
        BufferUse, FileContents, MAX_FILE_BATCH_BYTES, SHORT_FILE_PERIOD, is_store_saturated, is_upload_stalled,
        upload_offset,
    },
    rejected::RejectedPart,
};
