//! Network connections, which the sources, the sinks, the readers of lists and the data plane share: name resolution,
//! TLS, proxies, the HTTP and OAuth 2.0 clients, and the limits on where and how often a node connects.

pub mod attempts;
pub mod certificate;
pub mod dial;
pub mod download;
pub mod error_response;
pub mod http;
mod names;
pub mod oauth2;
pub mod probe;
pub mod proxy;
pub mod reach;
pub mod redirect;
pub mod signatures;
pub mod socket;
pub mod tls;
pub mod transcript;
pub mod unauthorized;
pub mod upstreams;
pub mod zone;
