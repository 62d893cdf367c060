//! Tests that enforce the project's conventions. Each rule states its reason.

mod build;
mod compat;
mod connections;
mod cycles;
mod error_text;
mod error_types;
mod layers;
mod limits;
mod names;
mod rule;
mod sources;
mod speed;
