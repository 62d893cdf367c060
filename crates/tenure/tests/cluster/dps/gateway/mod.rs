//! Tests of the gateway that serves the built-in pull profile.

mod backend;
mod credentials;
mod requests;
mod stops;
