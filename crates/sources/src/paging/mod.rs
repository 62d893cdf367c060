//! Finds the next page of an HTTP response.

mod signs;

pub use self::signs::{PagingInfo, incomplete_list_error};
