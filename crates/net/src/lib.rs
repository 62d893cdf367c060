//! Network connections, which the sources, the sinks and the readers of lists share: name resolution, TLS, proxies,
//! the HTTP client, and the limits on where and how often a node connects.

pub mod attempts;
pub mod certificate;
pub mod dial;
pub mod download;
pub mod error_response;
pub mod http;
mod names;
pub mod proxy;
pub mod reach;
pub mod tls;
pub mod transcript;
pub mod unauthorized;
pub mod upstreams;
