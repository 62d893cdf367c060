//! Finds the next page of an HTTP response.

mod link_header;
mod signs;

pub use self::{
    link_header::{UnreadableLink, next_link},
    signs::{PagingInfo, incomplete_list_error},
};
