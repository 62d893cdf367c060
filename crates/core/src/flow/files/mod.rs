//! The decisions of a sink that stores each batch as a file in an object store.

mod pace;

pub use self::pace::{BufferUse, MAX_FILE_BATCH_BYTES, upload_offset};
