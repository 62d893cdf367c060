//! Tests of the gateway that serves the built-in pull profile, and of the built-in push profiles.

mod backend;
mod credentials;
mod proxy;
mod pushes;
mod requests;
#[cfg(feature = "s3")]
mod s3;
mod shutdown;
mod stops;
