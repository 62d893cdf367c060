//! The route to which servers of the previous release forward some `ingest` requests.
//!
//! Last release that needs this: 0.4.0

/// Follows the flow's ID in the path of a forwarded request that has some of the sender's headers. The path without it
/// has the same handler.
pub(crate) const WITH_HEADERS_PATH: &str = "/with-headers";
