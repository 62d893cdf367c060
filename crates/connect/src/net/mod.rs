//! Network connections, which the sources, the sinks and the HTTP client share.

pub(crate) mod dial;
mod names;
pub(crate) mod proxy;
pub(crate) mod tls;
pub mod transcript;
