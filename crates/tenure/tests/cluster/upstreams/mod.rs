//! Upstreams that have rules, and a node that keeps them.

mod crowd;
mod examples;
mod hang;
mod host;
mod rules;
mod told;
