//! The project's conventions as tests, each rule with its reason.

mod build;
mod layers;
mod names;
mod rule;
mod sources;
