//! Helpers shared by the tests and the benchmark that run programs of Eclipse Dataspace Components (EDC).

#![allow(dead_code, reason = "the tests and the benchmark each use only some of the helpers")]

mod balancer;
pub(crate) mod data_plane;
pub(crate) mod endpoints;
pub(crate) mod java;
pub(crate) mod sandbox;

use std::time::Duration;

/// The namespace of EDC's JSON-LD names.
pub(crate) const NAMESPACE: &str = "https://w3id.org/edc/v0.0.1/ns/";

/// Returns an HTTP client that gives up on a connection that is silent for 30 seconds, as EDC's client does.
pub(crate) fn client() -> reqwest::Client {
    let _or_is_there = tenure_system::tls::provider().install_default();
    reqwest::Client::builder().no_proxy().read_timeout(Duration::from_secs(30)).build().expect("a client")
}
