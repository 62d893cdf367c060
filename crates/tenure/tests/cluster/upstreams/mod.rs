//! Tests that a node follows the protocol rules and rate limits of its upstreams.

mod crowd;
mod examples;
mod hang;
mod host;
mod public;
mod retry_after;
mod rules;
mod told;
